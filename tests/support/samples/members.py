"""Members of locks that no client stands behind, and the znodes of a server."""

import json
import uuid
from datetime import UTC, datetime, timedelta

from zkcoord._lock.members import Member


def add_member(client, path, marker="-lock-", data=b"", head="_c_"):
    made = client.create(
        f"{path}/{head}{uuid.uuid4()}{marker}", data, ephemeral=True, sequence=True, makepath=True
    )
    return made.rpartition("/")[2]


def identity(**fields):
    return json.dumps({"v": 1, **fields}).encode()


def tree(client, path):
    """Every node below a path with its data, versions and zxids."""
    data, stat = client.get(path)
    found = {path: (data, tuple(stat))}
    for child in client.get_children(path):
        found |= tree(client, f"{path}/{child}")
    return found


def many_locks(client, root, count):
    pending = []
    client.ensure_path(root)
    for number in range(count):
        pending.append(client.create_async(f"{root}/{number:05}"))
        for _ in range(3):
            pending.append(
                client.create_async(
                    f"{root}/{number:05}/x-lock-", b"127.0.0.1", ephemeral=True, sequence=True
                )
            )
    for answer in pending:
        answer.get(timeout=60)


NOW = datetime(2026, 11, 30, 12, 0, 0, tzinfo=UTC)

HOLDER = Member(
    path="/locks/orders",
    name="_c_01234567-89ab-4cde-8f01-23456789abcd-lock-0000000001",
    kind="exclusive",
    sequence=1,
    token=4020,
    holds=True,
    session=-1,
    host="node-1",
    pid=123,
    thread="MainThread",
    task=None,
    owner=None,
    label="nightly",
    since=NOW - timedelta(seconds=75),
    held_since=None,
    raw=b"{}",
)
