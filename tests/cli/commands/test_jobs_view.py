"""What `zkcoord jobs` shows, by what a job's znode says."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from zkcoord.cli.commands.jobs import JobStatus, job_of, jobs_view, runs_view
from zkcoord.recipes._jobs.slots import JobAttempt, JobHistory, SlotState, slot_at

BEGAN = datetime(2026, 12, 1, 1, 30, tzinfo=UTC)


def job(path, *runs, every="day", is_held=False):
    history = JobHistory()
    for number, (state, error) in enumerate(runs, 1):
        slot = slot_at(every or "v1", BEGAN)
        run = JobAttempt(
            slot.name, slot.due, slot.asked, number, SlotState.RUNNING, "host-1", BEGAN.timestamp()
        )
        history = history.add(run, slot.schedule)
        if state is not SlotState.RUNNING:
            history = history.with_last_ended(state, 75.0, error)
    return JobStatus(path, history, is_held)


def rows(view):
    return [tuple(view.plain_fields(entry)) for entry in view.rows]


def test_missing_jobs_come_first_then_those_that_failed():
    done, failed, running = (
        (SlotState.DONE, None),
        (SlotState.FAILED, "exit code 2\nfull\x1b disk\n \n"),
        (SlotState.RUNNING, None),
    )
    jobs = [
        job("/a", done, every=None),
        job("/b", running, every=None, is_held=True),
        job("/c", failed, every=None),
        job("/d", done),
        job("/e", failed, running, every=None),
    ]
    tomorrow = BEGAN + timedelta(hours=28)

    assert [
        ("/d", "missing", "2026-12-01 01:30:00Z", "1m15s", "host-1", "2026-12-01", "1", "-", "-"),
        ("/c", "failed", "2026-12-01 01:30:00Z", "1m15s", "host-1", "v1", "1", "-", "full\\x1b disk"),
        ("/e", "died", "2026-12-01 01:30:00Z", "-", "host-1", "v1", "2", "failed", "-"),
        ("/b", "running", "2026-12-01 01:30:00Z", "-", "host-1", "v1", "1", "-", "-"),
        ("/a", "done", "2026-12-01 01:30:00Z", "1m15s", "host-1", "v1", "1", "-", "-"),
    ] == [row[:9] for row in rows(jobs_view(jobs, "/", tomorrow))]
    assert "done" == rows(jobs_view(jobs[3:4], "/", BEGAN + timedelta(hours=26)))[0][1]


def test_runs_of_one_job_come_newest_first():
    one = job("/a", (SlotState.FAILED, "exit code 2"), (SlotState.DONE, None))
    assert [("done", "2"), ("failed", "1")] == [(row[1], row[5]) for row in rows(runs_view(one, BEGAN))]


def test_only_jobs_that_have_run_are_jobs():
    history = job("/a", (SlotState.DONE, None)).history
    text = json.dumps({"v": 1, "recipe": "run-once", **history.fields()}).encode()
    assert JobStatus("/a", history) == job_of("/a", text)
    for other in (b"", b"{", b'{"v":1,"recipe":"run-once"}', text.replace(b"run-once", b"counter")):
        assert None is job_of("/a", other)


@pytest.mark.parametrize(
    "wrong",
    [
        {"state": "asked"},
        {"began": "x"},
        {"began": 1e300},
        {"took": float("nan")},
        {"host": 5},
        {"error": 5},
        {"slot": None},
        {"asked": []},
    ],
    ids=str,
)
def test_one_strange_znode_does_not_hide_all_jobs(wrong):
    """Nor does it end the scrapes of the exporter."""
    fields = job("/a", (SlotState.DONE, None), (SlotState.FAILED, "exit code 2")).history.fields()
    fields["runs"][1] |= wrong

    found = job_of("/a", json.dumps({"v": 1, "recipe": "run-once", **fields}).encode())

    assert ["done"] == [one["state"] for one in (entry.data for entry in jobs_view([found], "/", BEGAN).rows)]


@pytest.mark.parametrize("wrong", [{"runs": 5}, {"runs": [5]}, {"every": []}], ids=str)
def test_strange_history_is_none(wrong):
    assert job_of("/a", json.dumps({"v": 1, "recipe": "run-once", **wrong}).encode()) is None
