"""
`ParticipantBackend`: the operations that semaphores and read/write locks need from a Redis or SQL store.

The holders and waiters of such a lock are its *participants*. The *participant list* is one text with an entry for each
of them; `leases.shared.participants` has its format. An entry begins with its *owner*, the participant's id, and a
space, and ends with ";". A participant's *description* says which process it belongs to, and is stored separately.

The list is kept where a plain lock has its holder's data, with the owner `SHARED_OWNER`. So the two kinds exclude each
other on a path, also if the plain lock belongs to a release of zkcoord that knows no participant lists.

A store only appends to that text and replaces parts of it. It knows nothing about who may hold the lock.
"""

from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol

#: In a text that is written, the store replaces these: the first by a new fencing token, and the second by the time at
#: which the operation's `span_us` ends. A token is the store's clock in µs, but larger than the path's last token.
TOKEN_PLACEHOLDER = "#"
EXPIRY_PLACEHOLDER = "@"

#: The end of each participant list, which closes a JSON string and its object. Entries are added before it.
PARTICIPANTS_END = '"}'

NO_NOTIFICATIONS: Mapping[str, int] = MappingProxyType({})


def owners_in(text: str) -> list[str]:
    """Return the owners of the entries in a participant list."""
    # The entries follow the last quote of the header, as in ``{"v":1,…,"members":"ENTRY;ENTRY;"}``.
    entries = text.removesuffix(PARTICIPANTS_END).rpartition('"')[2]
    return [entry.partition(" ")[0] for entry in entries.split(";")[:-1]]


class ParticipantsSnapshot(NamedTuple):
    """What is stored at a path after an operation."""

    owner: str = ""  # `SHARED_OWNER`, the holder of a plain lock, or empty if the path is free
    text: str = ""  # the participant list, if the owner is `SHARED_OWNER`
    now_us: int = 0  # the store's clock
    is_changed: bool = False  # whether the operation has written the text


class ParticipantEdit(NamedTuple):
    """
    An edit that replaces the part `old` of a participant list by `new`, if that part is still there.

    With `data`, it also stores that as the description of the participant `owner`. Without `new`, it deletes
    the description.
    """

    owner: str
    old: str
    new: str = ""
    data: str = ""


class CapacityCondition(NamedTuple):
    """
    A condition for a join: each occurrence of a string in the participant list has a cost, and the sum has a maximum.
    """

    costs: Mapping[str, int]
    max_cost: int

    def is_met_by(self, text: str) -> bool:
        """Return whether a participant list meets the condition."""
        return sum(cost * text.count(part) for part, cost in self.costs.items()) <= self.max_cost


#: The condition that every participant list meets.
ANY_CAPACITY = CapacityCondition(MappingProxyType({}), 0)


class ParticipantBackend(Protocol):
    """
    The operations on participant lists. They use the connections of a `Backend`.

    Each operation changes the list atomically, and may arrive late or twice. `name` is the lock's path. A
    write keeps the list for at least `span_us` µs, so it never expires before a participant does.
    Descriptions are kept apart, since each operation reads the whole list.
    """

    def join(
        self,
        connection: Any,
        name: str,
        entry: ParticipantEdit,
        span_us: int,
        *,
        match: str,
        header: str,
        condition: CapacityCondition = ANY_CAPACITY,
    ) -> ParticipantsSnapshot:
        """
        Append ``entry.new`` to the list if that contains `match`, meets `condition`, and lacks ``entry.owner``.

        `match` is a text that occurs only in lists of the kind of lock, and the number of permits, that the caller may
        join. If the path is free, begin a list with the text `header`, unless that is empty.
        """

    def apply_edits(
        self,
        connection: Any,
        name: str,
        edits: Sequence[ParticipantEdit],
        span_us: int,
        notified: Mapping[str, int] = NO_NOTIFICATIONS,
    ) -> ParticipantsSnapshot:
        """
        Make the edits whose old text is in the list.

        If any edit is made, also call `notify` with `notified` as its `tokens`; in the same request, if the store can.
        """

    def max_edits(self, connection: Any) -> int:
        """Return how many edits one `apply_edits` may have. No I/O."""

    def read(self, connection: Any, name: str) -> ParticipantsSnapshot:
        """Return what is stored at the path, and change nothing."""

    def delete_if_unchanged(self, connection: Any, name: str, text: str, owners: Collection[str]) -> bool:
        """
        Free the path if its list is exactly `text`, and delete the descriptions of its participants, `owners`.

        Return whether the path was freed. A store may also decline, such as for too many participants.
        """

    def descriptions(self, connection: Any, name: str, owners: Sequence[str]) -> Mapping[str, bytes]:
        """Return the descriptions of participants by owner. A missing description is left out, or is empty."""

    def notify(self, connection: Any, name: str, tokens: Mapping[str, int]) -> None:
        """Notify waiters, if the store can: their `Notifier.listen` yields each owner in `tokens` with its token."""
