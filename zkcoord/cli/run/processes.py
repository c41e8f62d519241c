"""Finds a command's processes in ``/proc``, and sends them signals."""

import glob
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple


def send(pid: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


class Process(NamedTuple):
    pid: int
    state: str
    parent: int
    group: int
    session: int
    name: str = ""


def group_lives(group: int) -> bool:
    """Return whether a process group has a process that is not a zombie (without ``/proc``: any process)."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    states = [process.state for process in _processes() if process.group == group]
    return any(state not in "ZX" for state in states) or not (states or os.path.isdir("/proc/self"))


def descendants(pid: int) -> list[Process]:
    """Return a process's living descendants; empty without ``/proc``."""
    children: dict[int, list[Process]] = {}
    for process in _processes():
        children.setdefault(process.parent, []).append(process)
    found, at = [], [pid]
    while at:
        for process in children.get(at.pop(), ()):
            at.append(process.pid)
            if process.state not in "ZX":
                found.append(process)
    return found


def _processes() -> Iterator[Process]:
    for path in glob.iglob("/proc/[0-9]*/stat"):
        try:
            with open(path, "rb") as file:
                text = file.read()
        except OSError:  # the process has ended
            continue
        # "pid (name) state parent group session …"; the name may contain anything, parentheses too.
        fields = text.rpartition(b")")[2].split()
        has_threads = int(fields[17]) > 1  # it lives, even if its first thread is a zombie
        state, (parent, group, session) = "S" if has_threads else fields[0].decode(), map(int, fields[1:4])
        name = text.rpartition(b")")[0].partition(b"(")[2].decode(errors="replace")
        yield Process(int(text.split()[0]), state, parent, group, session, name)
