"""recipes/number_the_workers.py: a number for Snowflake ids, a GPU or a port."""

from zkcoord.recipes import WorkerId

with WorkerId("/examples/workers", count=16) as worker:
    worker.grant.check()  # before each use that must be unique
    print("worker", worker.number, "of", worker.count)
