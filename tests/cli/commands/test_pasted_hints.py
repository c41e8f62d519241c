"""A ``revoke`` or ``break`` that a command advises acts on the holder that it was meant for, or on nobody."""

import io
import json
import re
import shlex
from contextlib import ExitStack

import pytest

from tests.support.samples.members import identity, tree
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes
from zkcoord.server import EmbeddedServer

REMINDER = ", with the same --hosts:"


class Store:
    """An embedded server with made-up members, which all say that they listen for requests."""

    def __init__(self, stack):
        self.hosts = stack.enter_context(EmbeddedServer()).hosts
        self.zk = stack.enter_context(Coordinator(self.hosts)).connect(PATIENCE_S)

    def join(self, path, pid, marker="lock-", ephemeral=True):
        data = identity(host="node", boot="1", pid=pid, thread={"key": "main"})
        made = self.zk.create(f"{path}/x-{marker}", data, ephemeral=ephemeral, sequence=True, makepath=True)
        token = self.zk.exists(made).czxid
        self.zk.create(f"/zkcoord/notes/{token}", identity(path=path, listens=True), makepath=True)
        return token

    def fill(self, members):
        """Replace all members; return their tokens."""
        self.zk.delete("/locks", recursive=True)
        return [self.join(*member) for member in members]


A, B = "/locks/a b", "/locks/c"
ONE, READERS = [(A, 1)], [(A, 1, "__READ__"), (A, 2, "__READ__")]
DEADLOCK = [(A, 1), (B, 2), (B, 1), (A, 2)]

#: The members, the command, and the verb of each hint with the index of the member that it is meant for.
HINTS = {
    "why": (ONE, "why {path}", [("revoke", 0)]),
    "why, a chain": (DEADLOCK[:3], "why {path}", [("revoke", 1)]),
    "why, readers": (READERS, "why {path}", [("revoke", 0)]),
    "why, no session": ([(A, 1, "lock-", False)], "why {path}", [("break", 0)]),
    "why, a deadlock": (DEADLOCK, "why {path}", [("break", 0)]),
    "deadlocks": (DEADLOCK, "deadlocks", [("break", 0)]),
    "ignored revoke": (ONE, "revoke {path} --wait 1ms", [("break", 0)]),
    "question of break": (READERS, "break {path} --token {tokens[1]}", [("revoke", 1)]),
    "question of revoke": (READERS, "revoke {path} --then-break", [("revoke", 0), ("revoke", 1)]),
}


@pytest.fixture(scope="module")
def stores():
    with ExitStack() as stack:
        yield Store(stack), Store(stack)


@pytest.fixture
def shell(capsys, monkeypatch):
    """``shell(store, line)`` runs a command with that store in ZKCOORD_HOSTS; gives exit code, stdout and stderr."""
    monkeypatch.setattr("sys.stdin", io.StringIO())
    monkeypatch.delenv("ZKCOORD_STATE", raising=False)

    def call(store, line):
        monkeypatch.setenv("ZKCOORD_HOSTS", store.hosts)
        capsys.readouterr()
        return run(shlex.split(line)), *capsys.readouterr()

    return call


@pytest.mark.parametrize("when", ["at once", "after a handover", "on another store"])
@pytest.mark.parametrize(("members", "command", "meant"), HINTS.values(), ids=HINTS)
def test_pasted_hint_acts_only_on_its_holder(stores, shell, members, command, meant, when):
    asked, other = stores
    tokens = asked.fill(members)
    named, option = (other, f"--hosts {asked.hosts}") if when == "on another store" else (asked, "")

    _, out, err = shell(named, f"{option} -o table {command.format(path=shlex.quote(A), tokens=tokens)}")

    hints = re.findall(r"zkcoord ((?:revoke|break) .*)", out + err)
    if when != "at once":
        while set(tokens) & set(named.fill(members)):  # two stores can have the same token
            pass
    before = tree(named.zk, "/locks")
    for hint, (verb, at) in zip(hints, meant, strict=True):
        assert hint.startswith(verb)
        code, done, _ = shell(named, f"{hint} --yes --json")
        if when == "at once":
            assert (exit_codes.OK, [tokens[at]]) == (
                code,
                [one["holder"]["token"] for one in json.loads(done)],
            )
        else:
            assert (exit_codes.FAILED, before) == (code, tree(named.zk, "/locks"))
    assert (len(hints) if option else 0) == " ".join((out + err).split()).count(REMINDER)
    assert asked.hosts not in out + err
