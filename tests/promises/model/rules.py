"""
The deadline rule and the simpler ones that somebody might think good enough, as `search.cpp` reads them.

Change the rule here first, and run ``python -m tests.tools.full lease-model``.
"""

from typing import NamedTuple

#: How a proof looks in `zkcoord._core.deadline`.
RULE = "led=1 read K:sync D:sync either"


class Case(NamedTuple):
    """
    One search.

    Attributes:
        rule: a chain of requests.
        faults: what may go wrong besides stalls, cuts, and pauses of everything but the leader.
        holds: whether the rule survives it.
        is_long: millions of states, some seconds or minutes.
    """

    rule: str
    faults: str
    holds: bool
    is_long: bool = False


PAUSED = "pauses=1"
DESERTED = "elect=1"
LATE_PING = "late=1"
ON_THE_LEADER = "direct=1 pauses=1 elect=1"
EVERYTHING = "pauses=2 elect=1"

#: zkcoord's rule at first.
READ_WRITE = "read K:write"
TWO_WRITES = "read K:write write"
WRITE_SYNC = "read K:write sync"
NO_WRITE = "read K:sync D:sync sync"
NO_CATCH_UP = "led=1 read K:sync either"
OBSERVER_RULE = "led=1 read K:sync D:sync sync K:sync D:sync either"

CASES = (
    Case(RULE, "", True),
    Case(RULE, PAUSED, True),
    Case(RULE, LATE_PING, True),
    Case(RULE, DESERTED, True, is_long=True),
    Case(RULE, ON_THE_LEADER, True),
    Case(RULE, EVERYTHING, True, is_long=True),
    Case(RULE, "half=2 T=8 K=3 horizon=11", True, is_long=True),  # a grid twice as fine
    Case(RULE, "half=2 T=8 K=3 horizon=11 pauses=1", True, is_long=True),
    Case("led=1 connect", "", True),
    Case("led=1 connect", ON_THE_LEADER, True),
    Case("led=1 connect", EVERYTHING, True, is_long=True),
    # What failed.
    Case(READ_WRITE, "", False),
    Case(READ_WRITE, PAUSED, False),
    Case(READ_WRITE, DESERTED, False),
    Case(TWO_WRITES, "", True),
    Case(TWO_WRITES, PAUSED, False),
    Case(WRITE_SYNC, "", False),
    Case(NO_WRITE, "", False),
    Case(NO_CATCH_UP, "", True),
    Case(NO_CATCH_UP, PAUSED, False),
    Case("connect", DESERTED, False),
    # What the rule assumes: a ping late by no more than K less half a tick, and no observer behind a follower. There,
    # twice the tick is not enough; the chain twice over is.
    Case(RULE, "late=2", False),
    Case(RULE, "observer=1 K=3", False, is_long=True),
    Case(OBSERVER_RULE, "observer=1 horizon=8", True, is_long=True),
)
