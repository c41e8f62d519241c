"""The page, the alerts and the dashboard for Prometheus speak of metrics that there are."""

import json
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from click import Context
from prometheus_client import CollectorRegistry
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from zkcoord._lock.members import LeaseClient, sole_holder
from zkcoord._stores.zookeeper.monitoring.table import LockRow
from zkcoord.cli.app import cli
from zkcoord.cli.commands.jobs import JobStatus
from zkcoord.cli.commands.queues import WorkQueueCounts
from zkcoord.cli.common.liveness import HolderNote
from zkcoord.cli.common.rate_limits import RateLimitMember
from zkcoord.cli.common.shards import ShardOwnership
from zkcoord.cli.exporter.metrics import LockCollector
from zkcoord.cli.exporter.scrape import ScrapeResult
from zkcoord.recipes._jobs.slots import JobAttempt, JobHistory, SlotState
from zkcoord.recipes._rate_limit.usage import WindowUsage

HOWTO = Path(__file__).resolve().parents[2] / "docs" / "howto"
METRIC = re.compile(r"zkcoord_[a-z_]+[a-z]")

#: From the processes themselves, by way of OpenTelemetry (docs/howto/prometheus.md).
OF_PROCESSES = {"zkcoord_losses_total", "zkcoord_reason", "zkcoord_waiters"}


class Scraper:
    """Has found one lock of which everything is known."""

    def scrape(self) -> ScrapeResult:
        now = datetime.now(UTC)
        holder = replace(sole_holder("/a", 7, b""), client=LeaseClient(silent_s=2.0))
        row = LockRow("/a", "curator", 1, 1, now, now, 5, (holder,))
        run = JobAttempt("v1", 0.0, 0.0, 1, SlotState.DONE, "host-1", 0.0, 1.0)
        # Two readers of one lock.
        notes = tuple(HolderNote("/a", "copying", now - timedelta(seconds=ago), None) for ago in (3, 60, 5))
        jobs = (JobStatus("/b", JobHistory((run,), failures=1, failed_at=0.0)),)
        backlogs = (WorkQueueCounts("/c", 3, 1, 2),)
        paused = LockRow("/d", "reservation", 1, 1, now, now, None, (replace(holder, kind="pause"),))
        rate_limit = RateLimitMember(
            "/f", "", "rate", 0, 0, True, 0, windows=(WindowUsage("main", 1, 2, 60),)
        )
        reservations = paused, LockRow("/f", "reservation", 1, 0, None, None, None, (rate_limit,))
        more = {
            "queue_counts": backlogs,
            "reservations": reservations,
            "partitioners": (ShardOwnership("/e", 2, ()),),
        }
        return ScrapeResult(None, 0.1, 3, 0.01, 0.0, 2, 0, now, (row,), (1, 1), 0, jobs, notes=notes, **more)


def samples() -> list[Sample]:
    collector: Collector = LockCollector(Scraper(), "/", None)  # type: ignore[arg-type]
    registry = CollectorRegistry()
    registry.register(collector)
    return [sample for family in registry.collect() for sample in family.samples]


def metrics() -> set[str]:
    return {sample.name for sample in samples()}


def test_each_series_has_one_value() -> None:
    found = {(one.name, *one.labels.items()): one.value for one in samples()}

    assert len(samples()) == len(found)
    assert 60.0 == found["zkcoord_note_age_seconds", ("path", "/a")]


def test_page_has_every_metric_and_no_other() -> None:
    page = (HOWTO / "prometheus.md").read_text("utf-8")
    assert metrics() == set(METRIC.findall(page))


def test_alerts_ask_for_metrics_that_there_are() -> None:
    text = (HOWTO / "prometheus" / "alerts.yaml").read_text("utf-8")
    asked = {name for line in re.findall(r"expr: (.*)", text) for name in METRIC.findall(line)}

    assert text.count("- alert:") == text.count("expr:") == text.count("summary:") == text.count("action:")
    assert asked
    assert asked <= metrics() | OF_PROCESSES


def test_alerts_name_commands_that_there_are() -> None:
    text = (HOWTO / "prometheus" / "alerts.yaml").read_text("utf-8")
    named = {
        name for line in re.findall(r"action: (.*)", text) for name in re.findall(r"zkcoord ([a-z-]+)", line)
    }

    assert {"doctor", "holders"} <= named <= set(cli.list_commands(Context(cli)))


def test_dashboard_asks_for_metrics_that_there_are() -> None:
    dashboard = json.loads((HOWTO / "prometheus" / "dashboard.json").read_text("utf-8"))
    asked = {
        name
        for panel in dashboard["panels"]
        for target in panel["targets"]
        for name in METRIC.findall(target["expr"])
    }
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])
    assert asked <= metrics() | OF_PROCESSES
    assert "zkcoord_losses_total" in asked
    assert {"zkcoord_queue_items", "zkcoord_queue_dead"} <= asked
