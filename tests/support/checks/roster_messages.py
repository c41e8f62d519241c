"""The messages of semaphores and read/write locks, as tests that MariaDB and MySQL share."""

import os
import uuid
from contextlib import ExitStack, closing
from functools import partial
from types import SimpleNamespace

import pymysql
import pytest

from tests.support.checks import batches, used_paths
from tests.support.checks.used_paths import CLIENTS, LONG_S, Client, Table
from tests.support.faults.distant import Distant
from zkcoord._core.names import READ, WRITE, semaphore_rule
from zkcoord._stores.leases.shared.participation import Participation, renew_participants
from zkcoord._stores.leases.shared.stored_participants import StoredParticipants
from zkcoord._stores.sql.participants import SqlParticipantBackend

PERMIT, READER, WRITER = semaphore_rule(1, 3), READ["curator"], WRITE["curator"]
DATA = '{"label":"it\'s 100%; \\\\ #"}'


class Member:
    """A new member, whose steps go through one `Client`."""

    def __init__(self, client, rule=PERMIT, path="/shared"):
        self.owner, self.session = os.urandom(16).hex(), client.session
        nobody = SimpleNamespace(by_id={})  # waits in this process
        self.steps = Participation(
            StoredParticipants(SqlParticipantBackend(client.backend), nobody, path), rule, self.owner
        )

    def take(self):
        assert isinstance(self.steps.acquire(self.session, "", "", LONG_S, DATA, True), int)
        return self

    def renew(self):
        return self.steps.renew(self.session, "", "", LONG_S)

    def drop(self, session=None):
        return self.steps.release(session or self.session, "", "")


def described(table):
    rows = table.run("SELECT name, data FROM {} WHERE name LIKE '~%'")
    assert {data for _, data in rows} <= {DATA}
    return {name[1:].decode() for name, _ in rows}


def collide():
    raise pymysql.OperationalError(1213, "Deadlock found when trying to get lock")


def collide_once(table, event, rows):
    """Have the server refuse the next write of such a row with the error of a deadlock."""
    table.run("CREATE TABLE {}_hit (name VARCHAR(250)) ENGINE = MEMORY")  # is not rolled back
    row = "OLD" if event == "DELETE" else "NEW"
    table.run(
        f"CREATE TRIGGER {{0}}_on BEFORE {event} ON {{0}} FOR EACH ROW"
        f" IF {row}.name LIKE '{rows}' AND NOT EXISTS (SELECT 1 FROM {{0}}_hit) THEN"
        f" INSERT INTO {{0}}_hit VALUES ({row}.name); SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213; END IF"
    )


