"""The process that keeps a command: what it must not do to others."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord._runtime import clock
from zkcoord.cli.run import supervisor

pytestmark = pytest.mark.skipif(os.name != "posix", reason="the command needs POSIX")


def test_group_that_is_gone_gets_no_more_signals_while_strays_live(monkeypatch):
    """Its number may be another group's by then."""
    lives, signals, left = [True, False, True], [], [supervisor.ProcessInfo(17, "S", 1, 17, 17)]
    monkeypatch.setattr(supervisor, "is_group_alive", lambda group: lives.pop(0))
    monkeypatch.setattr(supervisor, "descendants", lambda pid: left)
    monkeypatch.setattr(
        supervisor, "send_signal", lambda *_: None
    )  # it belongs to somebody else, as behind sudo
    monkeypatch.setattr(os, "killpg", lambda group, number: signals.append(group))
    ours, theirs = socket.socketpair()
    with ours, theirs:
        one = supervisor.Supervisor(theirs, 0, frozenset())
        one._pid, one._status, one._is_ended_by_us, one._kill_at = 4711, 9, True, 0.0
        one._has_children = True

        one._enforce_deadline(clock.now())
        one._enforce_deadline(clock.now())
        one._enforce_deadline(clock.now())
        left.clear()
        one._has_children = False
        one._enforce_deadline(clock.now())

        assert [4711] == signals
        assert b'"ended"' in ours.recv(1_000)


def test_command_that_refuses_to_die_is_looked_for_less_often():
    one = supervisor.Supervisor(None, 0, frozenset())
    one._pid, one._kill_at = 4711, clock.now()
    soon = one._sleep_s()
    one._kill_at -= 10

    assert one._sleep_s() > soon


@pytest.mark.system
@pytest.mark.parametrize("name", ["run", "elect"])
def test_as_process_1_it_reaps_children_that_it_has_not_started(name, zk_hosts):
    box = ["unshare", *["-r"] * bool(os.getuid()), "-pf", "--mount-proc", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*box, "true"], capture_output=True).returncode:
        pytest.skip("needs the right to make a namespace of processes")
    entry_point = ["sh", "-c", 'sleep 100 & export OTHER=$!; sleep 0.05 & exec "$@"', "sh"]
    work = ["sh", "-c", "kill $OTHER; echo working; read line; exit 3"]
    command = [
        *box,
        *entry_point,
        sys.executable,
        "-m",
        "zkcoord",
        name,
        "--hosts",
        zk_hosts,
        "/a",
        "--",
        *work,
    ]

    def children(pid):
        return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as outer:
        assert b"working\n" == outer.stdout.readline()
        (first,) = children(outer.pid)
        wait_until(lambda: 1 == len(children(first)))  # the supervisor
        outer.communicate(b"\n", PATIENCE_S)
    assert 3 == outer.returncode
