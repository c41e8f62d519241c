"""The lock recipe and its rules, without I/O. Begin with `contender`."""
