"""
Writes the pause of ``RateLimit.pause``, which delays all calls that have no start time yet.

A pause is a stored record with a lifetime. It has the same form as that of ``zkcoord pause``, so ``zkcoord resume``
ends it, too.
"""

import os
from math import ceil

from zkcoord import ConnectionLostError
from zkcoord._lock.reservation_records import PAUSE_PREFIX
from zkcoord._lock.store_async import AsyncReservationStore
from zkcoord._runtime import clock
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.zookeeper.znodes.waits_async import wait_out_async
from zkcoord.recipes._rate_limit.events import log_pause
from zkcoord.recipes._reservation.places import encode_place, new_start_holder, process_of_start_holder

#: A pause ends at a multiple of this many milliseconds.
_STEP_MS = 100

#: Distinguishes this process from one with the same id on another host.
_PROCESS_TAG = os.urandom(6).hex()


async def write_pause_async(
    store: AsyncReservationStore, path: str, length_s: float, deadline: Deadline
) -> None:
    """
    Pause the rate limit at `path` for `length_s` seconds. Retry during an outage, until the deadline.

    A rate-limited service refuses many calls at once, and each of them pauses. So the record is named after its
    process and its rounded end, and those calls share it.
    """
    now_ms = clock.now() * 1000
    end_ms = ceil((now_ms + length_s * 1000) / _STEP_MS) * _STEP_MS
    ttl_ms = max(1, ceil(end_ms - now_ms))  # 0 would be for ever
    record_path = f"{path}{PAUSE_PREFIX}{_PROCESS_TAG}-{os.getpid()}-{end_ms}"
    # A pause has the form of a reservation's *place*, the record of one holder: with no fencing token, and with 0
    # as the number of holders that it allows. Its holder is this process, as ``HOST:PID``.
    data = encode_place(
        record_path, ttl_ms, process_of_start_holder(new_start_holder()) or "", token=0, places=0
    )
    tries = 0
    while True:
        try:
            # The records are not needed. A read for the purpose "take" raises if the path has another use.
            await store.read_records("take", deadline)
            # With None, this only creates the record. It returns False if the record exists, as after another call
            # with the same end.
            is_new = await store.put(record_path, None, data, deadline)
            break
        except ConnectionLostError as error:
            tries += 1
            # This sleeps before the next try, and raises the error once the deadline has passed.
            await wait_out_async(error, tries, timeout=deadline)
    if is_new:
        log_pause(path, length_s)
