"""What a view says about each column of its table. `render` lays out tables by that."""

from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple


class ColumnKind(Enum):
    """How a cell is cut if it is too wide."""

    TEXT = auto()  # loses its end
    PATH = auto()  # is cut last, keeps its end, and is repeated below the table for users to copy
    WHOLE = auto()  # a number or time, which is never cut
    PROCESS = auto()  # a `ProcessCell`; see `process_names`
    LIVENESS = auto()  # never cut. A table without it shows `ProcessCell.state` instead


class ColumnPriority(IntEnum):
    """Which columns a table keeps if not all fit. Among equals, it prefers those on the left."""

    WIDE = auto()  # only with ``-o wide``
    DETAIL = auto()  # only if no process has to be shortened for it
    USEFUL = auto()  # only if the processes can still be told apart
    IMPORTANT = auto()  # the same, but it gets its room first
    NEEDED = auto()  # even if paths have to be cut


@dataclass(frozen=True, slots=True)
class Column:
    heading: str
    kind: ColumnKind = ColumnKind.TEXT
    priority: ColumnPriority = ColumnPriority.NEEDED


class ProcessCell(NamedTuple):
    """A cell that identifies a process, as ``host:pid``."""

    name: str  # its host; if that is unknown, whatever else is known
    pid: int | None = None
    other_holders: int = 0  # how many further holders the row stands for
    state: str = ""  # only if it is not alive
    is_host: bool = True

    def suffix(self, *, with_state: bool = False) -> str:
        """Return what follows the name, and is never cut."""
        pid = "" if self.pid is None else f":{self.pid}"
        more = f" +{self.other_holders}" if self.other_holders else ""
        return pid + more + (f" ({self.state})" if with_state and self.state else "")

    def __str__(self) -> str:
        return self.name + self.suffix()
