"""Describes the columns of the commands' tables, so that `render` can fit a table into the terminal."""

from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple


class ColumnKind(Enum):
    """How a cell is cut if it is too wide."""

    TEXT = auto()  # loses its end
    PATH = auto()  # is cut last, keeps its end, and is repeated below the table for users to copy
    WHOLE = auto()  # a number or time, which is never cut
    PROCESS = auto()  # a `ProcessCell`, whose host name loses its domain and then its middle
    # Whether the row's process is alive; never cut. A table without such a column shows `ProcessCell.state` instead.
    LIVENESS = auto()


class ColumnPriority(IntEnum):
    """Decides which columns a table keeps if not all fit. Among equal priorities, the left column is preferred."""

    WIDE = auto()  # only with ``-o wide``
    DETAIL = auto()  # only if no `ProcessCell` has to be shortened for it
    USEFUL = auto()  # only if the shortened `ProcessCell`s can still be told apart
    IMPORTANT = auto()  # on the same condition, but before any `USEFUL` column
    NEEDED = auto()  # even if paths have to be cut


@dataclass(frozen=True, slots=True)
class Column:
    heading: str
    kind: ColumnKind = ColumnKind.TEXT
    priority: ColumnPriority = ColumnPriority.NEEDED


class ProcessCell(NamedTuple):
    """A cell that identifies a process, as ``host:pid``."""

    name: str  # the host; if that is unknown, another name of the client
    pid: int | None = None
    other_holders: int = 0  # how many further holders of the same lock the row stands for
    state: str = ""  # such as "frozen"; empty unless something is wrong with the client
    is_host: bool = True  # whether `name` is a host, whose domain may be dropped

    def suffix(self, *, with_state: bool = False) -> str:
        """Return the part of the cell after the name: the pid, the other holders and the state. It is never cut."""
        pid = "" if self.pid is None else f":{self.pid}"
        others = f" +{self.other_holders}" if self.other_holders else ""
        return pid + others + (f" ({self.state})" if with_state and self.state else "")

    def __str__(self) -> str:
        return self.name + self.suffix()
