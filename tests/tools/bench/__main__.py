"""``python -m tests.tools.bench``: measure zkcoord beside its peers, on a ZooKeeper of its own, in one run."""

import json
import os
import platform
import shutil
import sys
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import click

from tests.tools.bench import (
    batches,
    bursts,
    claimers,
    databases,
    giving_up,
    listings,
    lock_options,
    loops,
    permits,
    redis_threads,
    reservations,
    stores,
    timers,
    unique_tasks,
    usage,
    work_queues,
)
from tests.tools.bench import cases as general
from tests.tools.bench.cases import QUICK, Case, Size
from tests.tools.bench.processes import Lab
from tests.tools.bench.report import draw, table
from tests.tools.bench.revisions import beside, cases_against

CASES = general.CASES | stores.CASES | permits.CASES | timers.CASES | usage.CASES | listings.CASES
CASES |= bursts.CASES | loops.CASES | databases.CASES | giving_up.CASES | batches.CASES | claimers.CASES
CASES |= redis_threads.CASES | reservations.CASES | unique_tasks.CASES | {"work-queue": work_queues.RATE}
CASES |= lock_options.CASES

#: The cases that have a figure in docs/concepts/performance.md. By default, each takes at least five turns.
PAGE = (
    *("cycle", "sql", "sql-free"),
    *("asyncio", "read-mostly", "semaphore", "contended-2", "contended-8", "tls-cycle", "tls-2"),
    *("usage-new-redis", "loop-50", "redis-waiters-32", "redis-waiters-64"),
    *("usage-new-postgres", "sql-fsync", "usage-threads", "stores-8", "sql-mariadb", "stores-pooler"),
    *("imports", "commands", "timer-crowd", "unique", "unique-2ms"),
    "work-queue",  # last, because its backlogs stay on the server
)


def _version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "not installed"


def measure(
    cases: dict[str, Case], size: Size, only: tuple[str, ...] = (), against: str | None = None
) -> dict[str, Any]:
    """Measure cases; returns what is written as JSON."""
    packages = ("zkcoord", "kazoo", "aiozk", "redis", "python-redis-lock", "apscheduler")
    result: dict[str, Any] = {
        "machine": {"python": sys.version.split()[0], "system": platform.platform(), "cores": os.cpu_count()},
        "versions": {package: _version(package) for package in packages},
        "cases": {},
    }
    with Lab() as lab:
        for number, (name, case) in enumerate(cases.items(), 1):
            click.echo(f"{number}/{len(cases)} {name}: {case.about}", err=True)
            if case.program is not None and shutil.which(case.program) is None:
                click.echo(f"left out: {case.program} is not installed", err=True)
                continue
            wanted = [subject for subject in case.subjects if not only or subject in only]
            if name != "imports":
                wanted = [subject for subject in wanted if lab.has(subject)]
            figures = case.run(lab, tuple(wanted), size)
            result["cases"][name] = {"about": case.about, "against": against, "figures": figures}
            click.echo(table({"cases": {name: result["cases"][name]}}), err=True)
    return result


@click.command()
@click.option(
    "--case", "names", multiple=True, type=click.Choice(list(CASES)), help="Only this one; repeatable."
)
@click.option(
    "--page", is_flag=True, help="The cases of the manual's Performance page. fsync uses the disk of $TMPDIR."
)
@click.option("--subject", "only", multiple=True, help="Only this one; repeatable.")
@click.option(
    "--against",
    metavar="REVISION",
    help="Also this git revision; without --case, a free lock and hand-overs.",
)
@click.option("--quick", is_flag=True, help="A moment of everything, to see that it works.")
@click.option(
    "--rounds", type=int, default=Size.rounds, show_default=True, help="Turns that the subjects take."
)
@click.option("--json", "target", type=click.Path(path_type=Path), help="Write the figures here.")
@click.option("--plots", type=click.Path(path_type=Path), help="Draw plots into this directory.")
@click.option(
    "--from", "source", type=click.Path(exists=True, path_type=Path), help="Measured before: only report."
)
def main(
    names: tuple[str, ...],
    page: bool,
    only: tuple[str, ...],
    against: str | None,
    quick: bool,
    rounds: int,
    target: Path | None,
    plots: Path | None,
    source: Path | None,
) -> None:
    """Measure zkcoord and every peer that is installed, in turns, and print medians and ratios."""
    if page:
        names += PAGE
    if against is not None and (source or (only and not names)):
        raise click.UsageError("--against does not go with --from, and with --subject only for a --case")
    size = QUICK if quick else Size(rounds=rounds)
    if source is not None:
        result = json.loads(source.read_text("utf-8"))
    elif against is not None:
        chosen = {name: CASES[name] for name in names}
        with beside(against, chosen) if chosen else cases_against(against) as cases:
            result = measure(cases, size, only, against)
    else:
        result = measure({name: CASES[name] for name in names or CASES}, size, only)
    if target is not None:
        target.write_text(json.dumps(result, indent=1) + "\n", "utf-8")
    if plots is not None:
        draw(result, plots, only if source else ())
    click.echo(table(result))


if __name__ == "__main__":
    main()
