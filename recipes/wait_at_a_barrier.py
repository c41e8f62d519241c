"""recipes/wait_at_a_barrier.py: workers wait for a migration."""

from zkcoord.recipes import Barrier

barrier = Barrier("/examples/migration")
barrier.shut()  # before the migration
barrier.open()  # after it
barrier.wait(timeout=30.0)  # in the workers
print("the barrier is open")
