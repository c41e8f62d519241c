"""Which names a job remembers, and what that costs. In virtual time, from 4 January on."""

import json
import re
from collections import Counter

import pytest

from zkcoord import ConfigError, quote, unquote
from zkcoord.recipes import RunOnce, SlotName, once
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.znodes import Deadline

PATH, DAY_S = "/job", 86_400


@pytest.fixture
def run(virtual, memory):
    def start(name, **options):
        virtual.sleep(0.01)
        return RunOnce(PATH, client=memory.url, **options).run(id, slot=SlotName(name)).ran

    return start


@pytest.fixture
def store(virtual, memory):
    return Job(PATH, memory.url).store


def add_names(virtual, store, names):
    """Write finished slots as 1.5.4 does."""
    done = json.dumps({"v": 1, "recipe": "run-once", "outcome": "done", "attempt": 1}).encode()
    Job(PATH, store._server).ensure_record()
    for name in names:
        virtual.sleep(0.002)
        store.put(f"{PATH}/slot-{quote(name)}", None, done, Deadline(None))


def kept(store):
    return {unquote(name[5:]) for name in store.children(PATH, Deadline(None))}


def numbered(*limits):
    return [f"n{number}" for number in range(*limits)]


@pytest.mark.parametrize(("options", "runs_again"), [({}, False), ({"remember": 30 * DAY_S}, True)])
def test_finished_name_stays_unless_remember_is_given(virtual, run, options, runs_again):
    assert run("2026-11", **options)
    assert run("2026-12", **options)
    virtual.sleep(40 * DAY_S)
    assert run("2027-01", **options)

    assert runs_again == run("2026-11", **options)


@pytest.mark.slow
def test_job_keeps_the_newest_thousand_and_all_of_thirty_days(virtual, store, run):
    add_names(virtual, store, numbered(1_600))
    virtual.sleep(29 * DAY_S)
    assert all(map(run, numbered(1_600, 1_650)))
    assert 1_650 == len(kept(store))

    virtual.sleep(2 * DAY_S)
    assert all(map(run, numbered(1_650, 1_800)))

    assert {*numbered(800, 1_800)} <= kept(store)
    assert len(kept(store)) <= 1_020


@pytest.mark.slow
@pytest.mark.parametrize("count", [10, 900, 3_000])
def test_run_neither_lists_nor_reads_the_names_that_must_stay(virtual, store, run, monkeypatch, count):
    add_names(virtual, store, numbered(count))
    run("first")
    seen, kind = Counter(), type(store)
    read = kind.read
    monkeypatch.setattr(kind, "children", lambda *_: seen.update(["list"]) or [])
    monkeypatch.setattr(
        kind,
        "read",
        lambda self, paths, *more, **named: seen.update(paths) or read(self, paths, *more, **named),
    )

    assert all(run(f"new{number}") for number in range(50))

    assert [] == [what for what in seen if what == "list" or re.search(r"slot-n\d", what)]


def test_runs_of_a_schedule_forget_their_own_slots_and_no_name(virtual, memory, store, run):
    daily = once(PATH, slot="CRON_TZ=UTC day", client=memory.url)(lambda: None)
    add_names(virtual, store, ["v1"])
    daily()
    run("2026-12-24")
    for _ in range(2):
        virtual.sleep(40 * DAY_S)
        daily()

    assert {"v1", "2026-12-24", "2027-03-25"} == kept(store)


@pytest.mark.slow
def test_runs_of_a_schedule_forget_the_surplus_of_names(virtual, memory, store):
    add_names(virtual, store, numbered(1_100))
    virtual.sleep(40 * DAY_S)
    once(PATH, slot="day", client=memory.url)(lambda: None)()

    assert {*numbered(100, 1_100)} == {name for name in kept(store) if name[0] == "n"}


@pytest.mark.parametrize(
    ("names", "is_refused"),
    [
        *(([name], True) for name in ("January", "invoices-jan", "Jan 4", "01-04", "W01", "week_1", "Q1")),
        (["01", "02", "03"], True),
        (["january-report", "february-report", "march-report"], True),
        *(
            ([name], False)
            for name in ("v42", "01", "2027-01", "Q1-2027", "January 2027", "dec-to-float", "grammar")
        ),
        (["01", "03", "04"], False),
        (["may-cleanup", "add-vat", "split-names"], False),
    ],
    ids=str,
)
def test_date_without_a_year_does_not_stop_in_silence(virtual, run, names, is_refused):
    began = virtual.wall()
    for name in names:
        assert run(name)
        virtual.sleep(31 * DAY_S)
    assert not run(names[0])
    virtual.sleep_until(began + 365 * DAY_S)

    if is_refused:
        with pytest.raises(ConfigError, match="put the year into the name"):
            run(names[0])
    else:
        assert not run(names[0])
