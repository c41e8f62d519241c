"""On Redis and SQL, a `Group` reads each member's description once, and still sees every change."""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.stores.every_store.conftest import hosts_of, path, url, use  # noqa: F401
from tests.support.servers.kept import forget_servers
from tests.support.subprocesses import programs
from tests.support.waiting import PATIENCE_S
from zkcoord._stores.default import server_of
from zkcoord.recipes import AsyncGroup, Group

# ruff: noqa: F811 (fixtures)


@pytest.fixture
def members(url, path):
    members = {id: Group(path, id) for id in "abc"}
    with ExitStack() as stack:
        for member in members.values():
            member.join("0")
            stack.callback(member.leave)
        yield members


@pytest.fixture
def described(members, monkeypatch):
    """The ids of the readers whose descriptions are read from now on."""
    backend_class = type(server_of(None).current_renewer().participant_backend)
    read = backend_class.descriptions
    described = []

    def descriptions(backend, connection, name, owners):
        described.extend(owners)
        return read(backend, connection, name, owners)

    monkeypatch.setattr(backend_class, "descriptions", descriptions)
    return described


def data_of(members):
    return {id: member.data for id, member in members.items()}


@pytest.mark.parametrize("is_async", [False, True])
def test_only_new_descriptions_are_read(members, described, path, is_async):
    observer = AsyncGroup(path) if is_async else Group(path)

    def look():
        return data_of(asyncio.run(observer.members()) if is_async else observer.members())

    assert dict.fromkeys("abc", "0") == look() == look()
    assert 3 == len(described)
    members["a"].update("1")
    members["b"].leave()
    described.clear()

    assert {"a": "1", "c": "0"} == look() == look()
    assert 1 == len(described)


def test_the_descriptions_outlast_the_cache_of_servers(described, path):
    observer = Group(path)
    observer.members()
    forget_servers()  # as in a process that uses many clients

    assert 3 == len(observer.members()) == len(described)


def test_a_join_a_read_and_a_watch_share_the_descriptions(described, path):
    with Group(path, "d") as member:
        member.members()
        with member.follow() as watch:
            assert 4 == len(watch.get().value)

        assert 4 == len(described)


def test_threads_that_share_a_group_see_each_finished_update(members, path):
    observer = Group(path)

    def update_and_look(id):
        for number in range(10):
            members[id].update(str(number))
            seen = data_of(observer.members())
            assert (set("abc"), str(number)) == (set(seen), seen[id])

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(update_and_look, members))


def test_tasks_that_share_a_group_see_each_finished_update(members, path):
    observer = AsyncGroup(path)

    async def update_and_look(id):
        for number in range(10):
            await asyncio.to_thread(members[id].update, str(number))
            seen = data_of(await observer.members())
            assert (set("abc"), str(number)) == (set(seen), seen[id])

    async def run_all():
        await asyncio.gather(*map(update_and_look, members))

    asyncio.run(run_all())


FORKS = """
import os, sys
from zkcoord.recipes import Group

member = Group(sys.argv[1], "a")
member.join("old")
member.members()
wait, go = os.pipe()
if not os.fork():
    os.read(wait, 1)
    print(member.members()["a"].data, flush=True)
    os._exit(0)
member.update("new")
os.write(go, b"!")
os.wait()
print(member.members()["a"].data)
"""


@pytest.mark.system
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_forked_child_sees_a_change_after_the_fork(url, path):
    command = [sys.executable, "-c", FORKS, path]
    with programs.start(command, stdout=subprocess.PIPE, text=True) as process:
        output, _ = process.communicate(timeout=PATIENCE_S)

    assert ["new", "new"] == output.split()
