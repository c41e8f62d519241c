"""Slots that are names: a pause fails them, `forget` reopens one, and a job keeps the newest."""

import asyncio
import pickle
import re
import shlex
from datetime import timedelta

import pytest

from tests.support.waiting import PATIENCE_S
from zkcoord import ConfigError
from zkcoord._runtime import clock
from zkcoord.recipes import AsyncRunOnce, RunOnce, SlotFailedError, SlotName, once
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.znodes import Deadline


def migrate(path, name, work=lambda: "ran", *, is_async=False, **options):
    async def task():
        return work()

    decorate = once(path, slot=SlotName(name), attempts=1, **options)
    return asyncio.run(decorate(task)()) if is_async else decorate(work)()


@pytest.mark.parametrize("is_async", [False, True])
def test_paused_name_fails_unless_it_is_done(anywhere, path, zkcoord, caplog, is_async):
    migrate(path, "v1")
    assert 0 == zkcoord("pause", path, "--for", "1h", "--reason", "moving")[0]

    with pytest.raises(SlotFailedError, match=r"paused until .* \(moving\)"):
        migrate(path, "v2", is_async=is_async)
    assert (None, []) == (migrate(path, "v1", is_async=is_async), caplog.messages)
    assert None is migrate(path, "v2", is_async=is_async, fail_everywhere=False)
    assert "is paused" in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
def test_paused_name_fails_under_run_once(anywhere, path, zkcoord, caplog, is_async):
    def outcome(slot):
        if is_async:
            return asyncio.run(AsyncRunOnce(path).run(lambda _: asyncio.sleep(0), slot=slot)).outcome
        return RunOnce(path).run(id, slot=slot).outcome

    assert "ran" == outcome("v1")
    assert 0 == zkcoord("pause", path, "--for", "1h", "--reason", "moving")[0]

    with pytest.raises(SlotFailedError, match=r"paused until .* \(moving\)"):
        outcome("v2")
    assert ("done", []) == (outcome("v1"), caplog.messages)
    assert ["paused", "paused"] == [outcome("day"), outcome(None)]
    assert 0 == zkcoord("resume", path)[0]
    assert "ran" == outcome("v2")


@pytest.mark.parametrize("name", ["v2", "-Zoë's / 2"])
def test_advice_for_a_failed_name_reopens_only_that(anywhere, path, zkcoord, name):
    migrate(path, "v1")
    with pytest.raises(ZeroDivisionError):
        migrate(path, name, lambda: 1 / 0)
    with pytest.raises(SlotFailedError) as raised:
        migrate(path, name)
    advice = shlex.split(re.search("`zkcoord (forget .*?)`", raised.value.__notes__[0])[1])

    assert (0, f"slot {name} of {path}: forgotten\n") == zkcoord(*advice, "--yes")[:2]

    assert ["ran", None, None] == [migrate(path, one) for one in (name, name, "v1")]
    assert 0 == zkcoord("jobs", "--check", path)[0]


def test_forget_reopens_no_slot_by_mistake(anywhere, path, zkcoord):
    def forget(name, *more):
        return zkcoord("forget", path, "--slot-name", name, *more)[0]

    migrate(path, "v1")

    assert [64, 64, 64] == [forget("", "--yes"), forget("v2", "--yes"), forget("v1")]
    assert 1 == migrate(path, "v3", lambda: forget("v1", "--yes"))
    assert None is migrate(path, "v1")


def names_of(path):
    names = Job(path).store.children(path, Deadline(PATIENCE_S))
    return {name.removeprefix("slot-") for name in names if name.startswith("slot-")}


@pytest.mark.slow
def test_newest_names_stay_and_older_ones_go(anywhere, path, monkeypatch):
    """No server's clock can be moved on, so here each name is old at once."""
    monkeypatch.setattr("zkcoord.recipes._jobs.retention.KEPT_NAMES", 20)
    monkeypatch.setattr("zkcoord.recipes._jobs.retention.REMEMBER_S", 0.0)
    job = RunOnce(path)
    for number in range(60):
        assert job.run(id, slot=f"n{number}").ran

    assert {f"n{number}" for number in range(40, 60)} <= names_of(path)
    assert len(names_of(path)) < 40


@pytest.mark.parametrize("anywhere", ["sqlite"], indirect=True)
@pytest.mark.parametrize("options", [{}, {"remember": timedelta(days=30)}], ids=str)
def test_pickle_keeps_whether_remember_was_given(anywhere, path, monkeypatch, options):
    job = pickle.loads(pickle.dumps(RunOnce(path, **options)))
    job.run(id, slot=SlotName("May"))
    now = clock.local()
    monkeypatch.setattr(clock, "local", lambda: now + timedelta(days=365))

    if options:
        assert not job.run(id, slot=SlotName("May")).ran
    else:
        with pytest.raises(ConfigError, match="put the year into the name"):
            job.run(id, slot=SlotName("May"))
