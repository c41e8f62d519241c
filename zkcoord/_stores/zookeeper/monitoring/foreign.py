"""
Reads what other programs hold without a queue in its directory, for operators.

- kazoo's ``Semaphore`` has a child for each lease, and its waiters in the lock ``PATH-__lock__``.
- Curator's semaphores have their leases in ``PATH/leases``, and their waiters in the lock ``PATH/locks``.
- A *key* is an ephemeral znode, which its session holds. Patroni and Kafka choose a leader so.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from kazoo.client import KazooClient

from zkcoord._core.names import ParsedName
from zkcoord._lock.members import LockView, Member, member_from_znode, parse_member
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.zookeeper.monitoring.reading import locks_in, read_queue
from zkcoord._stores.zookeeper.monitoring.requests import (
    list_children,
    read_each,
    read_members,
    reply_if_readable,
    walk_batches,
)

#: The waiters for a kazoo `Semaphore` queue for a lock at the semaphore's path plus this suffix.
KAZOO_SEMAPHORE_LOCK_SUFFIX = "-__lock__"

_LEASE_NAME = re.compile(r"[0-9a-f]{32}")

#: In a tree, most ephemeral znodes only say that a process is there. Those with these endings count as keys.
_KEY_NAME = re.compile(r"(leader|master|primary|controller|active|owner|lock|mutex)\Z", re.IGNORECASE)

_LEASE = ParsedName("", "permit", 0, "kazoo")
_KEY = ParsedName("", "key", 0, "ephemeral")


def read_any_lock(client: KazooClient, path: str, deadline: Deadline) -> tuple[Member, ...]:
    """As `read_queue`, but also for the semaphores of kazoo and Curator, and for any ephemeral znode."""
    if members := read_queue(client, path, timeout=deadline):
        return members
    children = reply_if_readable(client.get_children_async(path), deadline) or []
    if "leases" in children:
        return _curator_semaphore(client, path, deadline)
    found = (
        _kazoo_semaphores(client, {path: children}, deadline) if children else _keys(client, [path], deadline)
    )
    return next((view.members for view in found), ())


def iter_all_locks(
    client: KazooClient,
    root: str,
    deadline: Deadline,
    unreadable: list[str],
    *,
    with_waiters: bool,
    idle_limits: Callable[[list[str]], Mapping[str, int]] = lambda _: {},
) -> Iterator[LockView]:
    """
    Yield every lock under a path, in order of path, while the tree is still being read.

    A lock is any directory that contains a member of a known lock library. If several dialects use it, there is a view
    for each. kazoo's semaphores, keys, and semaphores without members count, too.

    Args:
        unreadable: gets the paths that these credentials may not list.
        with_waiters: also read the waiters. Without this, long queues cost no extra time.
        idle_limits: returns the limits that are stored in some znodes without children.

    Raises:
        ConnectionLostError: no answer in time, or the session ended.
    """

    def may_be_listed(path: str, children: list[str]) -> bool:
        return not children or any(map(_LEASE_NAME.fullmatch, children))

    for batch in walk_batches(client, root, deadline, unreadable, also=may_be_listed):
        leaves = [path for path in batch if not batch[path]]
        keys = [path for path in leaves if path == root != "/" or _KEY_NAME.search(path)]
        found = [
            *locks_in(client, batch, deadline, with_waiters=with_waiters),
            *_kazoo_semaphores(client, batch, deadline),
            *_keys(client, keys, deadline),
            *(LockView(path, "semaphore", (), 0, limit) for path, limit in idle_limits(leaves).items()),
        ]
        yield from sorted(found, key=lambda view: view.path.split("/"))


def _keys(client: KazooClient, paths: list[str], deadline: Deadline) -> Iterator[LockView]:
    places = {(path.rpartition("/")[0] or "/", path.rpartition("/")[2]): path for path in paths}
    for place, (data, stat) in read_members(client, places, deadline).items():
        if stat.ephemeralOwner and parse_member(place[1]) is None:  # a member of a queue may only be waiting
            holder = member_from_znode(places[place], place[1], _KEY, True, data, stat)
            yield LockView(holder.path, _KEY.dialect, (holder,), 0)


def _kazoo_semaphores(
    client: KazooClient, batch: dict[str, list[str]], deadline: Deadline
) -> Iterator[LockView]:
    leases = {path: names for path in batch if (names := [*filter(_LEASE_NAME.fullmatch, batch[path])])}
    for lock, answer in read_each(
        client, list_children, [path + KAZOO_SEMAPHORE_LOCK_SUFFIX for path in leases]
    ):
        path = lock.removesuffix(KAZOO_SEMAPHORE_LOCK_SUFFIX)
        queued = reply_if_readable(answer, deadline, lock)
        if queued is None:  # `zkcoord gc` may have deleted it: then the limit in the data is the only sign
            node = reply_if_readable(client.get_async(path), deadline)
            if node is None or not (node[0] or b"").isdigit():
                continue
        found = read_members(client, [(path, name) for name in leases[path]], deadline)
        holders = [member_from_znode(*place, _LEASE, True, *node) for place, node in found.items()]
        holders.sort(key=lambda one: one.token)
        waiters = [_waiting(one) for one in read_queue(client, lock, timeout=deadline)] if queued else []
        if holders or waiters:
            yield LockView(path, _LEASE.dialect, (*holders, *waiters), len(waiters))


def _curator_semaphore(client: KazooClient, path: str, deadline: Deadline) -> tuple[Member, ...]:
    leases = [one for one in read_queue(client, f"{path}/leases", timeout=deadline) if one.kind == "permit"]
    waiters = read_queue(client, f"{path}/locks", timeout=deadline) if leases else ()
    # The next in line creates its lease first, and keeps the lock until there is room for that.
    if waiters and leases[-1].session == waiters[0].session and leases[-1].token > waiters[0].token:
        leases.pop()
    return (*leases, *map(_waiting, waiters))


def _waiting(one: Member) -> Member:
    """Return a member of a semaphore's inner lock as a waiter. kazoo writes the ``repr`` of its identifier there."""
    label = re.sub(r"\Ab'(.*)'\Z", r"\1", one.label or "")
    return replace(one, kind="permit", holds=False, label=label or None)
