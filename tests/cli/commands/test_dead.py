"""`zkcoord dead`, and the rules that it shares with `WorkQueue.revive` and `discard`."""

import asyncio
import io
import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from kazoo.security import make_acl

from tests.support.faults.proxy import Op
from tests.support.samples.members import tree
from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S
from zkcoord.cli.common import exit_codes
from zkcoord.recipes import AsyncWorkQueue, WorkQueue

pytestmark = pytest.mark.servers("embedded", "real")

each_change = pytest.mark.parametrize("verb", ["revive", "discard"])

FIRST = "0" * 24


@pytest.fixture
def queue(coordinator, path):
    with WorkQueue(path, client=coordinator, max_attempts=1) as queue:
        queue.size()
        yield queue


@pytest.fixture
def bury(queue, zk):
    """``bury(count, data)`` adds dead letters, and returns their ids, which count from `first`."""

    def add(count, data=b"work", first=0):
        ids = [f"{first + number:024x}" for number in range(count)]
        for answer in [
            zk.create_async(f"{queue.path}/dead/0100-0-20-{one}-", data, sequence=True) for one in ids
        ]:
            answer.get(timeout=60)
        return ids

    return add


@pytest.fixture(params=["command", "threads", "asyncio"])
def change(request, zkcoord, make_coordinator, proxy, path):
    """``change(verb, ids)`` works through the proxy, and returns whether it reported success for all."""

    async def in_a_task(verb, ids):
        async with AsyncWorkQueue(path, client=make_coordinator(proxy.hosts)) as queue:
            return all([await getattr(queue, verb)(one) for one in ids])

    def call(verb, ids):
        if request.param == "command":
            return exit_codes.OK == zkcoord("dead", path, f"--{verb}", *ids, "--yes", at=proxy.hosts)[0]
        if request.param == "asyncio":
            return asyncio.run(in_a_task(verb, ids))
        with WorkQueue(path, client=make_coordinator(proxy.hosts)) as queue:
            return all([*map(getattr(queue, verb), ids)])

    return call


def counts(queue):
    return queue.size(), len(queue.dead(limit=1000))


def test_failed_item_is_listed_and_revived_for_a_first_attempt(zkcoord, queue, path):
    item_id = queue.put(b"mail", priority=7)
    queue.claim().nack()

    listed = json.loads(zkcoord("dead", path, "--json")[1])
    revived = json.loads(zkcoord("dead", path, item_id, "--revive", "--yes", "--json")[1])

    assert [{"id": item_id, "priority": 7, "attempts": 1, "data_bytes": 4, "data": "mail"}] == listed
    assert [{"outcome": "revived", "id": item_id}] == revived
    with queue.claim(timeout=30) as item:
        assert (item_id, b"mail", 7, 1) == (item.id, item.data, item.priority, item.attempt)
    assert (0, "", f"no dead letters in {path}\n") == zkcoord("dead", path, "--revive", "--all")


@pytest.mark.parametrize("output", ["plain", "table"])
def test_data_stays_text(zkcoord, bury, path, output):
    bury(1, b"\x1b[2J\n\t\xff\x00" + "\u202eé".encode() + b"x" * 5000)

    line = zkcoord("dead", path, "-o", output)[1].splitlines()[-1]

    assert r"\x1b[2J\n\t\xff\x00\u202eéxx" in line
    assert line.endswith("x…")


@pytest.mark.parametrize(
    ("words", "shown", "left"), [("", 100, 3), ("--limit 2", 2, 101), ("--all", 103, 0), (FIRST, 1, 0)]
)
def test_listing_says_how_many_are_left(zkcoord, bury, path, words, shown, left):
    ids = bury(103)

    _, out, err = zkcoord("dead", path, *words.split(), "--json")

    assert ids[:shown] == [one["id"] for one in json.loads(out)]
    assert (f"{left} more not shown" if left else "") == err.partition(":")[0]


@each_change
class TestEachFront:
    def test_many_need_no_more_listings_than_one(self, change, bury, queue, proxy, verb):
        assert change(verb, bury(21)[1:])

        assert 1 <= proxy.requests[Op.GET_CHILDREN] <= 2
        assert (20 * (verb == "revive"), 1) == counts(queue)

    def test_both_copies_of_an_item_can_go(self, change, bury, queue, verb):
        assert change(verb, bury(1) + bury(1))
        assert (2 * (verb == "revive"), 0) == counts(queue)

    @pytest.mark.parametrize("fault", ["drop_reply", "cut_before"])
    def test_lost_connection_neither_loses_nor_doubles(self, change, bury, queue, proxy, zk, verb, fault):
        queue.revive(*bury(1))  # a copy in the queue is no sign of success
        ids = bury(3)
        first = f"{queue.path}/dead/{min(zk.get_children(f'{queue.path}/dead'))}"
        rule = getattr(proxy, fault)(Op.MULTI, path=first)

        assert change(verb, ids)
        assert (1, 1 + 3 * (verb == "revive"), 0) == (rule.struck, *counts(queue))

    def test_one_that_another_client_takes_is_no_success(self, change, bury, queue, proxy, zk, verb):
        ids = bury(3)
        first = f"{queue.path}/dead/{min(zk.get_children(f'{queue.path}/dead'))}"
        hold = proxy.hold(Op.MULTI, path=first)

        def be_faster():
            with hold:
                return hold.wait() and queue.revive(FIRST)

        with ThreadPoolExecutor(1) as threads:
            other = threads.submit(be_faster)
            assert (False, True) == (change(verb, ids), other.result())
        assert (3 if verb == "revive" else 1, 0) == counts(queue)


