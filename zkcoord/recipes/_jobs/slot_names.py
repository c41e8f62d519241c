"""Checks the text of a slot. A name runs only once, so one that was probably meant to repeat gets a warning."""

import inspect
import traceback
import warnings
from collections.abc import Callable
from itertools import takewhile

from zkcoord import ConfigError
from zkcoord.recipes._jobs.doubts import doubt
from zkcoord.recipes._jobs.timetable import parse
from zkcoord.recipes.errors import SlotWarning

#: Maximum number of characters of a slot.
LONGEST_SLOT = 200

ADVICE = (
    "to repeat the job, give a schedule such as '30 1 * * *', 5m or day; if a name is meant, say so with --slot-name"
    " or SlotName()"
)


class SlotName(str):
    """A slot that is a name, whatever it looks like: ``SlotName("nightly")`` runs once, and gives no `SlotWarning`."""

    __slots__ = ()


def warn(text: str) -> None:
    """Issue a `SlotWarning` for the line that has called the recipe."""
    modules = (
        frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe())
    )
    own = list(takewhile(lambda name: name.startswith("zkcoord."), modules))
    warnings.warn(text, SlotWarning, stacklevel=len(own) + 1)


def check_slot(slot: object, tell: Callable[[str], None] = warn) -> str:
    """Check a slot, and return it. `tell` gets the doubt about a name."""
    if not isinstance(slot, str) or not 0 < len(slot) <= LONGEST_SLOT:
        raise ConfigError(f"slot must be text of 1 to {LONGEST_SLOT} characters, not {slot!r:.80}")
    if not isinstance(slot, SlotName) and parse(slot) is None and (why := doubt(slot)):
        tell(f"slot {slot!r} {why}, so it counts as a name and runs only once: {ADVICE}")
    return slot
