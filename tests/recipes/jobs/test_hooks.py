"""``on_end=``, and the other options that give a function what a command has."""

import asyncio
import contextvars
import json
import pickle
import sys

import pytest

from zkcoord import ConfigError
from zkcoord.recipes import AsyncRunOnce, RunOnce, SlotEnd, SlotFailedError, SlotName, once

NAME = SlotName("a")


@pytest.fixture(params=["once", "async once", "RunOnce", "AsyncRunOnce"])
def call(request, memory):
    """``call(work, **options)`` makes one attempt, and gives its result."""

    def run(work, **options):
        async def task(*_):
            return work()

        options = {"client": memory.url, "attempts": 1, **options}
        if request.param == "once":
            return once("/a", slot=NAME, **options)(work)()
        if request.param == "async once":
            return asyncio.run(once("/a", slot=NAME, **options)(task)())
        if request.param == "RunOnce":
            return RunOnce("/a", **options).run(lambda _: work(), slot=NAME).value
        return asyncio.run(AsyncRunOnce("/a", **options).run(task, slot=NAME)).value

    return run


@pytest.fixture(params=["plain", "coroutine", "lambda with a coroutine"])
def hook(request, virtual):
    """``hook(act, takes_s)`` makes a hook of each kind."""

    def make(act, takes_s=0.0):
        async def task(end):
            await asyncio.sleep(takes_s)
            act(end)

        if request.param == "plain":
            return lambda end: virtual.sleep(takes_s) or act(end)
        return task if request.param == "coroutine" else lambda end: task(end)  # noqa: PLW0108

    return make


def raising(error):
    def work(*_):
        raise error

    return work


def test_hook_gets_the_error_and_the_context_after_the_release(call, hook, memory):
    error, seen, variable = OSError("full"), [], contextvars.ContextVar("request")
    variable.set(7)
    with pytest.raises(OSError, match="full"):
        call(
            raising(error), on_end=hook(lambda end: seen.append((end, variable.get(), memory.steps["drop"])))
        )

    assert [(SlotEnd("/a", "a", "failed", 1, 1, error), 7, 1)] == seen


@pytest.mark.parametrize("act", [raising(OSError()), lambda _: sys.exit(3)])
def test_failure_of_a_hook_is_logged_and_changes_nothing(call, hook, caplog, act):
    assert ["sent", None] == [call(lambda: "sent", on_end=hook(act)) for _ in range(2)]
    assert 1 == caplog.text.count("on_end failed for slot a (done)")


@pytest.mark.parametrize(("options", "limit_s"), [({}, 30), ({"on_end_timeout": 2}, 2)])
def test_hook_has_a_time_limit(call, hook, virtual, caplog, options, limit_s):
    began = virtual.now
    assert "sent" == call(lambda: "sent", on_end=hook(id, 1_000), **options)
    assert virtual.now - began == pytest.approx(limit_s, abs=0.5)
    assert "TimeoutError" in caplog.text


def test_hook_hears_of_a_last_attempt_that_is_interrupted(call):
    seen = []
    with pytest.raises(KeyboardInterrupt):
        call(raising(KeyboardInterrupt()), on_end=seen.append)
    assert ["failed"] == [end.outcome for end in seen]


@pytest.mark.parametrize(
    ("error", "plain", "kept"),
    [
        (OSError("the disk is full"), "OSError", "OSError\nOSError: the disk is full"),
        (SystemExit("no disk"), "exit code 1", "exit code 1\nno disk"),
        (ValueError("x" * 5_000 + "!"), "ValueError", f"ValueError\n{'x' * 988}!"),
        (ValueError("\udcff\0"), "ValueError", "ValueError\nValueError: \udcff\0"),
    ],
    ids=range(4),
)
@pytest.mark.parametrize("is_kept", [False, True])
def test_text_of_an_error_is_stored_only_if_asked_for(call, memory, error, plain, kept, is_kept):
    with pytest.raises(type(error)):
        call(raising(error), keep_output=is_kept)

    (run,) = json.loads(memory.lock_states["/a/lock"].records["/a"].data)["runs"]
    assert (kept if is_kept else plain) == run["error"]


def test_function_gets_its_grant_slot_and_attempt_beside_a_template(memory):
    @once("/{tenant}", slot="hour", client=memory.url, grant="held", slot_arg="hour", attempt="number")
    def bill(tenant, *, held, hour, number):
        held.check()
        return held.path, hour, number

    assert ("/north/lock", "2027-01-04T12Z", 1) == bill("north")


def test_run_once_gives_up_only_with_attempts(memory):
    job = pickle.loads(pickle.dumps(RunOnce("/a", client=memory.url, attempts=2, keep_output=True)))
    for _ in range(2):
        with pytest.raises(OSError, match="full"):
            job.run(raising(OSError("full")), slot=NAME)

    with pytest.raises(SlotFailedError, match=r"last of 2 attempts at slot a has failed on .*: OSError"):
        job.run(id, slot=NAME)
    assert job.run(id, slot=NAME, again=True).ran


@pytest.mark.parametrize(
    "wrong",
    [
        {"on_end": "mail root"},
        {"on_end": lambda: None},
        {"on_end": lambda end: (yield)},
        {"on_end_timeout": 0},
        {"on_end_timeout": None},
        {"retry_delay": -1},
        {"retry_delay": "10"},
        {"max_hold": 0},
        {"attempts": 0},
    ],
    ids=lambda wrong: next(iter(wrong)),
)
def test_wrong_option_is_refused_at_once(wrong):
    for make in (lambda: once("/a", slot="day", **wrong), lambda: RunOnce("/a", **wrong)):
        with pytest.raises(ConfigError, match=next(iter(wrong))):
            make()


@pytest.mark.parametrize(
    "wrong",
    [
        {"grant": True},
        {"grant": "other"},
        {"attempt": "other"},
        {"slot_arg": "a b"},
        {"grant": "one", "slot_arg": "one"},
    ],
)
def test_argument_that_the_function_cannot_take_is_refused_at_once(wrong):
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        once("/a", slot="day", **wrong)(lambda one: None)


def test_hook_of_run_once_needs_a_slot(memory):
    with pytest.raises(ConfigError, match="need a slot"):
        RunOnce("/a", client=memory.url, on_end=print).run(id)