class Checks:
    """Subclass it in a file that has the fixture `mysql`."""

    @pytest.fixture(params=["pymysql", "mysqldb"])
    def table(self, mysql, request):
        with ExitStack() as stack:
            yield Table(mysql, used_paths._skip_without(request.param), stack)

    @pytest.mark.parametrize("kind", CLIENTS)
    def test_round_trips_of_a_free_permit_reader_and_writer(self, mysql, kind):
        (make, of_plain_lock), counts = CLIENTS[kind], []
        with Distant(mysql.port, 0.0) as proxy, closing(Client(make(mysql, proxy.port))) as ours:
            for rule in PERMIT, READER, WRITER:
                member = partial(Member, ours, rule, f"/{uuid.uuid4().hex}")
                assert member().take().drop()  # makes the table, and sweeps
                before = proxy.counts().packets
                assert member().take().drop()
                counts.append(proxy.counts().packets - before)
        assert ([2, 2, 3] if of_plain_lock == 2 else [6, 6, 9]) == counts

    def test_each_step_beside_another_holder_is_one_message(self, table):
        first = Member(table.ours).take()
        table.ours.sent.clear()
        second = Member(table.ours).take()
        assert (True, {first.owner, second.owner}) == (second.renew(), described(table))
        assert (True, {first.owner}) == (second.drop(), described(table))
        assert 3 == len(table.ours.sent)

    def test_semaphore_without_a_limit_writes_nothing(self, table):
        member = Member(table.ours, semaphore_rule(1, None))
        assert member.steps.acquire(member.session, "", "", LONG_S, DATA, True).error
        assert [(b"/a",)] == table.run("SELECT name FROM {}")

    # --- collisions

    @pytest.mark.parametrize("gap", range(6))
    @pytest.mark.parametrize("others", [0, 1])
    def test_join_that_collides_joins_once(self, table, others, gap):
        owners = {Member(table.theirs).take().owner for _ in range(others)}
        table.ours.interrupt(gap, collide)
        member = Member(table.ours).take()
        assert [(others + 1,)] == table.run(
            "SELECT length(data) - length(replace(data, ';', '')) FROM {} WHERE name = '/shared'"
        )
        assert member.drop()
        assert owners == described(table)

    @pytest.mark.parametrize("step", ["take", "renew"])
    def test_description_that_collides_is_written(self, table, step):
        member = Member(table.ours)
        if step == "renew":
            member.take()
            table.run("DELETE FROM {} WHERE name LIKE '~%'")
        collide_once(table, "INSERT", "~%")
        assert getattr(member, step)()
        assert ({member.owner}, 1) == (described(table), len(table.run("SELECT 1 FROM {}_hit")))

    @pytest.mark.parametrize("in_batch", [False, True], ids=["alone", "in a batch"])
    @pytest.mark.parametrize(
        ("others", "event", "rows"),
        [(0, "DELETE", "~%"), (0, "DELETE", "/%"), (1, "DELETE", "~%"), (1, "UPDATE", "/%")],
    )
    def test_release_that_collides_reports_no_loss(self, table, others, event, rows, in_batch):
        owners = {Member(table.theirs).take().owner for _ in range(others)}
        member, beside = Member(table.ours).take(), Member(table.ours, path="/beside").take()
        collide_once(table, event, rows)
        steps = [member.drop, beside.drop]
        if in_batch:
            assert [True, True] == batches.steps_as_one_batch(table._lock._renewer().pool, steps)
        else:
            assert [True, True] == [step() for step in steps]
        assert (owners, 1) == (described(table), len(table.run("SELECT 1 FROM {}_hit")))

    # --- what others do in between, and what arrives late

    def test_release_is_no_loss_if_the_roster_is_deleted_before_the_answer(self, table):
        last, member = Member(table.theirs).take(), Member(table.ours).take()
        table.ours.interrupt(2, last.drop)
        assert member.drop()
        assert [(b"/a",)] == table.run("SELECT name FROM {}")

    def test_release_of_a_removed_member_is_a_loss(self, table):
        Member(table.theirs).take()
        member = Member(table.ours).take()
        table.change(f"data = replace(data, '{member.owner}', '{'0' * 32}')", "/shared")
        assert not member.drop()

    @pytest.mark.parametrize("late", ["join", "renewal"])
    @pytest.mark.parametrize("others", [0, 1])
    def test_late_request_during_a_release_leaves_no_description(self, table, others, late):
        """The release has deleted the description, and the member is still in the roster."""
        owners = {Member(table.theirs).take().owner for _ in range(others)}
        sent, run = [], table.ours.session.run
        table.ours.session.run = lambda *message: sent.append(message) or run(*message)
        member = Member(table.ours).take()
        assert member.renew()
        message = sent[0 if late == "join" else -1]
        table.ours.interrupt(1, partial(table.theirs.session.run, *message))
        assert member.drop()
        assert owners == described(table)

    def test_renewal_of_several_describes_none_that_has_left(self, table):
        first, gone, last = members = [Member(table.ours).take() for _ in range(3)]
        table.run("DELETE FROM {} WHERE name LIKE '~%'")
        run = table.ours.session.run

        def release_before_the_write(text, values):
            if "UPDATE" in text:
                assert gone.drop(table.theirs.session)
            return run(text, values)

        table.ours.session.run = release_before_the_write
        renewed = renew_participants(table.ours.session, [one.steps for one in members], LONG_S)
        assert {first.owner, last.owner} == renewed == described(table)

    def test_binary_log_of_statements_gives_a_replica_the_same_rows(self, mysql):
        with used_paths.replayed(mysql) as table:
            members = [Member(table.ours).take() for _ in range(3)]
            assert Member(table.ours, WRITER, "/gone").take().drop()
            assert members.pop().drop()
            assert 2 == len(renew_participants(table.ours.session, [one.steps for one in members], LONG_S))
            assert 2 == len(described(table))
