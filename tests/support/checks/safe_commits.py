"""
A transaction under a lock is safe, or it is refused. PostgreSQL, MariaDB and MySQL share these tests.

They need the fixture ``server``.
"""

import re
import uuid
from contextlib import closing, contextmanager

import pytest
from sqlalchemy import NullPool, create_engine, event, orm, text
from sqlalchemy.orm import Mapped, Session, mapped_column

from tests.support.checks.guest import ask, url_of
from tests.support.servers.databases import Postgres
from tests.support.waiting import PATIENCE_S
from zkcoord import (
    ConfigError,
    GrantLostError,
    SqlLock,
    close_connections,
    hold_until_commit,
    release_after_commit,
)

REPEATABLE = "REPEATABLE READ"

#: As a tenant may be called. Each character has a meaning for a driver, for SQLAlchemy or for `re`.
ODD_NAME = r"Odd %s :x \1"


class Base(orm.DeclarativeBase):
    pass


class Purse(Base):
    __tablename__ = "purse"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    coins: Mapped[int] = mapped_column(default=0)


class Receipt(Base):
    __tablename__ = "receipt"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


@contextmanager
def releasing(lock, session):
    try:
        release_after_commit(grant := lock.acquire(), session, refresh=())
        yield grant
        session.commit()
    except BaseException:
        session.rollback()
        raise


each_way = pytest.mark.parametrize("under", [hold_until_commit, releasing])


class Bank:
    """Two empty purses in a server's usual database, and locks beside them."""

    def __init__(self, server):
        self.server, self.is_postgres = server, isinstance(server, Postgres)
        self.url = url_of(server, *(("psycopg", "postgres") if self.is_postgres else ("pymysql", "root")))
        self.engine = self.engine_with()
        self.path = f"/{uuid.uuid4().hex}"
        Base.metadata.drop_all(self.engine)
        Base.metadata.create_all(self.engine)
        ask(server, "INSERT INTO purse VALUES (1, 0), (2, 0)")
        self.lock().acquire().release()

    def engine_with(self, level="READ COMMITTED", user=None, **options):
        url = re.sub(r"\w+@", f"{user}@", self.url) if user else self.url
        return create_engine(url, poolclass=NullPool, isolation_level=level, **options)

    def lock(self, number=1):
        return SqlLock(f"{self.path}/{number}", client=self.engine, lease=600, timeout=PATIENCE_S)

    def teller(self):
        """Return the engine of a new user, who has no rights on zkcoord's tables."""
        name = f"t{uuid.uuid4().hex[:12]}"
        ask(self.server, f"CREATE USER {name}", f"GRANT SELECT, UPDATE ON purse TO {name}")
        return self.engine_with(user=name)

    def take_away(self, grant):
        """Give the lock's row to another holder, and keep that from the grant."""
        ask(self.server, f"UPDATE zkcoord_locks SET token = token + 1 WHERE token = {grant.token}")

    def coins(self):
        return ask(self.server, "SELECT coins FROM purse WHERE id = 1")[0][0]

    def deposit(self, session, number=1):
        """As the manual's view: load, lock, add."""
        purse = session.get(Purse, 1)
        release_after_commit(self.lock(number).acquire(), session, refresh=[purse])
        purse.coins += 1


def acquire_load_call(bank, session):
    session.begin()
    grant = bank.lock().acquire()
    purse = session.get(Purse, 1)
    release_after_commit(grant, session, refresh=[purse])
    purse.coins += 1
    session.commit()


def load_before_the_second_call(bank, session):
    release_after_commit(bank.lock(2).acquire(), session, refresh=())
    grant = bank.lock().acquire()
    purse = session.get(Purse, 1)
    release_after_commit(grant, session, refresh=[purse])
    purse.coins += 1
    session.commit()


def under_an_outer_lock(bank, session):
    with bank.lock(), session.begin():
        bank.deposit(session)


def inside_hold_until_commit(bank, session):
    with hold_until_commit(bank.lock(), session):
        bank.deposit(session)