def test_earlier_listing_gives_no_wrong_answer(zkcoord, bury, queue, path):
    first, gone, back = bury(3)
    queue.discard(first)
    zkcoord("dead", path, "--discard", "--all", "--yes")
    bury(1, first=2)

    assert (True, False, True) == (queue.revive(back), queue.revive(gone), queue.revive(*bury(1, first=9)))


def test_large_items_are_revived_in_order(zkcoord, bury, queue, path):
    ids = bury(3, bytes(600_000))

    assert exit_codes.OK == zkcoord("dead", path, "--revive", "--all", "--yes")[0]
    assert [(one, 600_000) for one in ids] == [
        (item.id, len(item.data)) for item in (queue.claim() for _ in ids)
    ]


@pytest.mark.system
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["Ctrl-C", "kill"])
def test_interrupted_change_loses_nothing(zkcoord, bury, queue, proxy, zk, path, number):
    bury(120)
    hold = proxy.hold(Op.MULTI, path=f"{path}/dead/{sorted(zk.get_children(f'{path}/dead'))[60]}")
    process = cli.start(proxy.hosts, "dead", path, "--revive", "--all", "--yes")
    assert hold.wait(PATIENCE_S)
    process.send_signal(number)
    code, _, err = cli.finish(process)
    hold.cut()

    assert (128 + number, 50, 70) == (code, *counts(queue))
    assert number == signal.SIGKILL or "at least 50 of 120 were revived" in err
    zkcoord("dead", path, "--revive", "--all", "--yes")
    assert (120, 0) == counts(queue)


@each_change
@pytest.mark.parametrize(("answer", "code", "left"), [("y", 0, 1), ("n", 1, 3), ("", 1, 3)])
def test_only_what_the_user_agreed_to_is_changed(zkcoord, bury, queue, monkeypatch, verb, answer, code, left):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

        def readline(self):
            bury(1, first=9)  # while the user thinks
            return f"{answer}\n"

    bury(2)
    monkeypatch.setattr("sys.stdin", Terminal())

    ended, _, err = zkcoord("dead", queue.path, f"--{verb}", "--all")

    assert (code, left) == (ended, len(queue.dead()))
    assert f"{verb.title()} 2 dead letters of {queue.path}?" in err


@pytest.mark.parametrize(
    ("words", "code"),
    [("", 0), (FIRST, 0), ("--all --yes", 0), ("--discard --yes", 64), ("--discard --all", 64)],
)
@each_change
def test_no_variable_makes_a_change(zkcoord, bury, queue, monkeypatch, verb, words, code):
    bury(1)
    for name in (verb.upper(), "ALL", "IS_ALL", "YES"):
        monkeypatch.setenv(f"ZKCOORD_DEAD_{name}", "1")
    monkeypatch.setenv("ZKCOORD_DEAD_IDS", FIRST)

    assert (code, 0, 1) == (zkcoord("dead", queue.path, *words.split())[0], *counts(queue))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("{}-typo", "there is no work queue at"),
        ("{}-typo --revive --all --yes", "there is no work queue at"),
        ("{}/claims --discard --all --yes", "there is no work queue at"),
        ("/", "name a work queue"),
        (f"{{}} --discard --yes {FIRST} 42ddedaa97a54d649ca19369", "id '42ddedaa97a54d649ca19369'"),
        ("{} --revive --yes 0000", "no dead letter with the id"),
        ("{} --revive --yes", "or --all"),
        (f"{{}} --discard --yes --all {FIRST}", "either ids or --all"),
        ("{} --revive --discard --all --yes", "exclude each other"),
        ("{} --discard --all --yes --limit 1", "use --limit without"),
        ("{} --discard --all", "add --yes"),
    ],
)
def test_mistake_is_explained_and_changes_nothing(zkcoord, bury, zk, root, path, line, message):
    bury(2)
    before = tree(zk, root)

    code, out, err = zkcoord("dead", *line.format(path).split())

    assert (exit_codes.USAGE, "", before) == (code, out, tree(zk, root))
    assert message in err


@pytest.mark.parametrize("command", ["dead", "queues"])
def test_other_stores_are_refused(zkcoord, tmp_path, command):
    code, _, err = zkcoord(command, "/mail", at=f"sqlite:///{tmp_path}/locks.db")

    assert (exit_codes.USAGE, []) == (code, list(tmp_path.iterdir()))
    assert f"{command} needs ZooKeeper" in err


def test_queue_of_the_first_format_is_converted_only_by_a_change(zkcoord, coordinator, zk, path):
    zk.create(f"{path}/dead/q-0100-0-20-{FIRST}-0000000000", b"old", makepath=True)
    zk.set(path, b'{"v":1,"recipe":"work-queue"}')
    before = tree(zk, path)

    assert f"{FIRST}\t100\t20\t3\told" in zkcoord("dead", path)[1]
    assert before == tree(zk, path)
    assert exit_codes.OK == zkcoord("dead", path, "--revive", "--all", "--yes")[0]
    assert (1, 0) == counts(WorkQueue(path, client=coordinator))


def test_queue_of_a_later_format_is_not_called_empty(zkcoord, zk, path):
    zk.create(path, b'{"v":3,"recipe":"work-queue"}', makepath=True)

    assert exit_codes.USAGE == zkcoord("dead", path)[0]


def test_unreadable_letter_is_listed_and_discarded(zkcoord, change, bury, queue, zk, path):
    ids = bury(2)
    secret = f"{path}/dead/{min(zk.get_children(f'{path}/dead'))}"
    zk.set_acls(secret, [make_acl("world", "anyone", admin=True)])

    _, out, err = zkcoord("dead", path, "--json")

    assert change("discard", ids)
    assert (0, 0) == counts(queue)
    assert [(ids[0], None), (ids[1], "work")] == [(one["id"], one["data"]) for one in json.loads(out)]
    assert secret in err
