"""Twisted's coroutines share a thread, and are not inside one lock together. A process can run one reactor."""

import json

import pytest

pytestmark = pytest.mark.system

START = """
import contextlib, contextvars, json, zkcoord
from twisted.internet import defer, reactor, task
from zkcoord.testing import fake_store

seen = {}

def enter(name):
    try:
        with zkcoord.Lock("/a", timeout=60):
            seen[name] = "inside"
    except zkcoord.AlreadyHeldError as error:
        seen[name] = "refused" if "deferToThread" in str(error) else repr(error)

async def coroutine(name, start):
    await start
    enter(name)

@defer.inlineCallbacks
def generator(name, start):
    yield start
    enter(name)
"""

PROGRAM = """
@contextlib.contextmanager
def block():
    with zkcoord.Lock("/a", timeout=60):
        yield

def plain():
    stack = contextlib.ExitStack()
    stack.callback(zkcoord.Lock("/a", timeout=60).acquire().release)
    return stack

async def holder(hold, start):
    name = hold.__name__
    with hold():
        await task.deferLater(reactor, 0, enter, f"{name}: callback")
        start.callback(None)
        enter(f"{name}: itself")
        await defer.ensureDeferred(coroutine(f"{name}: nested", task.deferLater(reactor, 0)))

async def main():
    for hold in block, plain:
        first, second, start = defer.Deferred(), defer.Deferred(), defer.Deferred()
        start.addCallback(first.callback).addCallback(second.callback)
        defer.ensureDeferred(coroutine(f"{hold.__name__}: coroutine", first))
        generator(f"{hold.__name__}: generator", second)
        await defer.ensureDeferred(holder(hold, start))
    enter("afterwards")

def cells(name):
    with contextlib.ExitStack() as stack:
        contextvars.copy_context().run(stack.enter_context, block())
        contextvars.copy_context().run(enter, name)

with fake_store():
    cells("before the reactor")
    reactor.callLater(0, lambda: defer.ensureDeferred(main()).addErrback(print).addBoth(lambda _: reactor.stop()))
    reactor.run()
    cells("after the reactor")
print(json.dumps(seen))
"""

EARLY = """
async def holder(until):
    with zkcoord.Lock("/a", timeout=60):
        await until
        enter("first")

async def main(reactor):
    held = defer.ensureDeferred(holder(until := defer.Deferred()))
    await coroutine("at once", defer.succeed(None))
    await coroutine("later", task.deferLater(reactor, 0))
    until.callback(None)
    await held
    print(json.dumps(seen))

with fake_store():
    task.react(main)  # it calls `main` first
"""

HOOKS = """
async def call(hook):
    return hook()

async def main(reactor):
    for name, options in ("plain", {}), ("named", {"owner": "crawl"}):
        grant = await defer.ensureDeferred(call(zkcoord.Lock("/a", **options).acquire))
        later = zkcoord.locked("/a", timeout=60, **options)(lambda: "inside")
        seen[name] = await defer.ensureDeferred(call(later)).addErrback(lambda failure: str(failure.value))
        grant.release()
    print(json.dumps(seen))

with fake_store():
    task.react(lambda reactor: task.deferLater(reactor, 0, lambda: defer.ensureDeferred(main(reactor))))
"""


def test_only_the_holders_own_work_enters_its_lock(run_script):
    seen = json.loads(run_script(START + PROGRAM))

    refused = {
        "block: callback",
        "block: coroutine",
        "block: generator",
        "plain: coroutine",
        "plain: generator",
    }
    assert {name: "refused" if name in refused else "inside" for name in seen} == seen
    assert 13 == len(seen)


def test_coroutines_that_begin_before_the_reactor_runs_are_not_inside_together(run_script):
    seen = json.loads(run_script(START + EARLY))

    assert {"first": "inside", "at once": "refused", "later": "refused"} == seen


def test_the_refusal_names_the_step_for_hooks_that_belong_together(run_script):
    seen = json.loads(run_script(START + HOOKS))

    assert "give both one owner=" in seen["plain"]
    assert "inside" == seen["named"]
