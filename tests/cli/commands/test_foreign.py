"""What other programs hold without a queue is not shown as free."""

import json
import uuid

import pytest

from tests.support.waiting import PATIENCE_S, in_thread, wait_until

pytestmark = pytest.mark.servers("embedded", "real")


@pytest.fixture
def listed(zkcoord):
    def call(command, path, *keys):
        code, out, _ = zkcoord(command, path, "--json")
        assert 0 == code
        rows = json.loads(out)
        return [tuple(row[key] for key in keys) for row in rows]

    return call


def test_semaphore_of_kazoo(zkcoord, listed, zk, root, path):
    first, second, third = (zk.Semaphore(path, f"web-{number}", max_leases=2) for number in (1, 2, 3))
    with first, second:
        waiting = in_thread(third.acquire)
        wait_until(lambda: zk.get_children(third.lock_path))
        assert [("web-1", True), ("web-2", True), ("web-3", False)] == listed(
            "holders", path, "label", "holds"
        )
        assert (path, "kazoo", 1) == listed("locks", root, "path", "dialect", "waiters")[0]
        assert "web-1 +1" in zkcoord("locks", path)[1]
        assert "web-1" in zkcoord("why", path, "--root", root)[1]
    assert waiting.result(PATIENCE_S)
    third.release()
    assert [] == listed("holders", path) == listed("locks", root)


@pytest.mark.parametrize(("data", "holders"), [(b"1", [("salt",)]), (b"", []), (None, [])])
def test_persistent_lease_counts_if_its_directory_is_a_semaphore(listed, zk, path, data, holders):
    zk.create(path, data, makepath=True)
    zk.create(f"{path}/{uuid.uuid4().hex}", b"salt")
    assert holders == listed("holders", path, "label")
    assert len(holders) == len(listed("locks", path))


def test_semaphore_of_curator(listed, zk, path):
    def add(kind, number):
        name = f"{path}/{kind}s/_c_{uuid.uuid4()}-{kind}-"
        zk.create(name, b"10.0.0.%d" % number, ephemeral=True, sequence=True, makepath=True)

    add("lease", 1)
    assert [("10.0.0.1", True)] == listed("holders", path, "host", "holds")
    assert [(f"{path}/leases",)] == listed("locks", path, "path")
    for kind in ("lock", "lease"):
        add(kind, 2)
        assert [("10.0.0.1", True), ("10.0.0.2", False)] == listed("holders", path, "host", "holds")


@pytest.mark.parametrize("data", [b"pg-1", None, b"\xff\x1b[2J"])
def test_ephemeral_key(zkcoord, listed, zk, root, data):
    key, other, session = f"{root}/db/leader", f"{root}/db/members/pg-1", hex(zk.client_id[0])
    for path in (key, other):
        zk.create(path, data, ephemeral=True, makepath=True)
        assert [("key", True, session)] == listed("holders", path, "kind", "holds", "session")
    zk.create(f"{root}/db/master", data)
    assert [] == listed("holders", f"{root}/db/master")
    assert [(key, "ephemeral")] == listed("locks", root, "path", "dialect")
    assert [(other,)] == listed("locks", other, "path")
    for command in ("holders", "locks"):
        out = zkcoord(command, key)[1]
        assert (True, False) == (session in out, "\x1b" in out)
    code, _, err = zkcoord("break", key, "--yes", "--token", str(zk.exists(key).czxid))
    assert (1, True) == (code, "is held" in err)
    assert zk.exists(key)