def two_locks_after_a_commit(bank, session):
    purses = {number: session.get(Purse, number) for number in (1, 2)}
    session.commit()
    for number, purse in purses.items():
        release_after_commit(bank.lock(number).acquire(), session, refresh=[purse])
    purses[1].coins += 1
    session.commit()


LOCK_FIRST = [
    acquire_load_call,
    load_before_the_second_call,
    under_an_outer_lock,
    inside_hold_until_commit,
    two_locks_after_a_commit,
]

SESSIONS = {
    "default": lambda bank: Session(bank.engine),
    "only binds": lambda bank: Session(binds={Base: bank.engine}),
    "another default": lambda bank: Session(
        create_engine("sqlite://", poolclass=NullPool), binds={Base: bank.engine}
    ),
    "a default without rights": lambda bank: Session(bank.teller(), binds={Base: bank.engine}),
}


class Checks:
    @pytest.fixture
    def bank(self, server):
        yield Bank(server)
        close_connections()

    # --- a transaction that cannot be safe

    @pytest.mark.parametrize("binding", ["default", "binds", "after another lock"])
    def test_snapshot_from_before_the_lock_is_refused(self, bank, binding):
        engine = bank.engine_with(REPEATABLE)
        with Session(binds={Base: engine}) if binding == "binds" else Session(engine) as session:
            if binding == "after another lock":
                release_after_commit(bank.lock(2).acquire(), session, refresh=())
            with pytest.raises(ConfigError, match="READ COMMITTED"):
                bank.deposit(session)
            assert () == bank.lock().queue()

    def test_snapshot_that_a_listener_has_taken_is_refused(self, bank):
        with Session(bank.engine_with(REPEATABLE)) as session:
            event.listen(session, "after_begin", lambda *given: given[2].execute(text("SELECT * FROM purse")))
            release_after_commit(bank.lock(2).acquire(), session, refresh=())
            grant = bank.lock().acquire()
            session.get(Purse, 1)
            with pytest.raises(ConfigError, match="READ COMMITTED"):
                release_after_commit(grant, session, refresh=())

    @each_way
    def test_snapshot_of_a_transaction_that_the_session_takes_over_is_refused(self, bank, under):
        with bank.engine_with(REPEATABLE).connect() as outer:
            outer.execute(text("SELECT * FROM purse"))
            session = Session(outer, join_transaction_mode="control_fully")
            with pytest.raises(ConfigError, match="READ COMMITTED"), under(bank.lock(), session):
                raise AssertionError("it reads old rows")

    @pytest.mark.parametrize("expires", [True, False])
    @pytest.mark.parametrize("program", LOCK_FIRST)
    def test_program_that_locks_first_commits(self, bank, program, expires):
        with Session(bank.engine_with(REPEATABLE), expire_on_commit=expires) as session:
            program(bank, session)
        assert (1, ()) == (bank.coins(), bank.lock().queue())

    @pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
    def test_program_that_loads_first_commits_at(self, bank, level):
        with Session(bank.engine_with(level)) as session, session.begin():
            bank.deposit(session)
        assert 1 == bank.coins()

    @each_way
    @pytest.mark.parametrize("mode", ["conditional_savepoint", "rollback_only"])
    def test_session_inside_an_outer_transaction_is_refused_and_leaves_it_alone(self, bank, under, mode):
        with bank.engine.begin() as outer, Session(outer, join_transaction_mode=mode) as session:
            outer.execute(text("UPDATE purse SET coins = 7"))
            with pytest.raises(ConfigError, match="create_savepoint"), under(bank.lock(), session):
                raise AssertionError("the lock would end before the commit")
            assert () == bank.lock().queue()
        assert 7 == bank.coins()

    @each_way
    def test_outer_transaction_that_the_session_joins_later_is_refused(self, bank, under):
        with (
            pytest.raises(ConfigError, match="create_savepoint"),
            bank.engine.begin() as outer,
            Session(binds={Base: outer}) as session,
            under(bank.lock(), session),
        ):
            session.get(Purse, 1).coins += 1
        assert (0, ()) == (bank.coins(), bank.lock().queue())

    def test_recipe_for_tests_takes_a_lock_again_and_again(self, bank):
        with bank.engine_with(REPEATABLE).connect() as outer, outer.begin() as transaction:
            with Session(outer, join_transaction_mode="create_savepoint") as session:
                for _ in range(2):
                    bank.deposit(session)
                    session.commit()
                with hold_until_commit(bank.lock(2), session):
                    session.get(Purse, 1).coins += 1
                assert 3 == session.get(Purse, 1).coins
            transaction.rollback()
        assert 0 == bank.coins()

    # --- the fence

    @each_way
    @pytest.mark.parametrize("connect", SESSIONS.values(), ids=SESSIONS)
    def test_connection_that_the_flush_opens_is_fenced(self, bank, under, connect):
        with connect(bank) as session:
            with under(bank.lock(), session):
                session.add(Receipt(id=1))
            with pytest.raises(GrantLostError), under(bank.lock(), session) as grant:  # noqa: PT012
                session.add(Receipt(id=2))
                bank.take_away(grant)
        assert [(1,)] == ask(bank.server, "SELECT id FROM receipt")

    @each_way
    def test_write_of_a_late_listener_is_fenced(self, bank, under):
        session = Session(binds={Base: bank.engine})
        with pytest.raises(GrantLostError), under(bank.lock(), session) as grant:  # noqa: PT012
            event.listen(session, "before_commit", lambda _: session.add(Receipt(id=1)))
            bank.take_away(grant)
        assert [] == ask(bank.server, "SELECT id FROM receipt")

    def test_session_on_a_connection_that_has_read_is_fenced(self, bank):
        with bank.engine.connect() as connection, Session(connection) as session:
            purse = session.get(Purse, 1)
            with pytest.raises(GrantLostError), releasing(bank.lock(), session) as grant:  # noqa: PT012
                purse.coins += 1
                bank.take_away(grant)
        assert 0 == bank.coins()

    def test_commit_with_an_open_savepoint_is_fenced(self, bank):
        with pytest.raises(GrantLostError), Session(bank.engine) as session, session.begin():  # noqa: PT012
            release_after_commit(grant := bank.lock().acquire(), session, refresh=())
            session.begin_nested()
            session.get(Purse, 1).coins += 1
            bank.take_away(grant)
        assert 0 == bank.coins()

    @each_way
    @pytest.mark.parametrize("has_own_table", [False, True])
    def test_tenant_is_fenced(self, bank, under, has_own_table):
        home, tenant = "public" if bank.is_postgres else "shop", f"t{uuid.uuid4().hex}"
        columns = f"(LIKE {home}.zkcoord_locks)"
        ask(bank.server, f"CREATE SCHEMA {tenant}", f"CREATE TABLE {tenant}.sale (id INT)")
        if has_own_table:
            ask(bank.server, f"CREATE TABLE {tenant}.zkcoord_locks {columns}")

        def sell(is_late):
            with Session(bank.engine) as session, under(bank.lock(), session) as grant:
                session.execute(text(f"{'SET LOCAL search_path =' if bank.is_postgres else 'USE'} {tenant}"))
                session.execute(text("INSERT INTO sale VALUES (1)"))
                if is_late:
                    bank.take_away(grant)

        sell(is_late=False)
        with pytest.raises(GrantLostError):
            sell(is_late=True)
        assert [(1,)] == ask(bank.server, f"SELECT count(*) FROM {tenant}.sale")

    @pytest.mark.parametrize("is_raw", [True, False])
    def test_schema_of_the_locks_may_have_any_name(self, bank, is_raw):
        if bank.is_postgres:
            ask(bank.server, f'CREATE SCHEMA IF NOT EXISTS "{ODD_NAME}"')
            engine = bank.engine_with()
            choose = f'SET search_path = "{ODD_NAME}"'
            event.listen(engine, "connect", lambda driver, _: (driver.execute(choose), driver.commit()))
        else:
            ask(bank.server, f"CREATE DATABASE IF NOT EXISTS `{ODD_NAME}`")
            engine = create_engine(bank.engine.url.set(database=ODD_NAME), poolclass=NullPool)
        lock = SqlLock(bank.path, client=engine, lease=600, timeout=PATIENCE_S)
        with engine.connect() as connection:
            driver = connection.connection.dbapi_connection
            mine = driver if is_raw else connection
            with pytest.raises(GrantLostError), hold_until_commit(lock, mine) as grant:  # noqa: PT012
                driver.cursor().execute("SET search_path = public" if bank.is_postgres else "USE shop")
                grant.fence(mine)
                grant.token -= 1

    @each_way
    @pytest.mark.parametrize("place", ["default", "binds"])
    def test_writer_without_rights_is_refused_until_it_has_the_named_grant(self, bank, under, place):
        teller = bank.teller()

        def deposit():
            session = Session(teller) if place == "default" else Session(bank.engine, binds={Base: teller})
            with session, under(bank.lock(), session):
                session.get(Purse, 1).coins += 1

        with pytest.raises(ConfigError, match="GRANT SELECT, UPDATE ON") as caught:
            deposit()
        assert (0, ()) == (bank.coins(), bank.lock().queue())
        ask(bank.server, *re.findall(r"GRANT [^;]+", str(caught.value)))
        deposit()
        assert 1 == bank.coins()

    def test_connection_of_a_driver_without_rights_is_told_the_grant(self, bank):
        with closing(bank.server.connect(user=bank.teller().url.username)) as mine:
            with bank.lock() as grant, pytest.raises(ConfigError, match="GRANT SELECT, UPDATE ON"):
                grant.fence(mine)
            mine.rollback()
            with pytest.raises(ConfigError, match="GRANT"), hold_until_commit(bank.lock(), mine):
                mine.cursor().execute("UPDATE purse SET coins = 1")
        assert 0 == bank.coins()

    @each_way
    @pytest.mark.parametrize("reader", ["without rights", "autocommit", "read-only"])
    def test_connection_that_only_reads_needs_no_fence(self, bank, under, reader):
        engine = {"without rights": bank.teller, "autocommit": lambda: bank.engine_with("AUTOCOMMIT")}.get(
            reader, bank.engine_with
        )()
        if reader == "read-only":
            event.listen(engine, "begin", lambda one: one.exec_driver_sql("SET TRANSACTION READ ONLY"))
        with Session(bank.engine, binds={Purse: engine}) as session, under(bank.lock(), session):
            session.add(Receipt(id=5 + session.get(Purse, 1).coins))
        assert [(5,)] == ask(bank.server, "SELECT id FROM receipt")

    @each_way
    def test_writer_needs_no_rights_for_locks_in_another_database(self, bank, under):
        name = f"d{uuid.uuid4().hex}"
        ask(bank.server, f"CREATE DATABASE {name}")
        lock = SqlLock(bank.path, client=bank.engine.url.set(database=name), timeout=PATIENCE_S)
        with Session(bank.teller()) as session, under(lock, session):
            session.get(Purse, 1).coins += 1
        assert 1 == bank.coins()

    def test_fence_accepts_a_renewal_since_the_snapshot(self, bank):
        with closing(bank.server.connect()) as mine:
            cursor = mine.cursor()
            if bank.is_postgres:
                cursor.execute(f"SET default_transaction_isolation = '{REPEATABLE}'")
            elif "MariaDB" in mine.get_server_info():
                cursor.execute("SET innodb_snapshot_isolation = ON")
            mine.commit()
            with hold_until_commit(bank.lock(), mine) as grant:
                cursor.execute("SELECT * FROM purse")
                cursor.execute("UPDATE purse SET coins = 1")
                ask(bank.server, f"UPDATE zkcoord_locks SET until = until + 1 WHERE token = {grant.token}")
        assert 1 == bank.coins()
