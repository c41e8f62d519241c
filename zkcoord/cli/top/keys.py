"""
The keys of `zkcoord top`, and the state that they change. No I/O.

The screen shows one *page* at a time: the list of locks, the queue of one lock, the history or the help. A line of the
list is a `LockRow`, and a line of a queue is a `Member`: one holder or waiter.

The user can *revoke* a lock, which asks its holder to release it, or *break* it, which takes it away. Both go through
three states: the user confirms with "y", types a reason, and then the main loop carries out the action.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Literal

from zkcoord._lock.members import Member
from zkcoord._stores.zookeeper.monitoring.table import LockRow
from zkcoord.cli.common.reservations import break_alternative_hint, is_reservation

#: The values of ``--sort``.
SORT_KEYS = ("waiters", "age", "path")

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

#: Sorts a lock after all others if it is unknown since when it is held.
_NEVER = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class PendingAction:
    """A `revoke` or `break` that the user has started."""

    verb: Literal["revoke", "break"]
    holder: Member
    reason: str | None = None


@dataclass
class Page:
    """One page of the screen, with its search, its selection and its scroll position."""

    kind: str  # "locks", "queue", "history" or "help"
    path: str  # the lock, or the path above all shown locks
    search_text: str = ""  # only lines that contain it are shown
    selected_line: int = 0  # number of the selected line, from 0; `scroll_to_selection` corrects it
    # The selected lock or member. The selection follows it when lines move, unless it is on the first line.
    chosen: LockRow | Member | None = None
    first_visible_line: int = 0  # number of the first line on the screen

    def scroll_to_selection(self, lines: Sequence[object], height: int) -> range:
        """
        Update the selection for the page's current `lines`, and scroll so that it is visible.

        Return the indexes of the lines on the screen, which has space for `height` of them.
        """
        if self.chosen is not None and self.selected_line:  # a selection on the first line stays there
            chosen_identity = _identity(self.chosen)
            index = next(
                (index for index, line in enumerate(lines) if _identity(line) == chosen_identity),
                self.selected_line,
            )
            self.selected_line = index
        self.selected_line = max(0, min(self.selected_line, len(lines) - 1))
        chosen = lines[self.selected_line] if lines else None
        self.chosen = chosen if isinstance(chosen, LockRow | Member) else None
        # Scroll as little as possible: up to the selected line or to fill the screen, or down until the selected line
        # is the last one on it.
        self.first_visible_line = max(
            self.selected_line - height + 1,
            min(self.first_visible_line, self.selected_line, max(0, len(lines) - height)),
        )
        return range(self.first_visible_line, min(len(lines), self.first_visible_line + height))


@dataclass
class Controls:
    """All that the user has chosen: the order, the filters, the open pages, and any action in progress."""

    sort_key: str = "waiters"
    is_reversed: bool = False
    only_held: bool = False
    only_contended: bool = False
    only_deadlocked: bool = False
    pages: list[Page] = field(default_factory=lambda: [Page("locks", "/")])  # the last one is visible
    input_text: str | None = None  # the search or reason that is being typed
    pending_action: PendingAction | None = None  # the action that the user is asked to confirm
    # The action that the user has confirmed. The main loop carries it out, and resets this field.
    confirmed_action: PendingAction | None = None
    message: str = ""  # for the user, until the next key
    height: int = field(default=10, compare=False)  # lines for rows, by which PgUp and PgDn scroll
    has_quit: bool = False  # whether the user has quit
    can_revoke: bool = True  # whether the store can ask a holder to release its lock

    @property
    def page(self) -> Page:
        return self.pages[-1]

    def press(self, key: str) -> None:
        """Handle a key, which is a character or a name such as "up", "enter" or "escape"."""
        self.message = ""
        if self.input_text is not None:
            self._edit_input(key, self.input_text)
        elif self.pending_action is not None:
            self._handle_confirmation(key)
        elif key in ("q", "Q"):
            self.has_quit = True
        elif not self._move_selection(key):
            self._handle_command_key(key)

    def _move_selection(self, key: str) -> bool:
        """If the key moves the selection, move it and return True. `scroll_to_selection` later keeps it on the page."""
        page = self.page
        all_lines = 2**31
        offsets = {"up": -1, "k": -1, "down": 1, "j": 1, "pageup": -self.height, "pagedown": self.height}
        offsets |= {"home": -all_lines, "g": -all_lines, "end": all_lines, "G": all_lines}
        if key in offsets:
            page.selected_line = max(0, page.selected_line + offsets[key])
            # Otherwise `scroll_to_selection` would move the selection back to that lock or member.
            page.chosen = None
        return key in offsets

    def _handle_command_key(self, key: str) -> None:
        """Handle a key that opens or leaves a page, starts a search or an action, or sorts or filters the locks."""
        page = self.page
        orders = {"w": "waiters", "a": "age", "p": "path"}
        if key == "escape":
            if page.search_text:
                page.search_text = ""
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
            self.input_text = ""
            page.search_text = ""
        elif key in ("r", "x"):
            self._begin_action("revoke" if key == "r" else "break")
        elif page.kind != "locks":
            return
        elif key == "enter" and isinstance(page.chosen, LockRow):
            self._open("queue", page.chosen.path)
        elif key in orders:
            self.is_reversed = self.sort_key == orders[key] and not self.is_reversed
            self.sort_key = orders[key]
            page.selected_line = 0
            page.chosen = None
        elif key == "c":
            self.only_contended = not self.only_contended
        elif key == "d":
            self.only_deadlocked = not self.only_deadlocked

    def _open(self, kind: str, path: str) -> None:
        """Open a page, or close the current page if it is of the same kind."""
        if self.page.kind == kind:
            self.pages.pop()
        else:
            self.pages.append(Page(kind, path))

    def _begin_action(self, verb: Literal["revoke", "break"]) -> None:
        """Ask the user to confirm an action on the selected holder, or set a message that says why it is impossible."""
        if verb == "revoke" and not self.can_revoke:
            self.message = "only ZooKeeper can ask a holder to release the lock; x breaks it"
            return
        chosen = self.page.chosen
        holders = (
            [member for member in chosen.members if member.holds] if isinstance(chosen, LockRow) else [chosen]
        )
        if len(holders) > 1:
            self.message = f"the lock has {len(holders)} holders: open it with Enter, and choose one"
        elif not holders or not isinstance(holders[0], Member):
            self.message = "nobody holds a lock here"
        elif not holders[0].holds:
            self.message = "this is a waiter: choose a holder"
        elif is_reservation([holders[0]]):
            # A reservation is held by a name instead of a process, and cannot be broken. The hint says what ends it
            # instead; None means that the hint is for the first member.
            self.message = f"this is a reservation: {break_alternative_hint([holders[0]], None)}"
        else:
            self.pending_action = PendingAction(verb, holders[0])

    def _handle_confirmation(self, key: str) -> None:
        """Handle the answer to the confirmation: "y" begins the input of a reason, and "n" cancels the action."""
        if key in ("y", "Y"):
            self.input_text = ""
        elif key in ("n", "N", "q", "escape"):
            self.pending_action = None
            self.message = "nothing was done"

    def _edit_input(self, key: str, typed: str) -> None:
        """
        Handle a key during the input of a search or, if an action is pending, of its reason.

        `typed` is the input so far. A search takes effect with each key.
        """
        if key in ("enter", "escape"):
            self.input_text = None
            if self.pending_action is None:
                self.page.search_text = typed if key == "enter" else ""
            elif key == "enter":
                self.confirmed_action = replace(self.pending_action, reason=typed.strip() or None)
                self.pending_action = None
            else:
                # Escape cancels the action, as it does at the confirmation.
                self._handle_confirmation(key)
            return
        if key == "backspace":
            typed = typed[:-1]
        elif len(key) == 1 and key.isprintable():
            typed += key
        self.input_text = typed
        if self.pending_action is None:
            self.page.search_text = typed

    def passes_filters(self, row: LockRow, deadlocked: frozenset[str] = frozenset()) -> bool:
        """Return whether the list of locks shows a row. `deadlocked` has the paths of the locks in a deadlock."""
        # The first page is the list of locks. `row.text` has the row's searchable text in lower case.
        text = self.pages[0].search_text
        return (
            not (self.only_held and not row.holders)
            and not (self.only_contended and not row.waiters)
            and not (self.only_deadlocked and row.path not in deadlocked)
            and (not text or text.casefold() in row.text)
        )

    def visible_rows(
        self, rows: Iterable[LockRow], deadlocked: frozenset[str] = frozenset()
    ) -> list[LockRow]:
        matching = (row for row in rows if self.passes_filters(row, deadlocked))
        return ordered(matching, self.sort_key, is_reversed=self.is_reversed)


def ordered(rows: Iterable[LockRow], order: str, *, is_reversed: bool = False) -> list[LockRow]:
    """
    Return locks sorted by `order`, one of `SORT_KEYS`.

    "waiters" puts the locks with the most waiters first, "age" those that have been held longest.
    """
    keys = {
        "waiters": lambda row: (-row.waiters, row.held_since or _NEVER, row.path),
        "age": lambda row: (row.held_since or _NEVER, -row.waiters, row.path),
        "path": lambda row: (row.path.split("/"), row.dialect),
    }
    return sorted(rows, key=keys[order], reverse=is_reversed)


def _identity(line: object) -> object:
    """Return a key by which a line is recognized after a refresh, when its other fields may have changed."""
    if isinstance(line, LockRow):
        return line.path, line.dialect
    return (line.path, line.name) if isinstance(line, Member) else line
