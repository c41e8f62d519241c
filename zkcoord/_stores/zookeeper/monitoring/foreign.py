"""
Reads locks for operators, including those of other programs that have no queue in their own directory.

An ordinary lock is a directory with a *member*, a child znode, for each holder or waiter. A *dialect* is a library's
format for these, and a *view* (`LockView`) has the members of one dialect at one path. This module presents three other
layouts in the same form. In them, a *lease* is the znode of one holder of a semaphore.

- kazoo's ``Semaphore`` has its limit as data, a child for each lease, and its waiters in the lock ``PATH-__lock__``.
- Curator's semaphores have their leases in ``PATH/leases``, and their waiters in the lock ``PATH/locks``.
- A *key* is a single ephemeral znode, which its session holds. Patroni and Kafka choose a leader that way.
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

#: The name of a lease of kazoo's semaphore: a UUID in hexadecimal.
_LEASE_NAME = re.compile(r"[0-9a-f]{32}")

#: In a tree, most ephemeral znodes only say that a process is there. Those with these endings count as keys.
_KEY_NAME = re.compile(r"(leader|master|primary|controller|active|owner|lock|mutex)\Z", re.IGNORECASE)

#: Stand-ins for the parsed name of a member, for a kazoo lease and for a key. Their real names say nothing. The fields
#: are the name's marker (such as ``lock-``), the kind of member, the sequence number and the dialect.
_LEASE_PARSED_NAME = ParsedName("", "permit", 0, "kazoo")
_KEY_PARSED_NAME = ParsedName("", "key", 0, "ephemeral")


def read_any_lock(client: KazooClient, path: str, deadline: Deadline) -> tuple[Member, ...]:
    """
    Return the holders and waiters at `path`; empty if there are none.

    The path may be an ordinary lock, a semaphore of kazoo or Curator, or any ephemeral znode, which counts as a key.
    """
    # `read_queue` returns the members of an ordinary lock, oldest first.
    if members := read_queue(client, path, timeout=deadline):
        return members
    # `reply_if_readable` waits for the reply. It returns None if the znode is missing, or may not be read.
    children = reply_if_readable(client.get_children_async(path), deadline) or []
    if "leases" in children:
        return _curator_semaphore(client, path, deadline)
    views = (
        _kazoo_semaphores(client, {path: children}, deadline)
        if children
        else _read_keys(client, [path], deadline)
    )
    return next((view.members for view in views), ())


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

    These are the directories with a member of a known lock library, kazoo's semaphores that have a lease, keys, and the
    unused semaphores that `idle_limits` finds.

    Args:
        unreadable: gets the paths that these credentials may not list.
        with_waiters: also read the waiters of ordinary locks. Without this, their queues cost no extra time. The
            waiters of kazoo's semaphores are read in any case.
        idle_limits: gets the paths of znodes without children, and returns the limits of those that are zkcoord's
            semaphores, by path.

    Raises:
        ConnectionLostError: no answer in time, or the session ended.
    """

    def may_be_listed(path: str, children: list[str]) -> bool:
        """Return whether a znode without members may be a key, an unused semaphore, or a semaphore of kazoo."""
        return not children or any(map(_LEASE_NAME.fullmatch, children))

    # A batch has the names of the children by path, for directories with members and for those that `also` accepts.
    for batch in walk_batches(client, root, deadline, unreadable, also=may_be_listed):
        leaves = [path for path in batch if not batch[path]]
        # A root that the user has named counts whatever its name is, unless it is "/".
        keys = [path for path in leaves if path == root != "/" or _KEY_NAME.search(path)]
        views = [
            *locks_in(client, batch, deadline, with_waiters=with_waiters),
            *_kazoo_semaphores(client, batch, deadline),
            *_read_keys(client, keys, deadline),
            # A `LockView` has the path, the dialect, the members, the number of waiters, and a semaphore's limit.
            *(LockView(path, "semaphore", (), 0, limit) for path, limit in idle_limits(leaves).items()),
        ]
        yield from sorted(views, key=lambda view: view.path.split("/"))


