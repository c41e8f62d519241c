"""
Removes the persistent ticket of a member whose `leave` was interrupted, in the background.

Its wish to leave still counts, so it first goes into the record. If that fails, the next round deletes the ticket.
"""

import sys
import threading
from contextlib import suppress

from zkcoord import Coordinator, ZkCoordError, znodes
from zkcoord._runtime import process
from zkcoord.recipes import _all_znodes  # noqa: F401
from zkcoord.recipes._double_barrier.member_async import ids_in
from zkcoord.recipes._double_barrier.rounds import BarrierState
from zkcoord.znodes import Client, Record


def remove_leave_node_later(record: Record, prefix: str, me: str, client: Client) -> None:
    """Start to remove the child whose name is `prefix` and the id `me`. Does not block."""

    def remove() -> None:
        with suppress(ZkCoordError):
            while True:
                found = znodes.get(record.path, client=client)
                fields = record.found(found)
                if not fields:
                    break
                state = BarrierState.from_fields(fields)
                if not state.round_of(me) or me in state.left:
                    break
                leaving = ids_in(znodes.children(record.path, client=client) or (), prefix)
                if me not in leaving:
                    return
                # With all leavers, since hundreds may be cancelled together.
                data = record.encode(**vars(state.with_leavers(leaving)))
                znodes.replace(record.path, found, data, client=client)
            znodes.delete(f"{record.path}/{prefix}{me}", client=client)

    with suppress(ZkCoordError):
        client = Coordinator.of(client)  # once, or the thread would reopen a closed default coordinator
        if not sys.is_finalizing():
            process.start(threading.Thread(target=remove, name="zkcoord-delete", daemon=True))
