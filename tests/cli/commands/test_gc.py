"""
``zkcoord gc`` on servers: what it deletes, what it keeps, and that nobody who locks meanwhile sees an error.

``ZKCOORD_GC_ROUNDS`` sets how often each of 50 clients locks; ``python -m tests.tools.full gc`` takes more than CI
does.
"""

import json
import os
import random
import threading
import time

import pytest
from kazoo.exceptions import NoNodeError
from kazoo.security import make_acl, make_digest_acl

from tests.support.checks.section import Section
from tests.support.faults.sessions import Background
from tests.support.samples.members import add_member, tree
from zkcoord import Coordinator, ZkLock, ZkMultiLock, ZkReadWriteLock, ZkSemaphore
from zkcoord._runtime.deadline import Deadline
from zkcoord.cli.commands.gc import GarbageCandidate, delete_candidates
from zkcoord.cli.common import exit_codes
from zkcoord.recipes import WorkQueue

pytestmark = pytest.mark.servers("embedded", "real")

CLIENTS, PARENTS = 50, 30
ROUNDS = int(os.environ.get("ZKCOORD_GC_ROUNDS", "10"))

#: Sessions that the clients have: as many as there are clients only in the full run.
SESSIONS = CLIENTS if "ZKCOORD_GC_ROUNDS" in os.environ else 10


def desert(zk, path, **arguments):
    """Make a parent in which there was a member once."""
    zk.ensure_path(path)
    zk.create(f"{path}/__lock__", ephemeral=True)
    zk.delete(f"{path}/__lock__")


def test_only_deserted_parents_go_and_only_when_told(zkcoord, coordinator, zk, root):
    for name in ("a", "b/c", "data", "held"):
        desert(zk, f"{root}/{name}")
    zk.set(f"{root}/data", b"x")
    zk.ensure_path(f"{root}/barrier")
    add_member(zk, f"{root}/held")
    with ZkSemaphore(f"{root}/permits", permits=2, client=coordinator):
        pass
    before = tree(zk, root)

    code, out, err = zkcoord("gc", root, "--older-than", "0", "--json")

    assert exit_codes.OK == code
    assert before == tree(zk, root)
    assert (
        "kept: 1 that never had a child, 2 with data\nnothing was deleted: add --delete to delete them\n"
        == err
    )
    gone = {f"{root}/a", f"{root}/b/c"}
    assert {(path, "would delete") for path in gone} == {
        (one["path"], one["outcome"]) for one in json.loads(out)
    }

    code, out, err = zkcoord("gc", root, "--older-than", "0", "--delete")
    assert (exit_codes.OK, set(before) - gone) == (code, set(tree(zk, root)))
    assert [["deleted", f"{root}/a"], ["deleted", f"{root}/b/c"]] == [
        line.split("\t")[:2] for line in out.splitlines()[1:]
    ]
    # What has become empty by that is the next run's.
    assert exit_codes.OK == zkcoord("gc", root, "--older-than", "0", "--delete")[0]
    assert zk.exists(f"{root}/b") is None
    zk.delete(f"{root}/data")
    for name in ("barrier", "permits"):
        zk.delete(f"{root}/{name}")


def test_young_parents_and_the_root_stay(zkcoord, zk, root):
    desert(zk, root)
    desert(zk, f"{root}/a")

    code, out, err = zkcoord("gc", root, "--delete")

    assert (exit_codes.OK, "", f"no unused parents of locks under {root}\nkept: 1 too young\n") == (
        code,
        out,
        err,
    )
    said = f"nothing to remove under {root}\nkept: 1 created in the last 1h00m (--older-than)\n"
    assert said == zkcoord("gc", root, "-o", "table")[2]
    assert zk.exists(f"{root}/a")
    zk.delete(f"{root}/a")
    assert exit_codes.OK == zkcoord("gc", root, "--older-than", "0", "--delete")[0]
    assert zk.exists(root)
    assert "there is no such path now" in zkcoord("gc", f"{root}/none")[2]
    assert exit_codes.USAGE == zkcoord("gc", "/")[0]
    assert exit_codes.USAGE == zkcoord("gc")[0]


def test_paths_count_from_the_chroot(zkcoord, zk, hosts, root):
    desert(zk, f"{root}/locks/a")

    code, out, _err = zkcoord("gc", "/locks", "--older-than", "0", "--delete", at=f"{hosts}{root}")

    assert (exit_codes.OK, "/locks/a") == (code, out.splitlines()[1].split("\t")[1])
    assert ({"locks"}, []) == (set(zk.get_children(root)), zk.get_children(f"{root}/locks"))


def test_nothing_is_left_beside_the_root(zkcoord, zk, root):
    zk.ensure_path(f"{root}/locks")

    zkcoord("gc", f"{root}/locks")

    assert ["locks"] == zk.get_children(root)


