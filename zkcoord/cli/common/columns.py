"""What a view says about each of its columns. `render` lays out tables by that."""

from dataclasses import dataclass
from enum import Enum, auto

#: The priority of a column that a table drops only as a last resort.
NEEDED = 100


class Kind(Enum):
    """How a cell is cut if it is too wide."""

    TEXT = auto()  # loses its end
    PATH = auto()  # is cut last, keeps its end, and is repeated below the table for users to copy
    WHOLE = auto()  # a number or time, which is never cut


@dataclass(frozen=True, slots=True)
class Column:
    """
    One column of a view.

    Attributes:
        priority: a table drops the lowest ones first, until each entry fits on one line.
        is_wide_only: whether a table omits it on a narrow terminal.
        is_optional: whether a table omits it if it is empty.
    """

    heading: str
    kind: Kind = Kind.TEXT
    priority: int = NEEDED
    is_wide_only: bool = False
    is_optional: bool = False
