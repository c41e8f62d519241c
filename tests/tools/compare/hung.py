"""
The holder works in steps for two leases, and then hangs in a process that lives on.

A *sign of life* is a call that the holder makes at each step, for a lock that is set up to end without such calls.

As a program, that holder: ``python -m tests.tools.compare.hung SUBJECT PORT LOCK DATABASE [signs]``.
"""

import contextlib
import sys
import time

from tests.support.waiting import in_thread
from tests.tools.compare.faults import NEVER_S, Servers, holding, next_one
from tests.tools.compare.subjects import LEASE_S, SUBJECTS

_STEP_S = 0.2


def hung(name: str, servers: Servers) -> dict[str, str]:
    """The holder works for two leases, and then hangs, as in a call without a timeout."""
    plays = {"hung": in_thread(_play, name, servers, "hung")}
    if SUBJECTS[name].takes_signs_of_life:
        plays["hung, with signs of life"] = in_thread(_play, name, servers, "hung-signs", "signs")
    return {column: play.result(120.0) for column, play in plays.items()}


def _play(name: str, servers: Servers, lock: str, *options: str) -> str:
    port = servers.ports[SUBJECTS[name].store]
    with holding(name, port, lock, servers, *options, program="tests.tools.compare.hung") as holder:
        granted = next_one(name, port, lock)
        hung_at, _ = holder.hear("hangs", 60.0)
        following = granted()
        if following is None:
            return "stays held"
        granted_at, _ = following
        with contextlib.suppress(AssertionError):
            holder.hear("believed", NEVER_S)
        believed = holder.said.get("believed")
        is_notified = believed is not None and believed[0] < granted_at
        if granted_at < hung_at:
            return "lost during the work, notified" if is_notified else "**lost during the work, unnoticed**"
        return f"free after {granted_at - hung_at:.1f} s, {'notified' if is_notified else 'not notified'}"


def main(name: str, port: str, lock: str, database: str, signs: str = "") -> None:
    subject = SUBJECTS[name](int(port) if port.isdigit() else port)
    subject.needs_signs_of_life = bool(signs)
    subject.acquire(lock)
    print("got", time.monotonic(), 0, flush=True)
    works_until = time.monotonic() + 2 * LEASE_S
    while time.monotonic() < works_until:
        time.sleep(_STEP_S)
        if signs:
            subject.show_life()
    print("hangs", time.monotonic(), 0, flush=True)
    # The handover can follow the notice within a millisecond, so report the last poll that found the lock held.
    believed_at = 0.0
    while True:
        polled_at = time.monotonic()
        if not subject.believes():
            break
        believed_at = polled_at
        time.sleep(0.005)
    print("believed", believed_at, 0, flush=True)
    time.sleep(120)


if __name__ == "__main__":
    main(*sys.argv[1:])
