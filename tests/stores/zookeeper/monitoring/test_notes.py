"""What is kept for people: notes of holders, and what has happened to locks."""

import json
import threading
import time
from contextlib import suppress

import pytest
from kazoo.security import make_digest_acl

from tests.support.samples.members import add_member, identity
from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, GrantLostError, ZkLock, ZkReadWriteLock, ZkSemaphore
from zkcoord._core.status import LossReason
from zkcoord._lock.members import identity_fields
from zkcoord._stores.zookeeper.monitoring import notes as kept
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes

pytestmark = pytest.mark.servers("embedded")


@pytest.fixture(autouse=True)
def state(monkeypatch, root):
    monkeypatch.setenv(kept.VARIABLE, f"{root}/state")
    monkeypatch.setattr(kept, "EVERY_S", 0.1)
    return f"{root}/state"


@pytest.fixture
def ask(capsys, hosts):
    def call(*arguments):
        capsys.readouterr()
        assert exit_codes.OK == run(["--hosts", hosts, *arguments, "--json"])
        return json.loads(capsys.readouterr().out)

    return call


def test_note_is_shown_until_the_lock_is_given_back(ask, zk, root, coordinator, state):
    lock = ZkLock(f"{root}/a", client=coordinator)
    with lock as grant:
        before = zk.get(f"{root}/a/{grant.name}")
        for part in range(50):
            grant.note(f"copying {part} of 50")
        wait_until(lambda: ask("holders", f"{root}/a")[0]["note"] == "copying 49 of 50")
        assert [True] == [link["holder"]["note"] == "copying 49 of 50" for link in ask("why", f"{root}/a")]
        assert before == zk.get(f"{root}/a/{grant.name}")  # which the next in line watches
        stat = zk.get(f"{state}/notes/{grant.token}")[1]
        assert stat.version < 5
        assert stat.ephemeralOwner == coordinator.session_id
        with pytest.raises(ConfigError):
            grant.note(5)
    wait_until(lambda: not zk.get_children(f"{state}/notes"))
    grant.note("too late")


def test_note_ends_with_its_use_of_a_lock_that_lingers(ask, root, coordinator):
    lock = ZkLock(f"{root}/a", client=coordinator, linger=300.0)
    with lock as grant:
        grant.note("copying")
        wait_until(lambda: ask("holders", f"{root}/a")[0]["note"] == "copying")
    with lock:
        wait_until(lambda: ask("holders", f"{root}/a")[0]["note"] is None)


def test_holder_says_that_it_listens(ask, root, coordinator):
    with ZkLock(f"{root}/a", client=coordinator) as grant:
        assert ask("holders", f"{root}/a")[0]["listens"] is None
        grant.on_revoke(lambda _: None)
        wait_until(lambda: ask("holders", f"{root}/a")[0]["listens"])


def test_breaks_revocations_losses_and_takeovers_are_kept(ask, zk, root, coordinator):
    lock = ZkLock(f"{root}/a", client=coordinator, label="nightly")
    grant = lock.acquire()
    add_member(zk, f"{root}/a", data=identity(host="node-2", pid=7, label="export"))
    ask("revoke", f"{root}/a", "--reason", "too long")
    ask("break", f"{root}/a", "--token", str(grant.token), "--reason", "still too long", "--yes")
    assert grant.lost.wait(PATIENCE_S)

    wait_until(lambda: len(ask("history", root)) == 3)
    events = {event["what"]: event for event in ask("history", f"{root}/a")}

    assert {"asked back", "broken", "lost"} == set(events)
    assert {grant.token} == {event["token"] for event in events.values()}
    assert "still too long" == events["broken"]["reason"]
    assert events["broken"]["holder"].startswith("nightly on ")
    assert events["broken"]["by"]
    assert [None, "export on node-2:7", "export on node-2:7"] == [
        events[what]["taken_over_by"] for what in ("asked back", "broken", "lost")
    ]
    assert [] == ask("history", f"{root}/b")


@pytest.mark.parametrize("what", ["lost", "broken"])
@pytest.mark.parametrize(
    ("first", "second"),
    [(None, None), ("load", "load"), ("long " * 30,) * 2, ("load", "mail"), (None, "mail"), ("load", None)],
)
def test_holder_is_not_its_own_successor_but_another_label_is(ask, path, coordinator, what, first, second):
    lock = ZkLock(path, client=coordinator, label=first)
    with lock:
        (holder,) = lock.queue()
    fields = {"names": (first, None)} if what == "lost" else {"holder": identity_fields(holder)}

    with ZkLock(path, client=coordinator, label=second):  # before the event is written
        coordinator.notes.record(what, path, holder.token, **fields)
        coordinator.notes.flush(PATIENCE_S)

    (event,) = ask("history", path)
    assert (first == second) == (event["taken_over_by"] is None)


