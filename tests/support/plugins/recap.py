"""
A plugin for pytest that keeps the first failures of a run in a few lines, in ``.pytest_cache/d/recap/RUN``.

`.ci/run` ends with them: by then, the reports of later runs may have pushed the first out of a log.
"""

from pathlib import Path

import pytest

#: So many failures are kept, and so many characters of what each says.
MOST_FAILURES, MOST_CHARACTERS = 3, 300


def _in_short(report) -> str:
    crash = getattr(report.longrepr, "reprcrash", None)
    said = f"{Path(crash.path).name}:{crash.lineno}: {crash.message}" if crash else str(report.longrepr)
    return f"FAILED {report.nodeid} - {' '.join(said.split())[:MOST_CHARACTERS]}\n"


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    run = config.getoption("run")
    if not run or not hasattr(config, "cache") or hasattr(config, "workerinput"):
        return
    failures = [*terminalreporter.stats.get("failed", ()), *terminalreporter.stats.get("error", ())]
    lines = [f"the {run} run, failures: {len(failures)}\n", *map(_in_short, failures[:MOST_FAILURES])]
    (config.cache.mkdir("recap") / run).write_text("".join(lines), encoding="utf-8")
