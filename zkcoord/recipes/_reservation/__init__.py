"""The parts of `Reservation`: `places` has the records, and `acquire` the algorithm."""