def test_break_after_a_revocation_has_the_same_reason(ask, root, coordinator):
    lock = ZkLock(f"{root}/a", client=coordinator)
    with suppress(GrantLostError), lock:
        assert lock.revoke(then_break=True, reason="too long")

    def reasons():
        return [
            event["reason"] for event in ask("history", root) if event["what"] in ("asked back", "broken")
        ]

    wait_until(lambda: len(reasons()) == 2)
    assert ["too long", "too long"] == reasons()


#: More holders than the events that may wait without a connection.
HOLDERS = 15


@pytest.mark.parametrize("caller", ["command", "library"])
@pytest.mark.parametrize("kind", ["read", "permit"])
def test_revoke_records_each_holder_and_looks_for_one_successor(
    ask, path, coordinator, make_coordinator, monkeypatch, kind, caller
):
    def lock(client, owner):
        if kind == "read":
            return ZkReadWriteLock(path, client=client, owner=owner).read
        return ZkSemaphore(path, permits=HOLDERS, client=client, owner=owner)

    def search(writer, *arguments):
        searches.append(arguments)
        return real_search(writer, *arguments)

    def write_late(writer):
        wait_until(lambda: all(grant.lost.is_set() for grant in grants))
        real_write(writer)

    grants = [lock(coordinator, f"worker {number}").acquire() for number in range(HOLDERS)]
    coordinator.session().service.on_loss = lambda *_, **__: None  # only the operator's events count here
    searches = []
    real_search = kept.NotesWriter._next_holder
    real_write = kept.NotesWriter._write_event
    monkeypatch.setattr(kept.NotesWriter, "_next_holder", search)
    monkeypatch.setattr(kept.NotesWriter, "_write_event", write_late)

    if caller == "command":
        monkeypatch.setattr("zkcoord._stores.zookeeper.coordinator.coordinator._FLUSH_TIMEOUT_S", 0.0)
        ask("revoke", path, "--then-break", "--yes")
    else:
        operator = make_coordinator()
        lock(operator, "operator").revoke(then_break=True)
        operator.notes.flush(PATIENCE_S)

    events = [(event["what"], event["token"]) for event in ask("history", path)]
    expected = [(what, grant.token) for what in ("asked back", "broken") for grant in grants]
    assert expected == sorted(events)
    assert [(path, grants[-1].token)] * 2 == searches


def test_break_of_the_last_reader_waits_for_its_event_and_names_the_writer(
    ask, path, coordinator, monkeypatch
):
    monkeypatch.setattr("zkcoord._stores.zookeeper.coordinator.coordinator._FLUSH_TIMEOUT_S", 0.0)
    grant = ZkReadWriteLock(path, client=coordinator).read.acquire()
    writer = ZkReadWriteLock(path, client=coordinator, owner="writer").write
    writing = in_thread(writer.acquire)
    wait_until(lambda: len(writer.queue()) == 2)

    ask("break", path, "--token", str(grant.token), "--yes")

    (event,) = [event for event in ask("history", path) if event["what"] == "broken"]
    assert event["taken_over_by"].startswith("writer on ")
    writing.result(PATIENCE_S).release()


def test_only_a_few_losses_wait_to_be_written(ask, coordinator, monkeypatch):
    def write_late(writer, real_write=kept.NotesWriter._write_event):
        are_recorded.wait(PATIENCE_S)
        real_write(writer)

    are_recorded = threading.Event()
    monkeypatch.setattr(kept.NotesWriter, "_write_event", write_late)
    coordinator.connect(PATIENCE_S)
    for token in range(HOLDERS):
        coordinator.notes.record("lost", "/a", token)
    are_recorded.set()
    coordinator.notes.flush(PATIENCE_S)

    assert list(range(10)) == sorted(event["token"] for event in ask("history", "/a"))


def test_event_is_shown_once_after_a_lost_reply(ask, zk, coordinator, embedded_server, state):
    zk.ensure_path(f"{state}/history")
    coordinator.connect(PATIENCE_S)
    with embedded_server.faults.cut_after(operation="create*", path="*/history/e-*"):
        for _ in range(2):  # These are two events, which differ only in their time.
            coordinator.notes.record("lost", "/a", 7)
            coordinator.notes.flush(PATIENCE_S)

    assert 3 == len(zk.get_children(f"{state}/history"))
    assert [7, 7] == [event["token"] for event in ask("history", "/a")]


