"""Checks the text of a slot. A name runs only once, so one that was probably meant to repeat gets a warning."""

import difflib
import inspect
import re
import traceback
import warnings
from collections.abc import Callable
from itertools import takewhile

from zkcoord import ConfigError
from zkcoord.recipes._jobs.timetable import parse
from zkcoord.recipes.errors import SlotWarning

#: Maximum number of characters of a slot.
LONGEST_SLOT = 200

ADVICE = (
    "to repeat the job, give a schedule such as '30 1 * * *', 5m or day; if a name is meant, say so with --slot-name"
    " or SlotName()"
)

#: What a shell, a template or strftime would have removed, and the stump that an empty variable leaves.
_UNEXPANDED = r"""[$`\\{}\x00-\x1f]|%[-(]?[a-zA-Z]|^[\s'"“‘<]|[\s'"”’_=/:+-]$"""

#: Wildcards, macros, and a row of fields, in which a shell may have put names of files.
_CRON = r"[*?]|^@|tz=|^(\d\d?([,/-]\d+)*\s+){2}(\S+\s+){2}\S"

_UNIT = r"(sec(ond)?|min(ute)?|hour|hr|day|night|week|month|quarter|year)s?"

#: Numbers that do not tell one run from the next: lengths of time, and times of day.
_TIMES = rf"\b(p?(t?\d{{1,3}}(\.\d+)?\W?[smhdwy])+|\d+\W?{_UNIT}|\d\d?(:\d\d)+|\d\d? ?[ap]m|at \d\d?(?!:))\b"
_WORDS = rf"\b(every\w*|(?!second\b){_UNIT}|\w*(day|night)s?|week\w+|\w*({_UNIT}|dai|annual)ly)\b"
_PERIODS = ("minute", "hour", "hourly", "day", "daily", "week", "weekly", "month", "monthly")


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
    if not isinstance(slot, SlotName) and parse(slot) is None and (why := _doubt(slot)):
        tell(f"slot {slot!r} {why}, so it counts as a name and runs only once: {ADVICE}")
    return slot


def _doubt(name: str) -> str | None:
    """A name is in doubt if it has syntax, or speaks of time without a number that could change from run to run."""
    if re.search(_UNEXPANDED, name):
        return "looks as if it should have been expanded or unquoted"
    text = name.lower().replace("_", " ")
    rest, times = re.subn(_TIMES, "", text)
    is_of_time = times or re.search(_WORDS, rest) or difflib.get_close_matches(text, _PERIODS, cutoff=0.75)
    if re.search(_CRON, name.lower()) or (is_of_time and not re.search(r"\d", rest)):
        return "looks like a schedule, but is none that zkcoord reads"
    return None
