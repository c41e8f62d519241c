"""The parts of `Reservation` and `RateLimit`: `places` has the records, and `taking` the algorithm."""