def test_what_may_not_be_deleted_is_told(zkcoord, zk, root):
    """Nothing may be made beside the root either, to ask for the time: then the youngest that is seen tells it."""
    guard = make_digest_acl("u", "p", all=True)
    readable = [make_acl("world", "anyone", read=True), guard]
    desert(zk, f"{root}/app/locks/a")
    desert(zk, f"{root}/app/locks/b")
    for path in (f"{root}/app/locks", f"{root}/app"):
        zk.set_acls(path, readable)

    code, out, err = zkcoord("gc", f"{root}/app/locks", "--older-than", "0", "--delete")

    zk.add_auth("digest", "u:p")
    assert exit_codes.FAILED == code
    assert ["not allowed", "not allowed"] == [line.split("\t")[0] for line in out.splitlines()[1:]]
    assert "ages are relative to the newest znode" in err
    zk.delete(f"{root}/app", recursive=True)


def test_parent_that_is_used_again_is_kept(zk, root):
    parents = []
    for name in ("a", "b", "c", "d"):
        desert(zk, f"{root}/{name}")
        stat = zk.exists(f"{root}/{name}")
        parents.append(GarbageCandidate(f"{root}/{name}", stat.version, stat.pzxid, stat.ctime))
    add_member(zk, f"{root}/a")
    zk.set(f"{root}/b", b"x")
    zk.delete(f"{root}/c")

    outcomes = [outcome for _, outcome in delete_candidates(zk, parents, Deadline(30.0))]

    assert ["in use again", "changed", "gone already", "deleted"] == outcomes
    zk.delete(f"{root}/b")


@pytest.mark.servers("embedded")
def test_session_that_dies_gives_one_line(zkcoord, zk, root, embedded_server):
    desert(zk, f"{root}/a")

    with embedded_server.faults.expire(operation="delete", path=f"{root}/a"):
        code, _out, err = zkcoord("gc", root, "--older-than", "0", "--delete")

    assert exit_codes.UNAVAILABLE == code
    assert "while deleting" in err


@pytest.mark.slow
@pytest.mark.timeout(120 + 2 * ROUNDS)
def test_clients_that_lock_meanwhile_see_no_error(zkcoord, hosts, zk, root):
    zk.ensure_path(root)
    coordinators = [Coordinator(hosts) for _ in range(SESSIONS)]
    sections = {f"{root}/{number}": Section() for number in range(PARENTS)}
    taken = threading.Barrier(CLIENTS + 1)

    def client(number):
        draw = random.Random(number)
        coordinator = coordinators[number % SESSIONS]
        taken.wait(60)
        for _ in range(ROUNDS):
            first, second = draw.sample(sorted(sections), 2)
            kind = draw.randrange(3)
            if kind == 0:
                lock = ZkLock(first, client=coordinator)
            elif kind == 1:
                # A lock of another kind on the same path would be a conflict.
                lock = ZkReadWriteLock(f"{first}-rw", client=coordinator).read
            else:
                lock = ZkMultiLock([first, second], client=coordinator)
            with lock:
                paths = {0: (first,), 1: (), 2: (first, second)}[kind]
                for path in paths:
                    sections[path].visit()

    deleted = 0
    tasks = [Background(lambda number=number: client(number)) for number in range(CLIENTS)]
    try:
        taken.wait(60)
        began = time.monotonic()
        while not all(task.is_done for task in tasks):
            code, out, err = zkcoord("gc", root, "--older-than", "0", "--delete")
            assert exit_codes.OK == code, err
            deleted += out.count("deleted\t")
        took_s = time.monotonic() - began
        for task in tasks:
            task.result()
    finally:
        for coordinator in coordinators:
            coordinator.close()
    print(
        f"\n{CLIENTS} clients on {SESSIONS} sessions, {CLIENTS * ROUNDS:,} holds in {took_s:.1f} s, {deleted:,} deleted"
    )
    for section in sections.values():
        section.check()
    assert deleted > 0


def test_kazoo_makes_a_parent_once_for_each_lock_object(zkcoord, zk, root):
    """Which is why the pages warn: should kazoo mend it, they can say so."""
    lock = zk.Lock(f"{root}/a")
    with lock:
        pass

    assert exit_codes.OK == zkcoord("gc", root, "--older-than", "0", "--delete")[0]

    with pytest.raises(NoNodeError):
        lock.acquire()
    with zk.Lock(f"{root}/a"):
        pass


@pytest.mark.slow
def test_use_that_only_an_item_of_a_work_queue_dates_is_recent(zkcoord, coordinator, zk, root):
    desert(zk, f"{root}/unused")
    desert(zk, f"{root}/used")
    queue = WorkQueue(f"{root}/queue", client=coordinator)
    queue.put(b"x")
    time.sleep(2.1)  # the server's clock has to advance
    queue.put(b"x")
    desert(zk, f"{root}/used")

    zkcoord("gc", root, "--older-than", "2s", "--delete")
    assert {"queue", "used"} == set(zk.get_children(root))
    zkcoord("gc", root, "--older-than", "0", "--delete")
    assert ["queue"] == zk.get_children(root)


@pytest.mark.parametrize("inside", ["items", "items/0100"])
@pytest.mark.parametrize("is_queue", [True, False])
def test_root_inside_a_work_queue_loses_no_empty_item(zkcoord, coordinator, zk, path, inside, is_queue):
    if is_queue:
        WorkQueue(path, client=coordinator).size()
    desert(zk, item := f"{path}/items/0100/item")

    code, _, _ = zkcoord("gc", f"{path}/{inside}", "--older-than", "0", "--delete")

    assert (exit_codes.OK, is_queue) == (code, bool(zk.exists(item)))
