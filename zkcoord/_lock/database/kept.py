"""
Keeps a lock under which an open transaction has written, until that transaction ends. It knows no framework.

Otherwise the next holder would read the rows from before the commit. The program's grant ends at its release as usual.
A `Kept` has joined its hold just before, and the transaction's `Keeper` releases that. Each framework has a subclass,
which tells what a write is, and notices the end.

The program's text does not show such a lock, which is *hidden* while no grant of it is in use. So the transaction's
next acquire takes the hold over (`Attempt._take_over`), and a wait that it may block forever has a limit (`waits`).
"""

from collections.abc import Callable, Iterator, Sequence

from zkcoord._lock.database.tied import Tied
from zkcoord._lock.hold import Hold
from zkcoord._runtime import clock, process

#: The transactions that keep locks. A forked child sees those of its parent, which may be waiting for it.
keepers: dict["Keeper", None] = {}


class Kept:
    """
    A transaction's share of a hold.

    Attributes:
        grant: the program's first one, which is released.
        since: when the program last released the lock.
    """

    def __init__(self, keeper: "Keeper", grant: Tied) -> None:
        self.keeper = keeper
        self.grant = grant
        self.hold: Hold = grant._hold
        self.claim: list[Hold] = []
        self.since = clock.now()

    @property
    def is_hidden(self) -> bool:
        hold = self.hold
        shares = sum(len(kept.claim) for kept in kept_on([hold.keys[0][0]]) if kept.hold is hold)
        lingering = 0 if hold.linger is None else len(hold.linger.claim)
        return bool(self.claim) and hold.grants == shares + lingering and hold.loss() is None

    @property
    def cause(self) -> str:
        """Why the lock is still held, for messages."""
        return self.keeper.stays.format(self.grant.path)

    def release(self) -> None:
        if self.claim:
            own = self.grant._for_thread(self.claim)
            own._blocks = None
            own.release()

    def drop(self) -> None:
        """Release it without waiting, unless that is done."""
        guard = self.grant._guard
        if self.claim:
            guard.inbox.put((guard.give_back, self.hold, self.claim))


class Keeper:
    """
    The locks that one transaction keeps. Other threads may call `share`.

    Attributes:
        kept: its locks, by path.
        lost: the grants that it has written under and that were lost at their release, each with the savepoints whose
            rollback undoes those writes.
    """

    #: For messages: why the lock at ``{}`` stays held, what to do against a deadlock, and why a loss fails the commit.
    stays: str
    against_deadlock: str
    needs: str

    def __init__(self) -> None:
        self.pid = process.pid
        self.kept: dict[str, list[Kept]] = {}
        self.lost: list[tuple[Tied, set[str]]] = []
        self.is_over = False
        self._all: list[Kept] = []

    def is_callers(self) -> bool:
        """Return whether the calling code works in this transaction."""
        raise NotImplementedError

    def hidden(self) -> Kept | None:
        """Return its first lock that is hidden."""
        return next((kept for kept in self._all if kept.is_hidden), None)

    def find(self, hold: Hold) -> Kept | None:
        """Return its share of a hold."""
        return next((kept for kept in self.kept.get(hold.keys[0][0], ()) if kept.hold is hold), None)

    def share(self, grant: Tied) -> None:
        """Keep the lock of a grant that is about to be released."""
        kept = Kept(self, grant)
        self._all.append(kept)
        for path, _, _ in kept.hold.keys:
            self.kept.setdefault(path, []).append(kept)
        keepers[self] = None
        kept.hold.join(kept, [kept.hold])
        if self.is_over:  # it has just ended on its own thread
            keepers.pop(self, None)
            kept.drop()

    def check(self) -> None:
        """Raise `GrantLostError` if the transaction must not commit."""
        for grant in [*(grant for grant, _ in self.lost), *(kept.grant for kept in self._all)]:
            if reason := grant._hold.loss():
                error = grant._lost_error(reason)
                error.add_note(self.needs)
                raise error

    def end(self) -> None:
        """Release its locks. Safe to call twice."""
        self.is_over = True
        if self.pid != process.pid:
            return
        try:
            keepers.pop(self, None)
            self._each(Kept.release)
        finally:
            self._each(Kept.drop)  # if Ctrl-C has interrupted a release
            self.kept, self.lost, self._all = {}, [], []

    def _each(self, end: Callable[[Kept], None]) -> None:
        for kept in self._all:
            end(kept)


def kept_on(paths: Sequence[str]) -> Iterator[Kept]:
    """Yield the kept locks on these paths, in any store."""
    for keeper in list(keepers):
        for path in paths:
            yield from keeper.kept.get(path, ())


def callers_keepers() -> list[Keeper]:
    """Return the caller's transactions that keep locks."""
    return [keeper for keeper in list(keepers) if keeper.pid == process.pid and keeper.is_callers()]
