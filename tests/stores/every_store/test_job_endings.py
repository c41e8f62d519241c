"""One table: each way in which an attempt can end, under each caller, on each store."""

import asyncio
import os
import signal
import sys
from concurrent.futures import wait
from contextlib import nullcontext
from functools import partial

import pytest

from tests.support.subprocesses import cli
from tests.support.waiting import ANSWER_S, PATIENCE_S, in_thread, wait_until
from zkcoord import GrantLostError, configure
from zkcoord.recipes import AsyncRunOnce, RunOnce, SlotFailedError, SlotName, once
from zkcoord.recipes._jobs.jobs import Job
from zkcoord.znodes import Deadline

NAME = SlotName("a")
COMMAND = pytest.param(
    "command", marks=[pytest.mark.system, pytest.mark.skipif(os.name != "posix", reason="needs POSIX")]
)
FUNCTIONS = ("once", "async once", "RunOnce", "AsyncRunOnce")

#: ending: what befalls the attempt, what the work then does, the exit code, and the stored state and error.
TABLE = {
    "done": (None, "return", 0, "done", None),
    "exit 0": (None, "exit 0", 0, "done", None),
    "exit 3": (None, "exit 3", 3, "failed", "exit code 3"),
    "stopped": (None, "stop", 130, "failed", "exit code 130|KeyboardInterrupt|CancelledError"),
    "done without records": ("forget", "return", 0, "done", None),
    "exit 3 without records": ("forget", "exit 3", 3, "failed", "exit code 3"),
    "done, and the loss is unseen": ("break", "return", 0, "done", None),
    "the loss is seen": ("break", "wait", 75, "failed", "exit code 75|GrantLostError"),
}


class Attempt:
    """One call with one attempt. Its work says that it has begun, and waits for an order, in files."""

    def __init__(self, caller, hosts, path, folder, *options):
        self.began, self.order, self.heard = (folder / name for name in ("began", "order", "heard"))
        self.process = None
        if caller == "command":
            work = f"touch {self.began}; until [ -s {self.order} ]; do sleep 0.02; done; . {self.order}"
            hook = f"echo $ZKCOORD_OUTCOME $ZKCOORD_EXIT_CODE >> {self.heard}"
            words = (
                "run",
                "--slot-name",
                NAME,
                "--attempts=1",
                "--on-end",
                hook,
                *options,
                path,
                "sh",
                "-c",
                work,
            )
            self.process = cli.start(hosts, *words)
            self.call = in_thread(lambda: cli.finish(self.process)[0])
        else:
            self.call = in_thread(self._code, caller, path)

    def tell(self, order):
        if self.process and order == "stop":
            self.process.send_signal(signal.SIGINT)
        else:
            line = {"return": "true", "wait": "sleep 100"}.get(order, order) if self.process else order
            self.order.with_suffix(".new").write_text(line)
            self.order.with_suffix(".new").rename(self.order)

    def _next(self):
        """Blocks an event loop too, so that nothing can cancel the work meanwhile."""
        self.began.touch()
        wait_until(self.order.exists)
        if (order := self.order.read_text()).startswith("exit"):
            sys.exit(int(order[5:]))
        return order

    def _plain(self, grant):
        if (order := self._next()) == "stop":
            raise KeyboardInterrupt
        if order == "wait":
            grant.lost.wait(PATIENCE_S)

    async def _task(self, grant):
        if (order := self._next()) == "stop":
            asyncio.current_task().cancel()
        if order != "return":
            await asyncio.sleep(PATIENCE_S)

    def _hook(self, end):
        is_stop = isinstance(end.error, KeyboardInterrupt | asyncio.CancelledError)
        with self.heard.open("a") as file:
            print(end.outcome, 130 if is_stop else end.exit_code, file=file)

    def _code(self, caller, path):
        options, work = {"attempts": 1, "on_end": self._hook}, self._task if "sync" in caller else self._plain
        try:
            if "once" in caller:
                result = once(path, slot=NAME, grant="grant", **options)(work)()
            else:
                result = (AsyncRunOnce if "sync" in caller else RunOnce)(path, **options).run(work, slot=NAME)
            asyncio.run(result) if "sync" in caller else None
        except SystemExit as end:
            return end.code
        except KeyboardInterrupt, asyncio.CancelledError:
            return 130
        except GrantLostError, SlotFailedError:
            return 75
        return 0


@pytest.fixture
def attempt(anywhere, path, tmp_path):
    """Starts an `Attempt`, and waits until it is at work."""
    started = []

    def start(caller, *options):
        started.append(Attempt(caller, anywhere, path, tmp_path, *options))
        wait_until(started[-1].began.exists)
        return started[-1]

    yield start
    for one in started:
        one.tell("return")
        one.call.exception(PATIENCE_S)


def outcome(attempt, path):
    code = attempt.call.result(PATIENCE_S)
    (run,) = Job(path).read_history(Deadline(PATIENCE_S)).runs
    return code, run.state, attempt.heard.read_text(), run.error


