"""
The parts of `Reservation`.

`places` has the stored form, `acquire` gets a place, `records` reads and renews places, and `checks` checks arguments.
"""
