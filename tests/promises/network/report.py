"""A plugin for pytest that says what the machine lacks before the run, and prints the tables after it."""

from collections import Counter
from typing import NamedTuple

import pytest

from tests.promises.network.hosts import missing

LEGEND = """\
Each row has the slower of two processes. Seconds count from a usable store.
next: to the next lock. steady: to the first lock after which no request fails; the target applies to this.
failed: requests since the fault began. holder: what became of the lock that was held then."""


LEGEND_OF_TIMEOUTS = """\
Each figure stands beside its limit. seconds: from a usable store to the end of the operation.
frozen: the longest pause of another thread or greenlet. sessions: those that stay, unless a NAT has forgotten them."""


class Row(NamedTuple):
    """How one client has done with one front end."""

    client: str
    next_lock_s: float
    recovery_s: float
    target_s: float
    failed: int
    asked: int
    is_lost: bool

    @classmethod
    def of(cls, client, histories, struck_at, usable_at, target_s):
        return cls(
            client,
            max(history.next_lock_s(usable_at) for history in histories),
            max(history.recovery_s(usable_at) for history in histories),
            target_s,
            sum(len(history.find("failed", after=struck_at)) for history in histories),
            sum(len(history.find("asked", after=struck_at)) for history in histories),
            any(history.find("lost", path="held") for history in histories),
        )

    @property
    def is_late(self):
        return self.recovery_s > self.target_s

    def __str__(self):
        seconds = f"{self.next_lock_s:6.1f}{self.recovery_s:8.1f}{self.target_s:8.0f}"
        verdict = ("lost" if self.is_lost else "kept") + "  MISSED" * self.is_late
        return f"{self.client:37}{seconds}{self.failed:5}/{self.asked:<4} {verdict}"


class Cell(NamedTuple):
    """How one operation of `timeouts` has done with one front end."""

    name: str
    seconds: float
    most_s: float
    frozen_s: float
    most_frozen_s: float
    sessions: int
    most_sessions: int
    error: str

    @property
    def has_failed(self):
        is_late = self.seconds > self.most_s or self.frozen_s > self.most_frozen_s
        return is_late or self.sessions > self.most_sessions or bool(self.error)

    def __str__(self):
        times = f"{self.seconds:6.1f}/{self.most_s:<4.1f}{self.frozen_s:6.1f}/{self.most_frozen_s:<4.1f}"
        verdict = f"  FAILED {self.error:.70}" * self.has_failed
        return f"{self.name:28}{times}{self.sessions:6}/{self.most_sessions}{verdict}"


def pytest_configure():
    pytest.register_assert_rewrite("tests.promises.network.timeouts")
    if lacks := missing():
        raise pytest.UsageError(f"this run needs root, iproute2 and nftables; missing: {', '.join(lacks)}")


def pytest_terminal_summary(terminalreporter):
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    cells = {
        report.nodeid.partition("[")[2].partition("]")[0]: dict(report.user_properties)
        for report in sorted(reports, key=lambda report: report.nodeid)
    }
    terminalreporter.section("seconds to recovery")
    terminalreporter.line(f"{'cell':26}{'client':37}  next  steady  target   failed  holder")
    for cell, results in cells.items():
        for row in results.get("rows", ()):
            terminalreporter.line(f"{cell:26}{Row(*row)}")
    terminalreporter.line(LEGEND)
    terminalreporter.section("sessions on the servers, before and after the clients' exit")
    terminalreporter.line(f"{'cell':26}before  after")
    for cell, results in cells.items():
        if "sessions" in results:
            before, left = results["sessions"]
            reasons = "".join(f"  {count}: {why or 'LEAKED'}" for why, count in Counter(left).items())
            terminalreporter.line(f"{cell:26}{before:6}{len(left):7}{reasons}")
    terminalreporter.section("PostgreSQL's timeouts")
    terminalreporter.line(f"{'situation':22}{'front end and operation':28}   seconds     frozen  sessions")
    for situation, results in cells.items():
        for cell in results.get("cells", ()):
            terminalreporter.line(f"{situation:22}{Cell(*cell)}")
    terminalreporter.line(LEGEND_OF_TIMEOUTS)
    left_out = {text for report in reports for name, text in report.user_properties if name == "left out"}
    for text in sorted(left_out):
        terminalreporter.line(f"not run: {text}", yellow=True)
