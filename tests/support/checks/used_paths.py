"""The one message with which a newcomer takes a lock that has a row, as tests that MariaDB and MySQL share."""

import os
import socket
import subprocess
import sys
import uuid
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pymysql
import pytest
import sqlalchemy
from pymysql.constants.CLIENT import FOUND_ROWS, MULTI_STATEMENTS

from tests.support.checks import batches
from tests.support.checks.guest import ask, new_user, url_of
from tests.support.checks.new_paths import with_own_table
from tests.support.faults.distant import Distant
from tests.support.servers.databases import find_program
from tests.support.waiting import PATIENCE_S
from zkcoord import AcquireTimeoutError, SqlLock, close_connections
from zkcoord._stores.leases.backend import BusyReply, WaiterEntry
from zkcoord._stores.sql import backend as sql
from zkcoord._stores.sql import batch_mysql
from zkcoord._stores.sql.errors import refuses_writes

LONG_S = 600.0

#: The message's last two statements, by their numbers.
BEFORE_EACH = pytest.mark.parametrize("gap", [1, 2], ids=["before the probe", "before the update"])


class Client:
    """One connection, without deadlines, so that nothing is repeated. `sent` has the text of each message."""

    def __init__(self, client):
        self.backend = sql.SqlBackend(client)
        self.session = self.backend.connect()
        self.sent, run = [], self.session.run
        self.session.run = lambda text, values: self.sent.append(text) or run(text, values)

    def take(self, owner, path="/a", ticket=0, waits=True):
        self.sent.clear()
        return self.backend.acquire(
            self.session, path, owner, LONG_S, "{}", waits, WaiterEntry(ticket, LONG_S)
        )

    def drop(self, owner, path="/a"):
        assert self.backend.release(self.session, path, owner)

    def cycle(self, owner, path="/a", **options):
        token = self.take(owner, path, **options)
        self.drop(owner, path)
        return token

    def send_message(self, owner):
        """Return whether the message alone takes the lock. It raises if it has waited for a row."""
        values = {**sql._waiter_values("/a", owner), "lease_s": LONG_S, "data": "{}"}
        return bool(sql._run(self.session, "survey_and_take", values).rowcount)

    def interrupt(self, gap, action):
        """Call `action` before the statement of that number in the next message."""
        self.session._cursor = _Stepwise(self.session._cursor, {gap: action})

    def close(self):
        self.session.close()


class _Stepwise:
    """A cursor that sends a message's statements one by one. The server also commits each of them by itself."""

    def __init__(self, cursor, actions):
        self._cursor, self._actions = cursor, actions

    def __getattr__(self, name):
        return getattr(self._cursor, name)

    def execute(self, text, values):
        self._rest, self._values = enumerate(text.split(";")), values
        self.nextset()

    def nextset(self):
        number, text = next(self._rest)
        self._actions.pop(number, lambda: None)()
        self._cursor.execute(text, self._values)
        return True