@pytest.mark.timing
@pytest.mark.parametrize(
    ("ending", "caller"),
    [
        pytest.param(
            ending,
            *getattr(caller, "values", [caller]),
            marks=[*getattr(caller, "marks", ()), *[pytest.mark.timing] * (TABLE[ending][1] == "wait")],
        )
        for ending in TABLE
        for caller in (*FUNCTIONS, COMMAND)
        if caller is not COMMAND or "unseen" not in ending  # a command is ended as soon as its lock is lost
    ],
)
def test_ending_means_the_same_for_all(attempt, anywhere, path, zkcoord, ending, caller):
    fault, order, code, state, errors = TABLE[ending]
    options = ["--session-timeout=6"] if order == "wait" else []  # so that the next renewal is near
    if options and caller != "command":
        configure(anywhere, session_timeout=6)
    running, job, limit = attempt(caller, *options), Job(path), Deadline(PATIENCE_S)
    if fault == "forget":
        for record in (
            f"{path}/slot-{NAME}",
            path,
        ):  # on ZooKeeper, the job's znode stays: the lock is below it
            job.store.delete(record, None, limit)
    elif fault == "break":
        token = job.lock().queue()[0].token
        assert 0 == zkcoord("break", f"{path}/lock", "--token", str(token), "--yes")[0]
    running.tell(order)

    *found, error = outcome(running, path)

    assert [code, state, f"{state} {code}\n"] == found
    assert error is None if errors is None else error.startswith(tuple(errors.split("|")))
    with pytest.raises(SlotFailedError) if code else nullcontext():
        assert None is once(path, slot=NAME, attempts=1)(lambda: "again")()


@pytest.mark.timing
@pytest.mark.parametrize("caller", [*FUNCTIONS, COMMAND])
def test_max_hold_is_recorded_as_the_reason_of_each_attempt(anywhere, path, caller):
    def plain(grant):
        grant.lost.wait(PATIENCE_S)

    async def task(grant):
        await asyncio.sleep(PATIENCE_S)

    options, work = (
        {"attempts": 2, "max_hold": ANSWER_S, "retry_delay": 0},
        task if "sync" in caller else plain,
    )
    if caller == "command":
        words = "--attempts=2", f"--max-hold={ANSWER_S}", "--retry-delay=0", path, "sleep", "100"
        assert 75 == cli.finish(cli.start(anywhere, "run", "--slot-name", NAME, *words))[0]
    else:
        if "once" in caller:
            call = once(path, slot=NAME, grant="grant", **options)(work)
        else:
            call = partial(
                (AsyncRunOnce if "sync" in caller else RunOnce)(path, **options).run, work, slot=NAME
            )
        with pytest.raises((GrantLostError, SlotFailedError)):
            asyncio.run(call()) if "sync" in caller else call()

    error = "exit code 75 (max_hold)" if caller == "command" else "GrantLostError (max_hold)"
    runs = Job(path).read_history(Deadline(PATIENCE_S)).runs
    assert [("failed", error)] * (1 if "RunOnce" in caller else 2) == [(run.state, run.error) for run in runs]


@pytest.mark.parametrize("anywhere", ["zookeeper"], indirect=True)
@pytest.mark.parametrize("caller", ["once", "async once"])
def test_revoke_ends_a_function(attempt, path, zkcoord, caller):
    running = attempt(caller)
    running.tell("wait")

    assert 0 == zkcoord("revoke", path, "--wait", str(PATIENCE_S))[0]
    assert (75, "failed", "failed 75\n", "GrantLostError (revoked)") == outcome(running, path)


@pytest.mark.parametrize("anywhere", ["zookeeper"], indirect=True)
def test_revoked_function_that_goes_on_keeps_others_out_and_counts(attempt, path, zkcoord):
    running, lock = attempt("once"), Job(path).lock()
    assert 0 == zkcoord("revoke", path)[0]
    wait_until(lambda: lock.queue()[0].lost_since)
    other = in_thread(once(path, slot=NAME)(lambda: "again"))
    wait_until(lambda: other.done() or 2 == len(lock.queue()))
    assert not wait([other], timeout=0.2).done
    running.tell("return")

    assert (0, "done", "done 0\n", None) == outcome(running, path)
    assert None is other.result(PATIENCE_S)


@pytest.mark.parametrize("anywhere", ["zookeeper"], indirect=True)
def test_function_that_returns_when_it_is_asked_to_is_not_done(anywhere, path, zkcoord):
    @once(path, slot=NAME, attempts=1, grant="grant")
    def work(grant):
        asked = []
        grant.on_revoke(asked.append)
        zkcoord("revoke", path)
        wait_until(lambda: asked and grant._hold.is_released_or_lost)

    with pytest.raises(SlotFailedError, match="lost its lock"):
        work()
