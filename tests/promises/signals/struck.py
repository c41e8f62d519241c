"""
The child process of ``test_signals.py``: ``python -m tests.promises.signals.struck HOSTS PATH SIGNALS SEED``.

Its main thread takes and gives back locks, and reads through the client, while signals raise in it at random moments,
often many in a row; other threads and a task use the same session, and some of the same locks, and one lock is held
all the time. In the end it says as JSON what is not as it should be, and how long a lock took the others at most.
"""

import asyncio
import faulthandler
import json
import random
import signal
import sys
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionClosedError, NoNodeError

from tests.support.faults.unguarded import is_finalizing, is_unguarded, is_within
from tests.support.servers.transports import inherited_options
from zkcoord import AsyncZkLock, Coordinator, ZkLock

#: How many signals strike in a row, and the most seconds between two of them: less than it takes to deal with one.
IN_A_ROW, NEXT_S = (1, 2, 3, 20), (0.00002, 0.0002)

#: A member that is still there after so long was forgotten. The session lives longer: it is not its end that counts.
LEFT_S = 4.0
SESSION_S = 8.0

#: A call that takes so long hangs.
STUCK_S = 30.0


class Strike(KeyboardInterrupt):
    """What a signal raises."""


class Striker:
    """Has signals raise in the main thread while it is in `strike`: one, and often another right after it."""

    def __init__(self, seed: int) -> None:
        self.count = 0
        self._random = random.Random(seed)
        self._left = 0
        self._next_s = 0.0
        signal.signal(signal.SIGALRM, self._raise)

    def strike(self, work: Callable[[], None]) -> None:
        """Do something again and again, and strike at a random moment of it, which ends it."""
        began = time.monotonic()
        work()
        took_s = time.monotonic() - began  # so that every moment can be struck, however busy the machine is
        try:
            self._left = self._random.choice(IN_A_ROW)
            self._next_s = self._random.choice(NEXT_S)
            self._wait(2 * took_s)
            while self._left:  # or a finaliser or kazoo has swallowed the last one
                work()
        except Strike:
            self._left = 0

    def _wait(self, most_s: float) -> None:
        signal.setitimer(signal.ITIMER_REAL, 1e-6 + self._random.random() * most_s)

    def _raise(self, signum: int, frame: FrameType | None) -> None:
        if not self._left:
            return  # of an earlier `strike`
        is_spared = not is_within(frame, "hold") or is_unguarded(frame)
        self._left -= not is_spared and not is_finalizing(frame)  # there it does not end the work
        if self._left:
            self._wait(self._next_s)
        if not is_spared:
            self.count += 1
            raise Strike


def main(hosts: str, root: str, signals: int, seed: int) -> None:
    coordinator = Coordinator(hosts, session_timeout=SESSION_S, **inherited_options())
    coordinator.connect(STUCK_S)
    session = coordinator.session_id
    states: list[str] = []
    coordinator.client.add_listener(lambda state: states.append(str(state)))
    striker = Striker(seed)
    inside: set[str] = set()
    errors: list[str] = []
    took_s: list[float] = []
    is_over = threading.Event()
    kept = ZkLock(f"{root}/kept", client=coordinator, owner="another").acquire(timeout=STUCK_S)

    def hold(name: str) -> None:
        """Take a lock and give it back. A struck one may stay taken for a moment: each strike has its own ones."""
        path = f"{root}/{name}-{striker.count}"
        is_struck = threading.current_thread() is threading.main_thread()
        linger_s = 0.1 if is_struck and striker.count % 3 == 1 else None
        with ZkLock(path, client=coordinator, timeout=STUCK_S, linger=linger_s):
            if path in inside:
                errors.append(f"two at once have {path}")
            if not is_struck:  # or it might never take it off again
                inside.add(path)
                time.sleep(0.001)  # where others would come in
                inside.discard(path)
        if is_struck and striker.count % 3 == 2:
            with suppress(ConnectionClosedError):  # kazoo says so when it is struck while it wakes its thread
                coordinator.client.exists(root)

    def work() -> None:
        while not is_over.wait(0.002):
            for name in (threading.current_thread().name, "shared"):
                began = time.monotonic()
                try:
                    hold(name)
                except Exception as error:
                    errors.append(repr(error))
                took_s.append(time.monotonic() - began)

    async def work_in_task() -> None:
        while not is_over.is_set():
            await asyncio.sleep(0.002)
            began = time.monotonic()
            try:
                async with AsyncZkLock(f"{root}/task", client=coordinator, timeout=STUCK_S):
                    pass
            except Exception as error:
                errors.append(repr(error))
            took_s.append(time.monotonic() - began)

    others = [threading.Thread(target=work, name=f"other-{number}", daemon=True) for number in range(3)]
    others.append(threading.Thread(target=lambda: asyncio.run(work_in_task()), name="task", daemon=True))
    for thread in others:
        thread.start()
    while striker.count < signals:
        striker.strike(lambda: hold("main" if striker.count % 4 else "shared"))
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    is_over.set()
    for thread in others:
        thread.join(STUCK_S)
    kept.verify(STUCK_S)
    kept.release()
    client = KazooClient(hosts)
    client.start(STUCK_S)
    give_up = time.monotonic() + LEFT_S
    while (left := members(client, root)) and time.monotonic() < give_up:
        time.sleep(0.01)
    found = {
        "errors": errors[:5],
        "stuck": [thread.name for thread in others if thread.is_alive()],
        "left": left[:5],
        "states": states[:5],
        "is_same_session": session == coordinator.session_id,
        "longest_s": max(took_s),
    }
    print(json.dumps(found), flush=True)
    client.stop()
    client.close()
    coordinator.close()


def members(client: KazooClient, root: str) -> list[str]:
    """Return what stands in any of the locks."""
    found = []
    for lock in client.get_children(root):
        try:
            found += [f"{lock}/{name}" for name in client.get_children(f"{root}/{lock}")]
        except NoNodeError:
            continue  # an empty lock's directory goes by itself
    return found


if __name__ == "__main__":
    warnings.simplefilter("ignore", ResourceWarning)  # a grant that an interrupted body has dropped
    sys.unraisablehook = deque[object](
        maxlen=0
    ).append  # struck in a finaliser: Python reports it, and goes on
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    main(*sys.argv[1:3], *map(int, sys.argv[3:]))
