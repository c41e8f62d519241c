"""What `zkcoord exporter` remembers between scrapes, whom it reads next, and how locks are told of together."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from zkcoord._core.names import MAX_SEQUENCE
from zkcoord._lock.members import ordered_members
from zkcoord._stores.zookeeper.monitoring.table import LockRow, LockTable
from zkcoord.cli.exporter.metrics import grouped, shortened

NOW = datetime(2026, 11, 30, 12, tzinfo=UTC)


def after(seconds: float) -> datetime:
    return NOW + timedelta(seconds=seconds)


class Stat:
    czxid, ephemeralOwner = 5, 1

    def __init__(self, since: datetime = NOW) -> None:
        self.ctime = int(since.timestamp() * 1000)


def name(sequence: int, marker: str = "lock-") -> str:
    return f"_c_x-{marker}{sequence:010}"


def put(table: LockTable, path: str, *names: str, limit: int | None = None, now: datetime = NOW) -> None:
    table.put(path, ordered_members(names), limit, now)


def read(table: LockTable, now: datetime = NOW, **since: datetime) -> list[tuple[str, str]]:
    """Read all that is to be read; members that `since` names by their last digit were made then."""
    wanted = table.members_to_read()
    found = {place: (b"", Stat(since.get(f"n{place[1][-1]}", now))) for place in wanted}
    table.add_members(wanted, found, now)
    return wanted


def one_row(table: LockTable) -> LockRow:
    (row,) = table.rows()
    return replace(row, members=())


def test_holders_come_first_then_first_waiters_and_nobody_twice() -> None:
    table = LockTable()
    put(table, "/a", name(1), name(2), name(3))
    put(table, "/b", name(4), name(5))

    expected = [("/a", name(1)), ("/b", name(4)), ("/a", name(2)), ("/b", name(5)), ("/a", name(3))]
    assert expected == read(table)
    assert [] == table.members_to_read()

    put(table, "/b", name(5), name(6))
    assert [("/b", name(6))] == table.members_to_read()


def test_row_tells_the_oldest_of_each() -> None:
    table = LockTable()
    put(table, "/a", name(1), name(2), name(3))
    assert LockRow("/a", "curator", 1, 2, None, None, MAX_SEQUENCE - 3) == one_row(table)

    read(table, n1=after(-9), n2=after(-3), n3=after(-5))

    assert LockRow("/a", "curator", 1, 2, after(-9), after(-5), MAX_SEQUENCE - 3) == one_row(table)


def test_candidates_of_an_election_do_not_wait() -> None:
    """A healthy election would set off the alerts on long waits."""
    table = LockTable()
    put(table, "/latch", name(1, "latch-"), name(2, "latch-"))
    put(table, "/ours", name(3), name(4))
    data = json.dumps({"v": 1, "owner": "election-01234567-89ab-4cde-8f01-23456789abcd"}).encode()
    table.add_members(
        wanted := table.members_to_read(),
        {one: (data if one[0] == "/ours" else b"", Stat()) for one in wanted},
        NOW,
    )

    assert [(1, 1, None)] * 2 == [(row.holders, row.waiters, row.waiting_since) for row in table.rows()]


def test_who_was_seen_waiting_holds_since_it_was_seen_holding() -> None:
    table = LockTable()
    put(table, "/a", name(1), name(2))
    read(table)

    put(table, "/a", name(2), now=after(60))
    put(table, "/a", name(2), name(3), now=after(90))

    assert (after(60), 1) == (one_row(table).held_since, one_row(table).holders)


def test_recorded_grant_counts_more() -> None:
    table = LockTable()
    put(table, "/a", name(1))
    data = json.dumps({"v": 1, "held_since": after(-4).isoformat()}).encode()
    table.add_members(table.members_to_read(), {("/a", name(1)): (data, Stat(after(-60)))}, NOW)

    assert after(-4) == one_row(table).held_since


def test_who_is_gone_when_it_is_read_holds_nothing() -> None:
    table = LockTable()
    put(table, "/a", name(1), name(2))
    table.add_members(
        wanted := table.members_to_read(), {(path, one): (b"", Stat()) for path, one in wanted[1:]}, NOW
    )

    assert (1, 0, NOW) == (one_row(table).holders, one_row(table).waiters, one_row(table).held_since)


def test_directory_without_members_is_forgotten() -> None:
    table = LockTable()
    put(table, "/a", name(1))
    read(table)
    table.drop({"/a", "/never-seen"})

    assert (0, [], []) == (len(table), list(table.rows()), table.members_to_read())
    put(table, "/a", name(2))
    assert [("/a", name(2))] == table.members_to_read()


def test_limit_of_a_semaphore_decides_who_holds() -> None:
    table = LockTable()
    names = [name(number, "permit-") for number in range(4)]
    for limit, holders in ((None, 1), (3, 3), (1, 1)):
        put(table, "/a", *names, limit=limit)
        assert (holders, 4 - holders) == (one_row(table).holders, one_row(table).waiters)


def test_two_dialects_on_a_path_are_two_rows() -> None:
    table = LockTable()
    put(table, "/a", name(1), "x__lock__0000000002")

    assert {("curator", 1), ("kazoo", 1)} == {(row.dialect, row.holders) for row in table.rows()}


def test_wrapped_counter_has_nothing_left() -> None:
    table = LockTable()
    put(table, "/a", "_c_x-lock--2147483648")
    assert 0 == one_row(table).sequences_left


def stand(table: LockTable, path: str, **threads: str) -> None:
    """Let threads stand in a queue: the first one holds."""
    places = {name(int(number.removeprefix("n"))): thread for number, thread in threads.items()}
    put(table, path, *places)
    found = {
        (path, one): (
            json.dumps(
                {"v": 1, "host": "h", "boot": "b", "pid": 7, "thread": {"key": f"{thread}/1"}}
            ).encode(),
            Stat(),
        )
        for one, thread in places.items()
    }
    table.add_members(wanted := table.members_to_read(), {place: found[place] for place in wanted}, NOW)


def test_deadlock_is_found_and_goes_with_one_of_its_members() -> None:
    table = LockTable()
    stand(table, "/a", n1="t1", n2="t2")
    stand(table, "/b", n3="t2", n4="t1")
    stand(table, "/c", n5="t3", n6="t4")
    ((one, other),) = table.cycles()
    assert {"/a", "/b"} == {one.waiter.path, other.waiter.path}
    assert table.cycles() is table.cycles()  # while nothing changes

    put(table, "/b", name(4))
    assert [] == table.cycles()


def test_holder_of_a_lock_that_nobody_wants_is_seen_waiting_for_another_one() -> None:
    table = LockTable()
    for path, names in (("/a", [name(1)]), ("/b", [name(2), name(3)])):
        put(table, path, *names)
    mine, theirs = Stat(), Stat()
    theirs.ephemeralOwner = 2  # type: ignore[misc]
    found = {("/a", name(1)): mine, ("/b", name(2)): theirs, ("/b", name(3)): mine}
    table.add_members(
        table.members_to_read(), {place: (b"kazoo", stat) for place, stat in found.items()}, NOW
    )

    ((holder,),) = [row.members for row in table.rows() if row.path == "/a"]
    graph = table.graph()
    assert ["/b"] == [wait.member.path for wait in graph.waits_of(graph.actor(holder))]


def test_locks_are_told_of_together_by_segments() -> None:
    rows = [
        LockRow("/app/jobs/a", "curator", 1, 2, after(-9), after(-3), 100),
        LockRow("/app/jobs/b", "curator", 1, 0, after(-5), None, 7),
        LockRow("/app/jobs/b", "kazoo", 1, 0, None, None, 50),
        LockRow("/app/x", "curator", 0, 0, None, None, 9),
    ]
    sums = grouped(rows, "/app", 1)

    assert {("/app/jobs", "curator"), ("/app/jobs", "kazoo"), ("/app/x", "curator")} == sums.keys()
    jobs = sums["/app/jobs", "curator"]
    assert (2, 2, after(-9), after(-3), 7) == (
        jobs.holders,
        jobs.waiters,
        jobs.held_since,
        jobs.waiting_since,
        jobs.sequences_left,
    )


def test_paths_are_cut_below_the_root() -> None:
    assert "/a/b/c" == shortened("/a/b/c", "/", None)
    assert "/a" == shortened("/a/b/c", "/", 1)
    assert "/a/b" == shortened("/a/b/c", "/a", 1)
    assert "/a/b/c" == shortened("/a/b/c", "/a", 9)