class Table:
    """A table of locks with a prefix, in which ``/a`` is free. Both clients have used that path."""

    def __init__(self, server, driver, stack):
        self.server = server
        self.url, self.name = with_own_table(url_of(server, driver, new_user(server)))
        if driver == "pymysql":
            self.url += "&ssl-mode=DISABLED"  # each connection would set up TLS
        self._admin = stack.enter_context(
            closing(server.connect(autocommit=True, ssl_disabled=True))
        ).cursor()
        self._lock = SqlLock("/a", client=self.url)  # keeps the pool
        stack.callback(close_connections, PATIENCE_S)
        self.ours, self.theirs = (stack.enter_context(closing(Client(self.url))) for _ in range(2))
        self.ours.take("makes the table")
        self.ours.cycle("first")
        self.token = self.theirs.cycle("second")

    def run(self, statement):
        """Run it as the administrator, with the table's name in place of ``{}``; return the rows."""
        self._admin.execute(statement.format(self.name))
        return list(self._admin.fetchall())

    def row(self, path="/a"):
        return self.run(f"SELECT owner, token FROM {{}} WHERE name = '{path}'")[0]

    def waiters(self):
        return [owner for (owner,) in self.run("SELECT owner FROM {} WHERE token < 0 ORDER BY next_until")]

    def change(self, columns, path="/a"):
        self.run(f"UPDATE {{}} SET {columns} WHERE name = '{path}'")

    def take_as_one_batch(self, owner, paths):
        """Return the answer for each path, whose owner is `owner` and the path."""

        def take(path, session):
            return path, renewer.store.acquire(session, path, owner + path, LONG_S, "{}", True)

        renewer = self._lock._renewer()
        return dict(batches.steps_as_one_batch(renewer.pool, [partial(take, path) for path in paths]))

    def leave_a_waiter(self, path="/a"):
        """Leave the lock free with a waiter that only the line shows, not the lock's row. Return its ticket."""
        self.theirs.take("holder", path)
        first, second = (self.theirs.take(owner, path).sequence for owner in ("gone", "waiter"))
        self.theirs.drop("holder", path)
        self.theirs.cycle("gone", path, ticket=first)
        return second

    @contextmanager
    def during(self, statement):
        with closing(self.server.connect()) as connection:
            connection.begin()
            connection.cursor().execute(statement.format(self.name))
            yield

    def fenced(self, path="/a"):
        return self.during(f"SELECT owner FROM {{}} WHERE name = '{path}' LOCK IN SHARE MODE")

    def dumped(self):
        return self.during("LOCK TABLES {} READ")

    @contextmanager
    def read_only(self):
        self.run("SET GLOBAL read_only = 1")
        try:
            yield
        finally:
            self.run("SET GLOBAL read_only = 0")


def _skip_without(driver):
    pytest.importorskip({"mysqldb": "MySQLdb"}.get(driver, driver))
    return driver


def _url(driver):
    return lambda server, port: url_of(server, _skip_without(driver), "root", port)


def _engine(driver, **options):
    return lambda server, port: sqlalchemy.create_engine(_url(driver)(server, port), connect_args=options)


def _function(**options):
    return lambda server, port: partial(server.connect, port, **options)


#: Each kind of client, and its round trips for a free lock. SQLAlchemy sets FOUND_ROWS unless it is given other flags.
CLIENTS = {
    "URL of PyMySQL": (_url("pymysql"), 2),
    "URL of mysqlclient": (_url("mysqldb"), 2),
    "URL of aiomysql": (_url("aiomysql"), 3),
    "engine of PyMySQL": (_engine("pymysql"), 3),
    "engine of PyMySQL with the flag": (_engine("pymysql", client_flag=MULTI_STATEMENTS | FOUND_ROWS), 2),
    "engine of mysqlclient": (_engine("mysqldb"), 2),
    "function": (_function(), 3),
    "function with the flag": (_function(client_flag=MULTI_STATEMENTS), 2),
    "dictionaries": (_function(client_flag=MULTI_STATEMENTS, cursorclass=pymysql.cursors.DictCursor), 2),
    "unbuffered": (_function(client_flag=MULTI_STATEMENTS, cursorclass=pymysql.cursors.SSCursor), 2),
    "bytes": (_function(client_flag=MULTI_STATEMENTS, use_unicode=False), 2),
}


