"""recipes/wait_at_a_barrier.py: waits at a barrier, or shuts or opens it."""

import signal
import sys

from zkcoord.recipes import Barrier

barrier = Barrier("/examples/migration")
signal.signal(signal.SIGINT, signal.SIG_DFL)  # a waiter has nothing to clean up

match sys.argv[1:]:
    case ["shut"]:  # before the migration
        barrier.shut()
    case ["open"]:  # after it
        barrier.open()
    case []:  # in each worker
        print("waiting", flush=True)
        barrier.wait()
        print("the barrier is open")
    case _:
        sys.exit("usage: wait_at_a_barrier.py [shut | open]")
