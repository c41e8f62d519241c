"""
The variables of a crontab, as each of its lines sees them.

Each assignment in the file makes a new *version*. All versions share one history of the values, so a line costs the
same however many variables there are.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping


class CrontabVariables(Mapping[str, str]):
    """A read-only mapping of the variables that are set above one line. Two instances are compared by their hashes."""

    def __init__(self) -> None:
        self._values: dict[str, list[tuple[int, str]]] = {}  # for each name: (version, value), oldest first
        self._version = 0
        self._digest = 0  # a hash of all names and values, independent of their order

    def updated(self, name: str, value: str) -> CrontabVariables:
        """Return the next version, in which `name` has `value`. Call this only on the newest version of a file."""
        new = CrontabVariables()
        new._values = self._values
        new._version = self._version + 1
        # XOR adds the new pair to the hash, and takes out the pair that it replaces.
        new._digest = self._digest ^ hash((name, value)) ^ (hash((name, self[name])) if name in self else 0)
        self._values.setdefault(name, []).append((new._version, value))
        return new

    def __getitem__(self, name: str) -> str:
        values = self._values[name]
        # How many assignments of this name were made up to this version. The last of them counts.
        count = bisect_right(values, self._version, key=lambda value: value[0])
        if not count:
            raise KeyError(name)
        return values[count - 1][1]

    def __iter__(self) -> Iterator[str]:
        # A name is set if its first assignment is not later than this version.
        return (name for name, values in self._values.items() if values[0][0] <= self._version)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __hash__(self) -> int:
        return self._digest

    def __eq__(self, other: object) -> bool:
        return self._digest == other._digest if isinstance(other, CrontabVariables) else super().__eq__(other)