def _read_keys(client: KazooClient, paths: list[str], deadline: Deadline) -> Iterator[LockView]:
    """Yield a lock with one holder for each of the paths that is an ephemeral znode, and not a member of a queue."""
    # `read_members` takes pairs of a directory and a name. It returns the data and stat of those that exist.
    paths_by_member_key = {(path.rpartition("/")[0] or "/", path.rpartition("/")[2]): path for path in paths}
    for member_key, (data, stat) in read_members(client, paths_by_member_key, deadline).items():
        _, name = member_key
        if stat.ephemeralOwner and parse_member(name) is None:  # a member of a queue may only be waiting
            # True means that the member holds the lock.
            holder = member_from_znode(
                paths_by_member_key[member_key], name, _KEY_PARSED_NAME, True, data, stat
            )
            yield LockView(holder.path, _KEY_PARSED_NAME.dialect, (holder,), 0)


def _kazoo_semaphores(
    client: KazooClient, batch: dict[str, list[str]], deadline: Deadline
) -> Iterator[LockView]:
    """
    Yield the kazoo semaphores among the znodes in `batch`, which has their children by path.

    Only a znode with a child that is named like a lease is examined, so a semaphore with only waiters is not found. A
    UUID as a name proves little, so the znode must also have its lock for waiters. As ``zkcoord gc`` may have deleted
    that, a number in its data, the limit, will do instead. A semaphore is left out if all its members have gone by the
    time that they are read.
    """
    leases = {path: names for path in batch if (names := [*filter(_LEASE_NAME.fullmatch, batch[path])])}
    # `read_each` sends the requests in batches, and yields each path with its future reply.
    for lock_path, reply in read_each(
        client, list_children, [path + KAZOO_SEMAPHORE_LOCK_SUFFIX for path in leases]
    ):
        path = lock_path.removesuffix(KAZOO_SEMAPHORE_LOCK_SUFFIX)
        waiter_names = reply_if_readable(reply, deadline, lock_path)
        if waiter_names is None:
            node = reply_if_readable(client.get_async(path), deadline)
            if node is None or not (node[0] or b"").isdigit():
                continue
        lease_nodes = read_members(client, [(path, name) for name in leases[path]], deadline)
        holders = [
            member_from_znode(*member_key, _LEASE_PARSED_NAME, True, *node)
            for member_key, node in lease_nodes.items()
        ]
        # A member's token is the id of the transaction that created its znode, so this puts the oldest first.
        holders.sort(key=lambda holder: holder.token)
        waiters = (
            [_as_waiter(member) for member in read_queue(client, lock_path, timeout=deadline)]
            if waiter_names
            else []
        )
        if holders or waiters:
            yield LockView(path, _LEASE_PARSED_NAME.dialect, (*holders, *waiters), len(waiters))


def _curator_semaphore(client: KazooClient, path: str, deadline: Deadline) -> tuple[Member, ...]:
    """Return the holders and then the waiters of Curator's semaphore at `path`; empty if it has no leases."""
    leases = [
        member for member in read_queue(client, f"{path}/leases", timeout=deadline) if member.kind == "permit"
    ]
    waiters = read_queue(client, f"{path}/locks", timeout=deadline) if leases else ()
    # The first waiter creates its lease at once, and keeps the inner lock until a permit is free. So the newest lease
    # is not a holder yet if that waiter's session has created it after joining the inner lock, as the tokens show.
    if waiters and leases[-1].session == waiters[0].session and leases[-1].token > waiters[0].token:
        leases.pop()
    return (*leases, *map(_as_waiter, waiters))


def _as_waiter(member: Member) -> Member:
    """Return a member of a semaphore's inner lock as a waiter. kazoo writes the ``repr`` of its identifier there."""
    label = re.sub(r"\Ab'(.*)'\Z", r"\1", member.label or "")
    return replace(member, kind="permit", holds=False, label=label or None)
