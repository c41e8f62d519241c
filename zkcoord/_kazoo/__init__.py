"""Makes kazoo clients, and wraps the private names of kazoo."""
