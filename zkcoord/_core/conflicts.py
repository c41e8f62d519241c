"""
The error for a path that another kind of lock uses, on every store: it names that kind, and what to use instead.

On ZooKeeper, each holder or waiter of a lock is a *member*: a child znode of the lock's path. A *marker* in
its name, such as ``lock-``, shows the kind of lock. A *dialect* is another library's scheme for these names.
"""

from collections.abc import Iterable

from zkcoord._core.names import parse
from zkcoord.errors import QueueConflictError

PLAIN = "a plain lock"
READ_WRITE = "a read/write lock"
SEMAPHORE = "a semaphore"
#: A reservation is a lock that belongs to a name instead of a process.
RESERVATION = "a reservation"
_KAZOO = "a lock of the dialect kazoo"
_LATCH = "a lock of the dialect curator-latch"

#: The kind of lock by the marker in a member's name.
_KINDS = {
    "lock-": PLAIN,
    "__READ__": READ_WRITE,
    "__WRIT__": READ_WRITE,
    "permit-": SEMAPHORE,
    "__lock__": _KAZOO,
    "__rlock__": _KAZOO,
    "latch-": _LATCH,
}

#: For each kind of lock that is found at a path, what the caller can use there.
_ALTERNATIVES = {
    PLAIN: "a plain lock of the default dialect",
    READ_WRITE: "the .read or .write of a read/write lock",
    SEMAPHORE: "a semaphore with permits=None",
    RESERVATION: "a Reservation",
    _KAZOO: 'a lock with dialect="kazoo"',
    _LATCH: 'a lock with dialect="curator-latch"',
}


def lock_kind_of(name: str) -> str | None:
    """Return the kind of lock that a znode is a member of; None if it is unknown, or its number has overflowed."""
    member = parse(name)
    # `parse` returns None for a name of no known library. ZooKeeper's sequence numbers turn negative at an overflow.
    return _KINDS[member.marker] if member and member.sequence >= 0 else None


def wrong_kind_error(
    path: str, kind: str, children: Iterable[str] = (), holder: str = ""
) -> QueueConflictError:
    """
    Return the error for a path that is in use as a lock of this `kind`.

    `children` are the names of the conflicting znodes, and `holder` is a process that holds the lock, if known.
    """
    # The constructor adds a note that lists the children, which is replaced here. Without any, the kind stands for
    # them.
    error = QueueConflictError(path, tuple(children) or (kind,))
    error.__notes__ = [
        f"{path} is {kind}" + (f", held by {holder}" if holder else ""),
        f"hint: use {_ALTERNATIVES[kind]} there, or choose another path",
    ]
    return error


def foreign_children_error(path: str, children: tuple[str, ...]) -> QueueConflictError:
    """
    Return the error for child znodes of `path` that cannot share a queue with the caller's lock.

    The message names the kinds of lock that it recognizes, and lists the znodes of no known kind.
    """
    kinds = sorted(set(filter(None, map(lock_kind_of, children))))
    unknown = tuple(name for name in children if not lock_kind_of(name))
    if len(kinds) == 1 and not unknown:
        return wrong_kind_error(path, kinds[0], children)
    # The constructor's note lists only the unknown znodes, but the attribute `children` must have all of them.
    error = QueueConflictError(path, unknown)
    error.children = children
    if kinds:
        error.__notes__ = [f"{path} is {' and '.join(kinds)}", *(error.__notes__ if unknown else ())]
    error.add_note("hint: find out which programs use this path, and give each kind of lock its own")
    return error