class Checks:
    """Subclass it in a file that has the fixture `mysql`."""

    @pytest.fixture(params=["pymysql", "mysqldb"])
    def table(self, mysql, request):
        with ExitStack() as stack:
            yield Table(mysql, _skip_without(request.param), stack)

    # --- what it costs

    @pytest.mark.parametrize("kind", CLIENTS)
    def test_round_trips_of_a_fixed_name(self, mysql, kind):
        """Another client has the lock in between."""
        (make, round_trips), path = CLIENTS[kind], f"/{uuid.uuid4().hex}"
        with (
            Distant(mysql.port, 0.0) as proxy,
            closing(Client(make(mysql, proxy.port))) as ours,
            closing(Client(mysql.connect)) as theirs,
        ):
            theirs.take("makes the table", f"{path}/other")
            tokens, before = [ours.cycle("me", path)], proxy.counts().packets
            for _ in range(5):
                tokens += theirs.cycle("them", path), ours.cycle("me", path)
            assert 5 * round_trips == proxy.counts().packets - before
            assert sorted(set(tokens)) == tokens
            assert [(tokens[-1],)] == ask(mysql, f"SELECT token FROM zkcoord_locks WHERE name = '{path}'")
            theirs.take("them", path)
            assert "them" == ours.take(uuid.uuid4().hex, path).owner

    @pytest.mark.skipif(sys.platform != "linux", reason="only Linux has TCP_QUICKACK")
    @pytest.mark.parametrize("default_s", [None, PATIENCE_S])
    def test_first_answer_is_acknowledged_at_once(self, table, default_s):
        """Or a forwarder without TCP_NODELAY would hold the other answers back for 40 ms."""

        def is_quick():
            with socket.socket(fileno=os.dup(table.ours.session._fileno())) as end:
                return end.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK)

        was_blocking = os.get_blocking(table.ours.session._fileno())
        socket.setdefaulttimeout(default_s)
        try:
            table.ours.take("me")
        finally:
            socket.setdefaulttimeout(None)

        assert was_blocking == os.get_blocking(table.ours.session._fileno())
        assert is_quick()

    def test_busy_lock_takes_no_more_round_trips(self, table):
        table.theirs.take("holder")
        table.change("data = repeat('x', 20000)")
        answer = table.ours.take("me")
        assert ("holder", b"x" * 20000, True, ["me"]) == (
            answer.owner,
            answer.data,
            answer.is_next,
            table.waiters(),
        )
        assert 3 == len(table.ours.sent)  # the message, `join` and `wait`

    def test_message_reads_few_rows_of_a_large_table(self, table):
        rows = ", ".join(f"('/{number}', {number - 200}, '', -1, '', '', 0)" for number in range(400))
        table.run(f"INSERT INTO {{}} VALUES {rows}")

        def count_reads():
            return sum(int(count) for _, count in table.ours.session.rows("SHOW STATUS LIKE 'Handler_read%'"))

        first, before = count_reads(), count_reads()  # the count reads rows itself
        assert [True, False] == [table.ours.send_message(owner) for owner in ("me", "another")]
        assert count_reads() - before < before - first + 20

    def test_each_lock_of_a_batch_gets_its_own_answer(self, table):
        """Each follows one that is free, whose values are still in the session."""
        states = ["held", "fenced", "awaited", "deleted"]
        paths = [path for state in states for path in (f"/before/{state}", f"/{state}")]
        table.take_as_one_batch("first", paths)
        table.run("UPDATE {} SET token = 5, until = -1, owner = ''")
        table.run("DELETE FROM {} WHERE name = '/deleted'")
        table.leave_a_waiter("/awaited")
        for path in "/held", "/fenced":
            table.theirs.take("holder", path)
            table.theirs.take(f"next{path}", path)
            table.change("next_until = 1e18", path)  # so that a newcomer has nothing to write there
        with table.fenced("/fenced"):
            answers = table.take_as_one_batch("me", paths)
        busy = {path: answers.pop(f"/{path}") for path in states[:3]}
        assert ["holder", "holder", ""] == [answer.owner for answer in busy.values()]
        assert [""] * 3 == [answer.blocked_reason for answer in busy.values()]
        assert {path: (f"me{path}", token) for path, token in answers.items()} == {
            path: table.row(path) for path in answers
        }

    def test_batch_of_free_locks_is_one_message(self, table, monkeypatch):
        paths, sizes, send = [f"/{number}" for number in range(30)], [], batch_mysql._send
        table.take_as_one_batch("first", paths)
        table.run("UPDATE {} SET until = -1")
        monkeypatch.setattr(batch_mysql, "_send", lambda *given: sizes.append(len(given[1])) or send(*given))
        answers = table.take_as_one_batch("me", paths)
        assert ([30], [int] * 30) == (sizes, [type(answer) for answer in answers.values()])

    # --- who sends it

    @pytest.mark.parametrize("obstacle", [Table.dumped, Table.read_only])
    def test_tries_and_polls_only_read(self, table, obstacle):
        """So an idle standby costs one survey for each poll."""
        table.theirs.take("holder")
        ticket = table.ours.take("me").sequence
        table.change("next_until = 1e18")
        table.change("until = 1e18", "~me")
        with obstacle(table):
            for request in {"owner": "try", "waits": False}, {"owner": "me", "ticket": ticket}:
                answer = table.ours.take(**request)
                assert ("holder", "") == (answer.owner, answer.blocked_reason)
                assert [_survey_of(table.ours)] == table.ours.sent

    @pytest.mark.parametrize("holder", ["holder", ""])
    def test_blocked_message_is_answered_by_its_survey(self, table, holder):
        """A second wait would outlast the request. The acquire then polls, with the ticket of its arrival."""
        if holder:
            table.theirs.take(holder)
        with table.dumped():
            answer = table.ours.take("me")
        assert (holder, 1) == (answer.owner, len(table.ours.sent))
        assert "mysqldump" in answer.blocked_reason
        assert holder == table.row()[0]

        table.theirs.take("holder")
        table.theirs.take("later")
        assert 0 == table.ours.take("me", ticket=answer.sequence).waiters_ahead
        assert (_survey_of(table.ours), ["me", "later"]) == (table.ours.sent[0], table.waiters())

    @pytest.mark.timing
    def test_timeout_during_a_dump_names_the_dump(self, table):
        """The timeout leaves room for the message, but not for a second blocked statement."""
        with SqlLock("/a", client=table.url):
            pass
        table.theirs.take("holder")
        with table.dumped(), pytest.raises(AcquireTimeoutError, match="mysqldump"):
            SqlLock("/a", client=table.url).acquire(timeout=1.9)

    def test_table_that_cannot_be_read_is_waited_for_once(self, table):
        with table.during("LOCK TABLES {} WRITE"):
            assert "mysqldump" in table.ours.take("me").blocked_reason
        assert 1 == len(table.ours.sent)
        assert table.ours.take("me") == table.row()[1]

    @pytest.mark.parametrize("number", range(3))
    def test_refused_message_is_answered_by_a_survey(self, table, number):
        """A server that only speaks MySQL's protocol, or a firewall, may refuse any of its statements."""
        table.ours.cycle("me")
        texts, key = table.ours.session.statement_texts, (sql._LOCKS, "survey_and_take", 0)
        statements = texts[key].split(";")
        statements[number] += " AND NOT UNDERSTOOD"
        texts[key] = ";".join(statements)
        assert ("me", table.ours.take("me")) == table.row()
        assert "me" == table.ours.take("another").owner

    def test_read_only_server_is_surveyed_and_still_an_outage(self, table):
        """Only the error of a write makes the pool look for a new primary."""
        table.theirs.take("holder")
        with table.read_only(), pytest.raises(Exception, match="read-only") as caught:
            table.ours.take("me")
        assert refuses_writes(caught.value)
        assert _survey_of(table.ours) == table.ours.sent[1]
        assert "holder" == table.ours.take("me").owner

    def test_broken_connection_is_not_asked_again(self, table):
        table.ours.interrupt(2, table.ours.session.abort)
        with pytest.raises(Exception, match=r"^\((2006|2013),"):
            table.ours.take("me")
        assert 1 == len(table.ours.sent)

    def test_each_statement_can_be_found_on_the_server(self, table):
        table.ours.take("me")
        (message,) = table.ours.sent
        assert [True] * 3 == [one.startswith(table.ours.session.tag) for one in message.split(";")]

    # --- whose turn it is

    def test_waiter_is_not_passed_even_if_its_row_is_locked(self, table):
        ticket = table.leave_a_waiter()
        with table.during("SELECT owner FROM {} WHERE name = '~waiter' FOR UPDATE"):
            answer = table.ours.take("me")
        assert (1, "", ["waiter", "me"]) == (answer.waiters_ahead, answer.blocked_reason, table.waiters())
        assert ("waiter", table.theirs.take("waiter", ticket=ticket)) == table.row()

    def test_waiter_whose_place_has_expired_is_passed(self, table):
        table.leave_a_waiter()
        table.change("until = 1", "~waiter")
        assert table.ours.send_message("me")

    def test_waiter_of_the_first_release_is_not_passed(self, table):
        """It has no place in the line."""
        table.change("next_owner = 'old', next_until = 1e18")
        assert isinstance(table.ours.take("me"), BusyReply)
        assert ("", table.token) == table.row()

    @pytest.mark.parametrize("until", [1e18, 1], ids=["held", "expired"])
    def test_fenced_row_is_not_waited_for(self, table, until):
        token = table.theirs.take("holder")
        table.change(f"until = {until}")
        with table.fenced():
            assert not table.ours.send_message("me")
        assert ("holder", token) == table.row()
        assert (until == 1) == table.ours.send_message("me")

    @pytest.mark.parametrize(
        "change", ["until = 1e18", "next_until = 1e18", None], ids=["held", "reserved", "awaited"]
    )
    def test_message_locks_no_row_of_a_busy_lock(self, table, change):
        """A batch of renewals would skip it. The transaction keeps whatever the statements lock."""
        table.change(change) if change else table.leave_a_waiter()
        table.ours.session.rows("BEGIN")
        assert not table.ours.send_message("me")
        assert table.run("SELECT * FROM {} FOR UPDATE NOWAIT")

    def test_fence_of_an_expired_lease_is_named(self, table):
        table.theirs.take("holder")
        table.change("until = 1")
        with table.fenced():
            assert "open transaction" in table.ours.take("me").blocked_reason

    def test_token_rises_although_the_clock_is_behind(self, table):
        table.change(f"token = {2**60}")
        assert (2**60 + 1, 1) == (table.ours.take("me"), len(table.ours.sent))
        assert ("me", 2**60 + 1) == table.row()

    @pytest.mark.parametrize("when", ["BEFORE", "AFTER"])
    @pytest.mark.parametrize("event", ["INSERT", "UPDATE"])
    def test_trigger_hides_no_token(self, table, when, event):
        """As of an audit, whose rows have ids of their own."""
        table.run("CREATE TABLE {}_audit (id SERIAL)")
        table.run(
            f"CREATE TRIGGER {{0}}_on {when} {event} ON {{0}} FOR EACH ROW INSERT INTO {{0}}_audit VALUES ()"
        )
        for path in "/a", "/new":
            token = table.ours.take("me", path)
            assert ("me", token) == table.row(path)
            table.ours.drop("me", path)
        tokens = table.take_as_one_batch("me", ["/a", "/new", "/newer"])
        assert {path: table.row(path)[1] for path in tokens} == tokens

    def test_trigger_keeps_no_old_row_from_being_deleted(self, table):
        table.run("CREATE TRIGGER {0}_on AFTER INSERT ON {0} FOR EACH ROW SET @audited = 1")
        table.change("token = 5")
        with closing(Client(table.url)) as newcomer:
            newcomer.take("me", "/new")
        assert [] == table.run("SELECT 1 FROM {} WHERE name = '/a'")

    @pytest.mark.parametrize("until", [1e18, 1], ids=["held", "expired"])
    def test_repeated_request_keeps_the_token(self, table, until):
        token = table.ours.take("me")
        table.change(f"until = {until}")
        assert token == table.ours.take("me") == table.row()[1]

    def test_place_of_a_request_whose_answer_was_lost_is_deleted(self, table):
        table.leave_a_waiter()
        assert ("waiter", table.ours.take("waiter")) == table.row()
        assert [] == table.waiters()

    # --- what others do between its statements

    @BEFORE_EACH
    def test_rival_that_is_faster_keeps_the_lock(self, table, gap):
        tokens = []
        table.ours.interrupt(gap, lambda: tokens.append(table.theirs.take("rival")))
        assert isinstance(table.ours.take("me"), BusyReply)
        assert ("rival", *tokens) == table.row()

    @BEFORE_EACH
    def test_waiter_of_a_rival_that_has_come_and_gone_is_not_passed(self, table, gap):
        table.ours.interrupt(gap, table.leave_a_waiter)
        assert isinstance(table.ours.take("me"), BusyReply)
        assert "" == table.row()[0]

    @BEFORE_EACH
    @pytest.mark.parametrize("change", ["until = 1e18", "next_owner = 'old', next_until = 1e18"])
    def test_late_renewal_or_reservation_counts(self, table, gap, change):
        """Neither changes the token."""
        token = table.theirs.take("holder")
        table.change("until = 1")
        table.ours.interrupt(gap, partial(table.change, change))
        assert isinstance(table.ours.take("me"), BusyReply)
        assert ("holder", token) == table.row()

    @BEFORE_EACH
    def test_own_late_request_keeps_its_token(self, table, gap):
        tokens = []
        table.ours.interrupt(gap, lambda: tokens.append(table.theirs.take("me")))
        ticket = table.ours.take("me").sequence
        assert [table.ours.take("me", ticket=ticket)] == tokens
        assert [] == table.waiters()

    @BEFORE_EACH
    def test_row_that_is_swept_away_is_no_grant(self, table, gap):
        table.ours.interrupt(gap, partial(table.run, "DELETE FROM {}"))
        ticket = table.ours.take("me").sequence
        assert ("me", table.ours.take("me", ticket=ticket)) == table.row()

    def test_fence_after_the_survey_is_not_waited_for(self, table):
        with ExitStack() as stack:
            table.ours.interrupt(1, lambda: stack.enter_context(table.fenced()))
            assert not table.ours.send_message("me")

    def test_release_after_the_survey_passes_no_waiter(self, table):
        table.leave_a_waiter()
        table.change("owner = 'holder', until = 1e18")
        table.ours.interrupt(1, partial(table.theirs.drop, "holder"))
        assert 1 == table.ours.take("me").waiters_ahead
        assert "" == table.row()[0]

    @pytest.mark.parametrize("has_row", [True, False])
    def test_values_of_an_earlier_message_take_nothing(self, table, has_row):
        """They would fit: all paths begin with the same token if the clock is behind the floor."""
        table.leave_a_waiter()
        table.change("token = 5")
        table.ours.session.rows("SET @picked = LAST_INSERT_ID(5)")
        if not has_row:
            table.change("name = '/b'")
            table.ours.interrupt(1, partial(table.change, "name = '/a'", "/b"))
        assert 1 == table.ours.take("me").waiters_ahead
        assert ("", 5) == table.row()

    def test_binary_log_of_statements_gives_a_replica_the_same_row(self, mysql):
        with replayed(mysql) as table:
            assert table.ours.send_message("me")
            assert [] == table.ours.session.rows("SHOW WARNINGS")
            assert not table.ours.send_message("another")


@contextmanager
def replayed(mysql):
    """Give a `Table` on a server that logs statements. Then check that the log makes the same rows on `mysql`."""

    class Logging(type(mysql)):
        def command(self):
            return [*super().command(), "--log-bin=changes", "--binlog-format=STATEMENT", "--server-id=1"]

    folder = Path(mysql.program).parent
    reader, client = (
        find_program(str(folder / name)) or find_program(name) for name in ("mysqlbinlog", "mysql")
    )
    if not (mysql.program and reader and client):
        pytest.skip("it needs the server's own programs")
    with Logging() as server, ExitStack() as stack:
        yield (table := Table(server, "pymysql", stack))
        logs = sorted(server.folder.glob("data/changes.0*"))
        changes = subprocess.check_output([reader, "--no-defaults", *logs])
        rows = table.run("SELECT * FROM {}")
    address = "-h127.0.0.1", f"-P{mysql.port}", "-uroot"
    subprocess.run([client, "--no-defaults", *address], input=changes, check=True)
    assert rows == ask(mysql, f"SELECT * FROM {table.name}")


def _survey_of(client):
    return client.session.statement_texts[sql._LOCKS, "survey", 0]
