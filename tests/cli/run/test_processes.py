"""Which signals all processes of a job ignore, and how many files that takes."""

import os
import signal
import sys
from subprocess import PIPE
from unittest.mock import Mock

import pytest

from tests.support.subprocesses import programs
from zkcoord.cli.run import processes

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

#: A process is (ignores QUIT, more threads, children). Its last thread forks them. Each prints its id when it is ready.
TREE = """
import os, signal, sys, threading

def fork(children):
    for child in children:
        if os.fork() == 0:
            live(*child)
    os.write(1, b"%d\\n" % os.getpid())
    os.read(0, 1)
    os._exit(0)

def live(ignores, threads, children):
    signal.signal(signal.SIGQUIT, signal.SIG_IGN if ignores else signal.SIG_DFL)
    for _ in range(threads):
        threading.Thread(target=os.read, args=(0, 1)).start()
    threading.Thread(target=fork, args=(children,)).start() if threads else fork(children)
    threading.Event().wait()

threading.stack_size(2**18)
fork([{command}])
"""
HEEDS, MANY = (False, 0, []), (True, 100, [])
SHELL = (True, 0, [HEEDS])


def size(process):
    return 1 + sum(map(size, process[2]))


@pytest.mark.parametrize(
    ("children", "is_ignored", "is_cheap"),
    [
        ([(False, 100, [])], False, True),
        ([MANY, HEEDS], False, True),
        ([MANY, SHELL], False, True),
        ([SHELL, MANY], False, True),
        ([(True, 100, [HEEDS])], False, False),
        ([MANY], True, False),
    ],
)
def test_threads_are_listed_only_while_all_processes_ignore_a_signal(
    monkeypatch, children, is_ignored, is_cheap
):
    command, numbers = (True, 0, children), frozenset([signal.SIGQUIT])
    tree = [sys.executable, "-W", "ignore", "-c", TREE.format(command=command)]
    with programs.start(tree, stdin=PIPE, stdout=PIPE) as top:
        for _ in range(1 + size(command)):
            assert top.stdout.readline()
        (pid,) = (one.pid for one in processes.descendants(top.pid) if one.parent == top.pid)
        monkeypatch.setattr(processes, "open", opened := Mock(wraps=open), raising=False)

        assert (numbers if is_ignored else set()) == processes.ignored_by_all(numbers, pid, top.pid, None)
        if is_cheap and os.path.exists(f"/proc/{pid}/task/{pid}/children"):
            assert opened.call_count < 20

        monkeypatch.setattr(os.path, "exists", lambda _: False)  # as a kernel that lists no children
        monkeypatch.setattr(processes, "_walk_descendants", lambda _: iter(()))
        assert (numbers if is_ignored else set()) == processes.ignored_by_all(numbers, pid, top.pid, None)
        monkeypatch.undo()
