"""Jobs behind Pgpool-II, which sends each plain SELECT to a standby that lags."""

import time
from contextlib import ExitStack

import pytest

from tests.support.servers.databases import LaggingStandby, NoServerError, Pgpool, Postgres
from tests.support.servers.zookeeper import is_real_required
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import SqlLock
from zkcoord._stores.leases.backend import WritingHold
from zkcoord._stores.sql.records import SqlRecords
from zkcoord.recipes import RunOnce, SlotName, once

pytestmark = pytest.mark.system

URL = "postgresql://{}@127.0.0.1:{}/postgres"


@pytest.fixture(scope="module")
def servers():
    """The primary, a standby that has zkcoord's tables and gets no more, and Pgpool-II."""
    with ExitStack() as stack:
        try:
            primary = stack.enter_context(Postgres())
            RunOnce("/first", client=URL.format("postgres", primary.port)).run(id, slot=SlotName("a"))
            standby = stack.enter_context(LaggingStandby(primary))
            yield primary, stack.enter_context(Pgpool(primary, standby))
        except NoServerError as error:
            if is_real_required():
                raise
            pytest.skip(str(error))


def test_each_job_runs_once(servers, use, path):
    pool, runs = servers[1], []
    use(URL.format("postgres", pool.port))

    @once(path + "/{number}", slot=SlotName("a"), timeout=PATIENCE_S)
    def job(number):
        runs.append(number)
        time.sleep(0.05)  # in which another host would start it, too

    for host in [in_thread(lambda: [job(number) for number in range(5)]) for _ in range(3)]:
        host.result(PATIENCE_S)

    assert [0, 1, 2, 3, 4] == runs
    with pool.connect(autocommit=True) as connection:  # so a plain read would have found nothing
        assert [("/first/lock",)] == connection.execute(
            "SELECT DISTINCT lock_path FROM zkcoord_records"
        ).fetchall()


def test_a_record_that_the_standby_lacks_is_not_reported_as_removed(servers, path):
    records = SqlRecords()
    with servers[1].connect(autocommit=True) as connection:
        assert records.put(connection, path, f"{path}/a", expected_version=0, version=1, data=b"{}")

        assert not records.remove(connection, path, f"{path}/a", expected_version=2)


def test_a_repeated_write_finds_its_first_attempt_after_the_lock_has_passed_on(servers, path):
    pool = servers[1]
    lock = SqlLock(path, client=URL.format("postgres", pool.port))
    values = {f"{path}/a": b"{}"}
    with pool.connect(autocommit=True) as connection:
        with lock as grant:
            writer = WritingHold(owner="", token=grant.token, version=1)
            assert SqlRecords().write(connection, path, writer, values, old=())

        with lock:
            assert SqlRecords().write(connection, path, writer, values, old=())


def test_the_owner_of_a_lock_is_read_from_the_primary(servers, path):
    pool = servers[1]
    with pool.connect(autocommit=True) as connection, SqlLock(path, client=URL.format("postgres", pool.port)):
        owner, _ = SqlRecords().current_writer(connection, path)

    assert owner


def test_a_repeated_break_finds_its_first_attempt_after_the_lease(servers, path):
    pool = servers[1]
    with SqlLock(path, client=URL.format("postgres", pool.port)) as grant:
        token = grant.token
    with pool.connect(autocommit=True) as connection:
        connection.execute("UPDATE zkcoord_locks SET owner = 'broken', until = 1 WHERE name = %s", [path])

        assert SqlRecords().break_hold(connection, path, token, "broken")


def test_listing_needs_only_select(servers, zkcoord):
    primary = servers[0]
    with primary.connect(autocommit=True) as connection:
        connection.execute("CREATE USER viewer; GRANT SELECT ON ALL TABLES IN SCHEMA public TO viewer")

    for words in (["jobs"], ["jobs", "/first"]):
        code, out, _ = zkcoord("--hosts", URL.format("viewer", primary.port), *words)
        assert (0, True) == (code, "done" in out)
