"""Processes that `subprocess` does not give: looking at others, ending with one, and forking as uWSGI does."""

import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path

#: A Python program that writes its process ids to a file. It ignores TERM, and so do a child in the same group and one
#: that has left for a session of its own.
FAMILY = """\
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
for leaves in (False, True):
    if os.fork() == 0:
        if leaves:
            os.setsid()
        break
with open(sys.argv[1], "a") as file:
    file.write(f"{os.getpid()}\\n")
while True:
    time.sleep(0.01)
"""


def is_alive(pid: int) -> bool:
    """Whether a process exists and is no zombie."""
    try:
        text = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        if Path("/proc/self").exists():
            return False
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return False
        return True
    return text.rpartition(b")")[2].split()[0] not in (b"Z", b"X")


def end_with_parent(look_s: float = 1.0) -> None:
    """End this process soon after its parent, however that ended: a test run that is killed cleans nothing up."""
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(look_s)
        os._exit(1)

    threading.Thread(target=watch, name="end-with-parent", daemon=True).start()


def fork_without_hooks() -> int:
    """
    Fork without telling Python; return as `os.fork` does.

    If another thread is waiting for the GIL just then, the child's threads soon wait for that one for ever. So a child
    first tries some threads, and is replaced if they hang.
    """
    for _ in range(10):
        has_threads, tell = os.pipe()
        interval_s = sys.getswitchinterval()
        sys.setswitchinterval(60.0)
        time.sleep(0.05)
        pid: int = ctypes.PyDLL(None).fork()
        sys.setswitchinterval(interval_s)
        if not pid:
            signal.alarm(3)
            for _ in range(20):
                other = threading.Thread(target=sum, args=(range(100_000),))
                other.start()
                sum(range(100_000))
                other.join()
            signal.alarm(0)
            os.write(tell, b"x")
        os.close(tell)
        with open(has_threads, "rb") as told:
            if not pid or told.read():
                return pid
        os.waitpid(pid, 0)
    raise AssertionError("no child could run threads")
