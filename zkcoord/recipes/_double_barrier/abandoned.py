"""
Cleans up, in the background, after a member of a double barrier whose `leave` was interrupted.

In a large barrier, a member announces that it wants to leave the current round by a persistent child znode, its
*ticket*. That wish must still count after the interruption. So it is first copied into the *record*, the data of the
barrier's znode, and then the ticket is deleted. If that fails, the next round deletes the ticket.
"""

import sys
import threading
from contextlib import suppress

from zkcoord import Coordinator, ZkCoordError, znodes
from zkcoord._runtime import process

# This import resolves the lazy imports of `znodes` now, so that the thread does not have to.
from zkcoord.recipes import _all_znodes  # noqa: F401
from zkcoord.recipes._double_barrier.member_async import ids_in
from zkcoord.recipes._double_barrier.rounds import BarrierState
from zkcoord.znodes import Client, Record


def remove_leave_node_later(record: Record, prefix: str, me: str, client: Client) -> None:
    """
    Start a thread that records and deletes the ticket of the member with the id `me`. Does not block.

    The ticket's name is `prefix` and the id. Errors of zkcoord are ignored.
    """

    def remove() -> None:
        with suppress(ZkCoordError):
            while True:
                barrier_node = znodes.get(record.path, client=client)
                # These are the record's fields; None if the znode is missing or empty.
                fields = record.found(barrier_node)
                if not fields:
                    break
                state = BarrierState.from_fields(fields)
                # There is nothing to record if the member is not inside a round, or if the record has its wish in
                # `left` already.
                if not state.round_of(me) or me in state.left:
                    break
                leaver_ids = ids_in(znodes.children(record.path, client=client) or (), prefix)
                # The ticket is gone, or was never created.
                if me not in leaver_ids:
                    return
                # Record all leavers in one write, since hundreds may be cancelled together.
                data = record.encode(**vars(state.with_leavers(leaver_ids)))
                # This writes only if the znode has not changed since it was read. Either way, the next pass checks the
                # record.
                znodes.replace(record.path, barrier_node, data, client=client)
            znodes.delete(f"{record.path}/{prefix}{me}", client=client)

    with suppress(ZkCoordError):
        # Get the coordinator only once, or the thread would reopen a default coordinator that was closed meanwhile.
        client = Coordinator.of(client)
        if not sys.is_finalizing():
            process.start(threading.Thread(target=remove, name="zkcoord-delete", daemon=True))
