"""A job whose record was emptied is damaged, and not absent: its monitor must not fall silent."""

import pytest

from tests.support.waiting import PATIENCE_S
from zkcoord.recipes import RunOnce
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.znodes import Deadline


def empty(path):
    store = Job(path).store
    (found,) = store.read([path], Deadline(PATIENCE_S), is_fresh=True)
    assert store.put(path, found, b"", Deadline(PATIENCE_S))


def test_check_fails_until_the_next_run(anywhere, path, zkcoord):
    RunOnce(f"{path}/fine").run(id, slot="1")
    with pytest.raises(ZeroDivisionError):
        RunOnce(f"{path}/bad").run(lambda grant: 1 / 0, slot="1")
    empty(f"{path}/bad")

    code, _, err = zkcoord("jobs", "--check", path)
    assert (1, True) == (code, f"the record of {path}/bad is damaged" in err)

    RunOnce(f"{path}/bad").run(id, slot="2")
    assert 0 == zkcoord("jobs", "--check", path)[0]


def test_directory_above_a_forgotten_job_is_none(anywhere, path, zkcoord):
    for name in ("fine", "slot-machine", "slot-machine/below"):
        RunOnce(f"{path}/{name}").run(id, slot="1")
    assert 0 == zkcoord("forget", "--yes", f"{path}/slot-machine")[0]

    assert 0 == zkcoord("jobs", "--check", path)[0]


def test_forget_ends_the_alert(anywhere, path, zkcoord):
    for name in ("fine", "retired"):
        RunOnce(f"{path}/{name}").run(id, slot="1")
    empty(f"{path}/retired")

    assert 0 == zkcoord("forget", "--yes", f"{path}/retired")[0]
    assert 0 == zkcoord("jobs", "--check", path)[0]


def test_forget_refuses_a_plain_directory(anywhere, path, zkcoord):
    RunOnce(f"{path}/slot-machine").run(id, slot="1")

    code, _, err = zkcoord("forget", "--yes", path)
    assert (64, True) == (code, "there is no job" in err)
