"""
`ParticipantBackend`: what semaphores and read/write locks ask of a store.

A *roster* is one text that lists the holders and waiters of a path; `leases.shared.participants` has its format. It
is kept where a plain lock has its holder's data, with the owner `SHARED`. So the two kinds exclude each other on a
path, also if the plain lock belongs to a release that knows no rosters.

A store only appends to that text and replaces parts of it. It knows nothing about who may hold the lock.
"""

from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol

#: In a text that is written, the store replaces these: by a new token, and by the time at which `span_us` is over.
#: A token is the store's clock in µs, but larger than the path's last token.
TOKEN_PLACEHOLDER = "#"
EXPIRY_PLACEHOLDER = "@"

#: The end of each roster. Entries are added before it.
PARTICIPANTS_END = '"}'

NO_NOTIFICATIONS: Mapping[str, int] = MappingProxyType({})


def owners_in(text: str) -> list[str]:
    """Return the owners of a roster's members. Each entry begins with its owner."""
    entries = text.removesuffix(PARTICIPANTS_END).rpartition('"')[2]
    return [entry.partition(" ")[0] for entry in entries.split(";")[:-1]]


class ParticipantsSnapshot(NamedTuple):
    """A path after a step."""

    owner: str = ""  # `SHARED`, the holder of a plain lock, or empty if the path is free
    text: str = ""
    now_us: int = 0  # the store's clock
    is_changed: bool = False  # whether the step has written the text


class ParticipantEdit(NamedTuple):
    """
    Replaces a part of a roster, if that part is still there.

    With `data`, it also stores the description of the member `owner`. Without `new`, it deletes that.
    """

    owner: str
    old: str
    new: str = ""
    data: str = ""


class CapacityCondition(NamedTuple):
    """A condition for a join: each occurrence of a string in the roster has a cost, and the sum has a maximum."""

    costs: Mapping[str, int]
    max_cost: int

    def is_met_by(self, text: str) -> bool:
        """Whether a roster meets the condition."""
        return sum(cost * text.count(part) for part, cost in self.costs.items()) <= self.max_cost


#: The condition that every roster meets.
ANY_CAPACITY = CapacityCondition(MappingProxyType({}), 0)


class ParticipantBackend(Protocol):
    """
    More steps on the connections of a `Backend`. Each one changes the roster atomically, and may arrive late or twice.

    `name` is the path. A write keeps the roster for at least `span_us`, so it never expires before a member does.
    Descriptions are kept apart, since each step reads the whole roster.
    """

    def join(
        self,
        connection: Any,
        name: str,
        entry: ParticipantEdit,
        span_us: int,
        *,
        match: str,
        head: str,
        room: CapacityCondition = ANY_CAPACITY,
    ) -> ParticipantsSnapshot:
        """
        Append ``entry.new`` to a roster that contains `match` and has `room`, but does not contain ``entry.owner``.

        If the path is free, begin a roster with `head`, unless that is empty.
        """

    def apply_edits(
        self,
        connection: Any,
        name: str,
        edits: Sequence[ParticipantEdit],
        span_us: int,
        notified: Mapping[str, int] = NO_NOTIFICATIONS,
    ) -> ParticipantsSnapshot:
        """Make those of the edits that apply. If any does, also `notify`; in the same request, if the store can."""

    def max_edits(self, connection: Any) -> int:
        """Return how many edits one `apply_edits` may have. No I/O."""

    def read(self, connection: Any, name: str) -> ParticipantsSnapshot:
        """Change nothing."""

    def delete_if_unchanged(self, connection: Any, name: str, text: str, owners: Collection[str]) -> bool:
        """Free the path if its roster is exactly this text, and delete the descriptions of its members."""

    def descriptions(self, connection: Any, name: str, owners: Sequence[str]) -> Mapping[str, bytes]:
        """Return the descriptions of members, as far as they exist."""

    def notify(self, connection: Any, name: str, tokens: Mapping[str, int]) -> None:
        """Have `Notifier.listen` yield each of these owners with its token, if the store can."""
