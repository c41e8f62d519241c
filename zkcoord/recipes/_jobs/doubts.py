"""Recognizes the name of a slot that was probably meant as a schedule."""

import difflib
import re

#: What a shell, a template or strftime would have removed, and the stump that an empty variable leaves.
_UNEXPANDED = r"""[$`\\{}\x00-\x1f]|%[-(]?[a-zA-Z]|^[\s'"“‘<]|[\s'"”’_=/:+-]$"""

#: Wildcards, macros, and a row of fields, in which a shell may have put names of files.
_CRON = r"[*?]|^@|tz=|^(\d\d?([,/-]\d+)*\s+){2}(\S+\s+){2}\S"

_UNIT = r"(sec(ond)?|min(ute)?|hour|hr|day|night|week|month|quarter|year)s?"

#: Numbers that do not tell one run from the next: lengths of time, and times of day.
_TIMES = rf"\b(p?(t?\d{{1,3}}(\.\d+)?\W?[smhdwy])+|\d+\W?{_UNIT}|\d\d?(:\d\d)+|\d\d? ?[ap]m|at \d\d?(?!:))\b"
_WORDS = rf"\b(every\w*|(?!second\b){_UNIT}|\w*(day|night)s?|week\w+|\w*({_UNIT}|dai|annual)ly)\b"
_PERIODS = ("minute", "hour", "hourly", "day", "daily", "week", "weekly", "month", "monthly")


def doubt(name: str) -> str | None:
    """A name is in doubt if it has syntax, or speaks of time without a number that could change from run to run."""
    if re.search(_UNEXPANDED, name):
        return "looks as if it should have been expanded or unquoted"
    text = name.lower().replace("_", " ")
    rest, times = re.subn(_TIMES, "", text)
    is_of_time = times or re.search(_WORDS, rest) or difflib.get_close_matches(text, _PERIODS, cutoff=0.75)
    if re.search(_CRON, name.lower()) or (is_of_time and not re.search(r"\d", rest)):
        return "looks like a schedule, but zkcoord cannot parse it"
    return None
