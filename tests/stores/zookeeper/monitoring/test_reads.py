"""Many nodes read with one request, on a real server and on ours."""

import struct

import pytest
from kazoo.exceptions import NoAuthError, NoNodeError
from kazoo.protocol.serialization import GetChildren, GetData
from kazoo.security import make_digest_acl

from zkcoord._stores.zookeeper.monitoring.requests import MultiRead, get_data, list_children


@pytest.mark.parametrize("chroot", ["", "/inner"])
def test_many_nodes_are_read_as_one_by_one(make_client, zk, hosts, root, chroot):
    zk.ensure_path(f"{root}{chroot}")
    client = make_client(hosts=f"{hosts}{root}{chroot}")
    client.create("/a/ü", b"\0data", makepath=True)
    client.create("/a/b")
    client.create("/secret", b"s", acl=[make_digest_acl("user", "password", all=True)])
    paths = ["/", "/a", "/a/ü", "/none", "/secret"]

    for many, one in ((list_children, client.get_children), (get_data, client.get)):
        answers = many(client, paths)

        for path, answer in zip(paths[:3], answers, strict=False):
            assert one(path) == answer.get(timeout=20)
        with pytest.raises(NoNodeError):
            answers[3].get(timeout=20)
        with pytest.raises(NoAuthError):
            answers[4].get(timeout=20)
    client.delete("/secret")


def test_long_paths_are_divided_over_requests(zk, root):
    long = [f"{root}/{letter}{'x' * 100_000}" for letter in "abcdef"]
    zk.ensure_path(root)
    zk.create(long[4], b"found")

    answers = get_data(zk, long)

    assert b"found" == answers[4].get(timeout=20)[0]
    with pytest.raises(NoNodeError):
        answers[5].get(timeout=20)


@pytest.mark.parametrize("operation", [GetChildren, GetData])
def test_failed_read_may_have_its_own_type_and_no_body_as_on_clickhouse_keeper(operation):
    header = struct.Struct(">i?i").pack
    answer = [
        header(operation.type, False, NoNodeError.code),
        header(GetChildren.type, False, 0) + struct.pack(">ii1s", 1, 1, b"a"),
        header(operation.type, False, NoAuthError.code),
        header(-1, True, -1),
    ]

    missing, children, secret = MultiRead.deserialize(b"".join(answer), 0)

    assert (NoNodeError, ["a"], NoAuthError) == (type(missing), children, type(secret))
