"""The keys of `zkcoord top`, and the state that they change. No I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Literal

from zkcoord._lock.members import Member
from zkcoord._stores.zookeeper.monitoring.table import Row
from zkcoord.cli.common.reservations import instead_of_break, is_reservation

#: The values of ``--sort``.
ORDERS = ("waiters", "age", "path")

#: The help page: keys and what they do.
HELP = (
    ("arrows, PgUp, PgDn, Home, End", "choose a line (also k and j)"),
    ("Enter", "open the queue, and what its holder waits for"),
    ("Esc", "back; in the list: show all locks again"),
    ("/", "search in paths, labels, hosts and threads"),
    ("w, a, p", "sort by waiters, age or path; again: reversed"),
    ("c, d", "only contended locks; only those in a deadlock"),
    ("r", "ask the holder to release the lock (revoke)"),
    ("x", "take the lock away from the holder (break)"),
    ("h", "history of these locks"),
    ("q, Ctrl-C", "quit"),
)

_NEVER = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class Intent:
    """A `revoke` or `break` that the user has started."""

    verb: Literal["revoke", "break"]
    holder: Member
    reason: str | None = None


@dataclass
class Page:
    kind: str  # "locks", "queue", "history" or "help"
    path: str  # the lock, or the path above all shown locks
    text: str = ""  # only lines that contain it are shown
    line: int = 0  # number of the selected line, from 0; `place` corrects it
    chosen: Row | Member | None = None  # the selection follows it when lines move, except on the first line
    first: int = 0  # number of the first line on the screen

    def place(self, lines: Sequence[object], height: int) -> range:
        """Update the selection for new lines, and return the range of lines on the screen."""
        if self.chosen is not None and self.line:  # a selection on the first line stays there
            wanted = _identity(self.chosen)
            at = next((at for at, one in enumerate(lines) if _identity(one) == wanted), self.line)
            self.line = at
        self.line = max(0, min(self.line, len(lines) - 1))
        chosen = lines[self.line] if lines else None
        self.chosen = chosen if isinstance(chosen, Row | Member) else None
        self.first = max(self.line - height + 1, min(self.first, self.line, max(0, len(lines) - height)))
        return range(self.first, min(len(lines), self.first + height))


@dataclass
class Controls:
    order: str = "waiters"
    is_reversed: bool = False
    only_held: bool = False
    only_contended: bool = False
    only_deadlocked: bool = False
    pages: list[Page] = field(default_factory=lambda: [Page("locks", "/")])  # the last one is visible
    typing: str | None = None  # the search or reason that is being typed
    intent: Intent | None = None  # the action that the user is asked to confirm
    agreed: Intent | None = None  # the confirmed action; the main loop carries it out and resets this
    message: str = ""  # for the user, until the next key
    height: int = field(default=10, compare=False)  # lines for rows, by which PgUp and PgDn scroll
    is_over: bool = False  # whether the user has quit
    can_revoke: bool = True  # whether the store can ask a holder

    @property
    def page(self) -> Page:
        return self.pages[-1]

    def press(self, key: str) -> None:
        """Handle a key: a character, or a name as in `terminal`."""
        self.message = ""
        if self.typing is not None:
            self._type(key, self.typing)
        elif self.intent is not None:
            self._answer(key)
        elif key in ("q", "Q"):
            self.is_over = True
        elif not self._move(key):
            self._choose(key)

    def _move(self, key: str) -> bool:
        page = self.page
        last = 2**31
        by = {"up": -1, "k": -1, "down": 1, "j": 1, "pageup": -self.height, "pagedown": self.height}
        by |= {"home": -last, "g": -last, "end": last, "G": last}
        if key in by:
            page.line = max(0, page.line + by[key])
            page.chosen = None
        return key in by

    def _choose(self, key: str) -> None:
        page = self.page
        orders = {"w": "waiters", "a": "age", "p": "path"}
        if key == "escape":
            if page.text:
                page.text = ""
            elif len(self.pages) > 1:
                self.pages.pop()
            else:
                self.only_contended = False
                self.only_deadlocked = False
        elif key == "?":
            self._open("help", page.path)
        elif key == "h":
            self._open("history", page.path)
        elif key == "/" and page.kind != "help":
            self.typing = ""
            page.text = ""
        elif key in ("r", "x"):
            self._ask("revoke" if key == "r" else "break")
        elif page.kind != "locks":
            return
        elif key == "enter" and isinstance(page.chosen, Row):
            self._open("queue", page.chosen.path)
        elif key in orders:
            self.is_reversed = self.order == orders[key] and not self.is_reversed
            self.order = orders[key]
            page.line = 0
            page.chosen = None
        elif key == "c":
            self.only_contended = not self.only_contended
        elif key == "d":
            self.only_deadlocked = not self.only_deadlocked

    def _open(self, kind: str, path: str) -> None:
        if self.page.kind == kind:
            self.pages.pop()
        else:
            self.pages.append(Page(kind, path))

    def _ask(self, verb: Literal["revoke", "break"]) -> None:
        if verb == "revoke" and not self.can_revoke:
            self.message = "only ZooKeeper can ask a holder; x breaks the lock"
            return
        chosen = self.page.chosen
        holders = [one for one in chosen.members if one.holds] if isinstance(chosen, Row) else [chosen]
        if len(holders) > 1:
            self.message = f"the lock has {len(holders)} holders: open it with Enter, and choose one"
        elif not holders or not isinstance(holders[0], Member):
            self.message = "nobody holds a lock here"
        elif not holders[0].holds:
            self.message = "this is a waiter: choose a holder"
        elif is_reservation([holders[0]]):
            self.message = f"this is a reservation: {instead_of_break([holders[0]], None)}"
        else:
            self.intent = Intent(verb, holders[0])

    def _answer(self, key: str) -> None:
        if key in ("y", "Y"):
            self.typing = ""
        elif key in ("n", "N", "q", "escape"):
            self.intent = None
            self.message = "nothing was done"

    def _type(self, key: str, typed: str) -> None:
        if key in ("enter", "escape"):
            self.typing = None
            if self.intent is None:
                self.page.text = typed if key == "enter" else ""
            elif key == "enter":
                self.agreed = replace(self.intent, reason=typed.strip() or None)
                self.intent = None
            else:
                self._answer(key)
            return
        if key == "backspace":
            typed = typed[:-1]
        elif len(key) == 1 and key.isprintable():
            typed += key
        self.typing = typed
        if self.intent is None:
            self.page.text = typed

    def takes(self, row: Row, deadlocked: frozenset[str] = frozenset()) -> bool:
        text = self.pages[0].text
        return (
            not (self.only_held and not row.holders)
            and not (self.only_contended and not row.waiters)
            and not (self.only_deadlocked and row.path not in deadlocked)
            and (not text or text.casefold() in row.text)
        )

    def shown(self, rows: Iterable[Row], deadlocked: frozenset[str] = frozenset()) -> list[Row]:
        found = (row for row in rows if self.takes(row, deadlocked))
        return ordered(found, self.order, is_reversed=self.is_reversed)


def ordered(rows: Iterable[Row], order: str, *, is_reversed: bool = False) -> list[Row]:
    """
    Return locks sorted by `order`, one of `ORDERS`.

    "waiters" puts the locks with the most waiters first, "age" those that have been held longest.
    """
    keys = {
        "waiters": lambda row: (-row.waiters, row.held_since or _NEVER, row.path),
        "age": lambda row: (row.held_since or _NEVER, -row.waiters, row.path),
        "path": lambda row: (row.path.split("/"), row.dialect),
    }
    return sorted(rows, key=keys[order], reverse=is_reversed)


def _identity(one: object) -> object:
    if isinstance(one, Row):
        return one.path, one.dialect
    return (one.path, one.name) if isinstance(one, Member) else one