def test_events_that_may_not_be_read_are_told(hosts, zk, state, capsys):
    zk.ensure_path(f"{state}/history")
    acl = [make_digest_acl("somebody", "else", all=True)]
    event = zk.create(f"{state}/history/e-", b"{}", acl=acl, sequence=True)

    assert exit_codes.OK == run(["history", "--hosts", hosts])
    assert f"left out, not readable with these credentials: {event} (1 in all)" in capsys.readouterr().err
    zk.delete(event)


@pytest.fixture
def patient(monkeypatch):
    """Let a coordinator take its time to write events when it is closed."""
    monkeypatch.setattr("zkcoord._stores.zookeeper.coordinator.coordinator._FLUSH_TIMEOUT_S", PATIENCE_S)


def test_process_that_ends_with_its_loss_reports_it_first(
    ask, root, make_coordinator, embedded_server, patient
):
    coordinator = make_coordinator()
    grant = ZkLock(f"{root}/a", client=coordinator).acquire()
    embedded_server.expire(coordinator.session_id)
    assert grant.lost.wait(PATIENCE_S)

    coordinator.close(timeout=PATIENCE_S)

    assert ["lost"] == [event["what"] for event in ask("history", root)]


def test_loss_is_reported_though_its_holder_sees_it_first_and_ends(ask, root, make_coordinator, patient):
    """As a process does that was stopped for longer than its session lasts."""
    coordinator = make_coordinator()
    grant = ZkLock(f"{root}/a", client=coordinator).acquire()
    session = coordinator.session()
    session.inbox.put((lambda: time.sleep(0.2),))  # the service thread comes later
    grant._hold.lose(LossReason.DEADLINE)

    coordinator.close(timeout=PATIENCE_S)

    assert ["deadline"] == [event["reason"] for event in ask("history", root)]


@pytest.mark.system
def test_last_line_of_a_command_is_its_note(ask, hosts, root, state, tmp_path):
    lines = "echo copying 3 of 10; echo oops >&2; sleep 0.1; echo copying 4 of 10"
    script = f"{lines}; until [ -e {tmp_path}/over ]; do sleep 0.1; done"
    command = ("run", "--note-output", f"{root}/a", "--", "sh", "-c", script)
    process = cli.start(hosts, *command, env={kept.VARIABLE: state})
    try:
        wait_until(lambda: [one["note"] for one in ask("holders", f"{root}/a")] == ["copying 4 of 10"])
    finally:
        (tmp_path / "over").touch()
        code, out, err = cli.finish(process)

    assert (exit_codes.OK, "copying 3 of 10\ncopying 4 of 10\n", "oops\n") == (code, out, err)


def test_only_the_newest_events_are_kept(zk, coordinator, state, monkeypatch):
    monkeypatch.setattr(kept, "MAX_STORED_EVENTS", 3)
    coordinator.connect(PATIENCE_S)
    for number in range(8):
        coordinator.notes.record("lost", "/a", number)
        coordinator.notes.flush(PATIENCE_S)

    wait_until(lambda: len(zk.get_children(f"{state}/history")) == 3)


def test_locks_do_without_what_cannot_be_written(zk, root, coordinator, state):
    zk.ensure_path(root)
    zk.create(state, acl=[make_digest_acl("somebody", "else", all=True)])
    lock = ZkLock(f"{root}/a", client=coordinator)
    grant = lock.acquire()
    grant.note("copying")
    assert lock.break_holder(grant.token)
    assert grant.lost.wait(PATIENCE_S)
    coordinator.notes.flush(PATIENCE_S)
    assert not coordinator.notes._events
    zk.add_auth("digest", "somebody:else")
    zk.delete(state)


def test_locks_do_without_a_path_for_what_is_kept(root, coordinator, monkeypatch):
    monkeypatch.setenv(kept.VARIABLE, "/a/../b")
    lock = ZkLock(f"{root}/a", client=coordinator)
    grant = lock.acquire()
    grant.on_revoke(lambda _: None)
    grant.note("copying")
    assert lock.break_holder(grant.token)
    assert grant.lost.wait(PATIENCE_S)
    coordinator.notes.flush(PATIENCE_S)
    assert not coordinator.notes._events
