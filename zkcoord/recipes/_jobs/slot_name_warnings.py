"""
Recognizes the name of a slot that was probably meant as a schedule, or should have been expanded.

A *job* is work that only one of several hosts should do each time. The user gives a job one text as its *slot*. A text
that is no valid schedule counts as a *name*, and the job then runs only once, ever. So a *suspect* name, such as "every
night" or "$DATE", gets a warning, and is refused if it is surely a mistake.
"""

import difflib
import re

#: Syntax that a shell, a template or strftime would have removed, and the dangling end that an empty variable leaves.
_UNEXPANDED = r"""[$`\\{}\x00-\x1f]|%[-(]?[a-zA-Z]|^[\s'"“‘<]|[\s'"”’_=/:+-]$"""

#: Wildcards, macros, and a row of fields, in which a shell may have put names of files.
_CRON = r"[*?]|^@|tz=|^(\d\d?([,/-]\d+)*\s+){2}(\S+\s+){2}\S"

_UNIT = r"(sec(ond)?|min(ute)?|hour|hr|day|night|week|month|quarter|year)s?"

#: Numbers that do not distinguish one run from the next: lengths of time, and times of day.
_TIMES = rf"\b(p?(t?\d{{1,3}}(\.\d+)?\W?[smhdwy])+|\d+\W?{_UNIT}|\d\d?(:\d\d)+|\d\d? ?[ap]m|at \d\d?(?!:))\b"
#: Words that speak of time, such as "every", "night" or "hourly".
_WORDS = rf"\b(every\w*|(?!second\b){_UNIT}|\w*(day|night)s?|week\w+|\w*({_UNIT}|dai|annual)ly)\b"
#: Words for periods, whose misspellings are suspect.
_PERIODS = ("minute", "hour", "hourly", "day", "daily", "week", "weekly", "month", "monthly")

# The patterns below get a name refused. They are narrower, since a suspect name may come from data, as
# "@acme/api@1.4", "Outer$Inner" or "payday" do.

#: A substitution or variable of a shell, a field of strftime, and the placeholder of a template.
_SURELY_UNEXPANDED = (
    r"\$[({]|^\$[A-Za-z_]\w*$|(?<![A-Za-z0-9~$])\$[A-Z][A-Z_]+\b|`date\b|^`.*`$"
    r"|(?<!\d)%-?[A-Za-z](?![A-Za-z0-9])|%\(\w+\)s|\{\{.*\}\}|^\{[a-z_]*\}$"
)

_DAY = r"(mon|tue|wed|thu|fri|sat|sun)"

#: The schedules of other programs, and the fields of cron or systemd with a wildcard among them.
_SURELY_FIELDS = (
    r"^@(reboot|every)\b|^(rate|cron)\(|^oncalendar=|(^|\s)(\d+-)?\*-\*"
    r"|^(\*(/\d+)?|\d\d?([,/-]\d+)*) [\d*]\S* (\S+ ){0,2}[*?]( |$)"
    rf"|^(?=(.*[ :-])?[*?]([ /:-]|$))([\d*?,./:~ -]|{_DAY})+$"
)

#: Words that can only speak of time.
_SURE_WORDS = (
    r"\b((every)?(minute|hour|day|night|week|month|quarter|year)s?|midnight|week(day|end)s?|workdays?"
    rf"|(mon|tues|wednes|thurs|fri|satur|sun)days?|{_DAY}|(bi|half|semi|fort)?({_UNIT}|dai|annual)ly)\b"
)

_ADVERBS = [word for word in _PERIODS if word.endswith("ly")]

#: Words that may accompany the words of time, and a time zone.
_FILLERS = (
    rf"\b(a|and|at|each|every|on|once|per|twice|utc|{_UNIT})\b"
    r"|\b(africa|america|asia|atlantic|australia|etc|europe|pacific)/[a-z/ -]+$"
)

#: A hash or a hardware address, which can look like lengths of time or a time of day.
_HEXADECIMAL = r"[0-9a-f]{6,}|(\w\w:){3,}\w\w"


def name_warning(name: str) -> str | None:
    """
    Return why a name is suspect, as a phrase that can follow the name in a message; None if it is not suspect.

    A name is suspect if it has the syntax of a shell or of cron, or speaks of time without a number that
    could change from run to run.
    """
    if re.search(_UNEXPANDED, name):
        return "looks as if it should have been expanded or unquoted"
    text = name.lower().replace("_", " ")
    without_times, time_count = re.subn(_TIMES, "", text)
    speaks_of_time = (
        time_count
        or re.search(_WORDS, without_times)
        or difflib.get_close_matches(text, _PERIODS, cutoff=0.75)
    )
    if re.search(_CRON, name.lower()) or (speaks_of_time and not re.search(r"\d", without_times)):
        return "looks like a schedule, but zkcoord cannot parse it"
    return None


def is_surely_not_a_name(suspect_name: str) -> bool:
    """Return whether a suspect name has the syntax of a shell or of a scheduler, or speaks of nothing but time."""
    text = " ".join(suspect_name.lower().split()).strip("'\"“”‘’")
    # Remove the zone that a line of cron may begin with.
    text = re.sub(r"^(cron_)?tz=\S* ", "", text).replace("_", " ")
    if re.search(_SURELY_UNEXPANDED, suspect_name) or re.search(_SURELY_FIELDS, text):
        return True
    # A single word that is close to "hourly", "daily", "weekly" or "monthly".
    if re.fullmatch(r"@?[a-z]+ly", text) and difflib.get_close_matches(text, _ADVERBS, cutoff=0.8):
        return True
    # Remove all that surely speaks of time. If only fillers remain, the name says nothing else.
    without_times, count = re.subn(rf"{_TIMES}|\bevery {_UNIT}\b|{_SURE_WORDS}", "", text)
    speaks_only_of_time = count > 0 and not re.search(r"\w", re.sub(_FILLERS, "", without_times))
    return speaks_only_of_time and not re.fullmatch(_HEXADECIMAL, text)
