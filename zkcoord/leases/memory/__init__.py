"""A store in this process's memory, for tests: `store` has the data, `locks` and `records` the steps on it."""
