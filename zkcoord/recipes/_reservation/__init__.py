"""The parts of `Reservation`: `places` reads and writes its records, and `taking` has the algorithm."""
