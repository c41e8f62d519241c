"""The parts of `Reservation`: `places` has the records, and `taking` the algorithm."""
