"""A plugin for pytest that says what the machine lacks before the run, and prints the tables after it."""

from collections import Counter
from typing import NamedTuple

import pytest

from tests.promises.network.hosts import missing

LEGEND = """\
Each row has the slower of two processes. Seconds count from a usable store.
next: to the next lock. steady: to the first lock after which no request fails; the target applies to this.
failed: requests since the fault began. holder: what became of the lock that was held then."""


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


def pytest_configure():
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
    left_out = {text for report in reports for name, text in report.user_properties if name == "left out"}
    for text in sorted(left_out):
        terminalreporter.line(f"not run: {text}", yellow=True)
