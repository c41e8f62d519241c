"""
Simpler ways to reckon until when a session lives, each of which somebody might think good enough.

They stand in for `SessionDeadline` in a simulation, which must find every one of them unsafe. Some are
chains that failed in the search of ``tests/promises/model``; ``docs/concepts/deadline.md`` compares them.
"""

from bisect import bisect_right
from collections.abc import Callable

from tests.promises.model import rules
from tests.promises.simulation.simulated.draw import draw_deserted, draw_late_ping, draw_shortened, draw_worst
from tests.promises.simulation.simulated.plan import Plan
from zkcoord._core.deadline import CATCH_UP_S, Proof, SessionDeadline, min_grant_s, report_gap_s

NEVER = float("-inf")

KINDS = {"read": Proof.HEARD, "sync": Proof.ORDERED, "either": Proof.ORDERED, "write": Proof.LED}


def _count_from(rule: SessionDeadline, moment: float) -> None:
    """Move the basis, and with it the deadline, which is what holders look at."""
    rule.basis = max(rule.basis, moment)
    rule.deadline = rule.basis + rule._usable_s


class _Chain(SessionDeadline):
    """The rule of a text in `tests.promises.model.rules`."""

    text: str

    def __init__(self, timeout_s: float, tick_s: float | None = None) -> None:
        super().__init__(timeout_s, tick_s)
        gaps = {"K": report_gap_s(timeout_s, tick_s), "D": CATCH_UP_S, "": 0.0}
        steps = [step.rpartition(":") for step in self.text.split() if "=" not in step]
        self._steps = [(gaps[gap], KINDS[kind]) for gap, _, kind in steps]
        self._proved: list[tuple[float, ...]] = []

    def connected(self, sent: float | None, timeout_s: float = float("inf")) -> None:
        super().connected(sent, timeout_s)
        self._proved = [(NEVER,) * (len(self._steps) + 1)]

    def answered(self, sent: float, arrived: float, proof: Proof) -> None:
        super().answered(sent, arrived, proof)
        begun = [sent]  # when the newest chain of each length began
        for length, (gap, kind) in enumerate(self._steps[1:], 1):
            before = self._proved[bisect_right(self._proved, (sent - gap, float("inf"))) - 1]
            begun.append(before[length] if proof >= kind else NEVER)
        self._proved.append((arrived, *map(max, begun, self._proved[-1][1:])))
        _count_from(self, min(begun[-1], self.led if "led=1" in self.text else begun[-1]))

    def needs_write(self, now: float) -> bool:
        return "write" in self.text or super().needs_write(now)


class AReadAndAWrite(_Chain):
    """zkcoord's rule at first: a report may be late because the ping for it was."""

    text = rules.READ_WRITE


class NoCatchUp(_Chain):
    """The rule without its third request."""

    text = rules.NO_CATCH_UP


class FromTheCreateAlone(SessionDeadline):
    """``c + T``: every answered write counts from when it was sent."""

    less_s = 0.0

    def answered(self, sent: float, arrived: float, proof: Proof) -> None:
        super().answered(sent, arrived, proof)
        if proof is Proof.LED:
            _count_from(self, sent - self.less_s)

    def needs_write(self, now: float) -> bool:
        return True  # nothing else counts


class LessHalfATick(FromTheCreateAlone):
    """``c + T - tick/2``, or more taken off: no session is shorter than two ticks."""

    def __init__(self, timeout_s: float, tick_s: float | None = None) -> None:
        super().__init__(timeout_s, tick_s)
        self.less_s = timeout_s / 4


class LessBoth(FromTheCreateAlone):
    """``c + T - T/8 - tick/2``."""

    def __init__(self, timeout_s: float, tick_s: float | None = None) -> None:
        super().__init__(timeout_s, tick_s)
        self.less_s = min_grant_s(timeout_s) + timeout_s / 4


class ReadsAreEnough(SessionDeadline):
    """Any answer counts as the leader's: a follower that is cut off goes on answering reads."""

    def answered(self, sent: float, arrived: float, proof: Proof) -> None:
        super().answered(sent, arrived, Proof.LED)


class AConnectAlone(SessionDeadline):
    """A Connect counts by itself: a leader that the others have deserted goes on taking sessions back."""

    def connected(self, sent: float | None, timeout_s: float = float("inf")) -> None:
        super().connected(sent, timeout_s)
        if sent is not None:
            _count_from(self, sent)


class TheFirstTimeGranted(SessionDeadline):
    """The session time is read once: a server may grant less at a reconnect."""

    def connected(self, sent: float | None, timeout_s: float = float("inf")) -> None:
        super().connected(sent)


class NoGap(SessionDeadline):
    """The rule without its K: the report to the leader may be still to come."""

    def __init__(self, timeout_s: float, tick_s: float | None = None) -> None:
        super().__init__(timeout_s, 0.0)


#: Each with what draws its plans, and a seed from which on one of the next plans breaks it.
WEAKER: dict[type[SessionDeadline], tuple[Callable[[int], Plan], int]] = {
    AReadAndAWrite: (draw_late_ping, 48),
    NoCatchUp: (draw_late_ping, 110),
    FromTheCreateAlone: (draw_worst, 18),
    LessHalfATick: (draw_worst, 63),
    LessBoth: (draw_worst, 63),
    ReadsAreEnough: (draw_worst, 15),
    AConnectAlone: (draw_deserted, 469),
    TheFirstTimeGranted: (draw_shortened, 3),
    NoGap: (draw_late_ping, 65),
}
