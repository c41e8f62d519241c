"""A semaphore's limit is visible, can be removed, and is restored if the store loses it. The same on every store."""

import json
import logging

import pytest

import zkcoord as package
from tests.support.servers.sites import lock_at, members
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, znodes
from zkcoord._stores.leases.store import run_with_retries
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.access import make_server
from zkcoord.cli.common.options import CliSettings


def semaphore(hosts, path, permits=None):
    prefix = "Zk" if "://" not in hosts else "Redis" if hosts.startswith("redis") else "Sql"
    return getattr(package, f"{prefix}Semaphore")(path, permits=permits, timeout=PATIENCE_S)


def lose(hosts, path):
    """Delete an idle semaphore behind the back of this process."""
    if "://" not in hosts:
        assert znodes.delete(path)
        return
    server = make_server(CliSettings(hosts=hosts))
    rosters = server.renewer().participant_backend
    assert run_with_retries(
        server,
        lambda link: rosters.delete_if_unchanged(link, path, rosters.read(link, path).text, ()),
        PATIENCE_S,
    )


def column(out, heading="PERMITS"):
    headings, *rows = (line.split("\t") for line in out.splitlines())
    return [row[headings.index(heading)] for row in rows]


def test_commands_show_the_limit_and_the_permits_of_each_member(anywhere, path, zkcoord):
    pool = semaphore(anywhere, path, 7)
    with pool.acquire(permits=5):
        waiter = in_thread(lambda: pool.acquire(permits=3).release())
        wait_until(lambda: len(members(anywhere, pool)) == 2)
        commands = "holders", "locks", "top", "why"
        plain = {command: column(zkcoord(command, path)[1]) for command in commands}
        data = {command: json.loads(zkcoord(command, path, "--json")[1]) for command in commands}
        tables = {command: zkcoord(command, path, "-o", "wide")[1] for command in commands}
    waiter.result(PATIENCE_S)

    assert {"holders": ["5/7", "3/7"], "locks": ["5/7"], "top": ["5/7"], "why": ["5/7"]} == plain
    assert tables["holders"].splitlines()[0].endswith(": 5 of 7 permits in use")
    for command, cell in {"holders": "3", "locks": "5/7", "top": "5/7", "why": "5"}.items():
        _, headings, *rows = tables[command].splitlines()
        assert cell == rows[command == "holders"][headings.index("PERMITS") :].split()[0]
    assert [(5, 7), (3, 7)] == [(member["permits"], member["limit"]) for member in data["holders"]]
    assert (5, 7) == (data["why"][0]["holder"]["permits"], data["why"][0]["holder"]["limit"])
    for (lock,) in (data["locks"], data["top"]):
        assert (7, 5, 5) == (lock["limit"], lock["permits_held"], lock["holders"][0]["permits"])


def test_an_idle_limit_is_shown(anywhere, path, zkcoord):
    semaphore(anywhere, f"{path}/pool").resize(3)

    for command in ("locks", "top"):
        assert ["0/3"] == column(zkcoord(command, path)[1])
        assert [(3, [])] == [
            (one["limit"], one["holders"]) for one in json.loads(zkcoord(command, path, "--json")[1])
        ]
        assert "" == zkcoord(command, path, "--held")[1]
    for command in ("holders", "why"):
        assert "an idle semaphore with a limit of 3 permits" in zkcoord(command, f"{path}/pool")[2]


def test_resize_says_what_it_changes_and_can_be_undone(anywhere, path, zkcoord):
    assert "created a new semaphore" in zkcoord("resize", path, "3")[2]
    assert (0, f"{path}: 5 permits\n", "zkcoord: the limit was 3, and is now 5\n") == zkcoord(
        "resize", path, "5"
    )

    assert (0, f"{path}: removed the limit of 5 permits\n", "") == zkcoord("resize", path, "--remove")

    assert "" == zkcoord("locks", path)[1]
    lock_at(anywhere, path).acquire().release()
    assert exit_codes.FAILED == zkcoord("resize", path, "--remove")[0]


def test_a_limit_that_is_in_use_is_not_removed(anywhere, path, zkcoord):
    with (pool := semaphore(anywhere, path, 2)):
        code, out, err = zkcoord("resize", path, "--remove")

        assert (exit_codes.FAILED, "", 1) == (code, out, pool.available())
        assert "is in use" in err


@pytest.mark.parametrize("words", [(), ("3", "--remove")])
def test_resize_needs_either_a_limit_or_remove(path, zkcoord, words):
    assert exit_codes.USAGE == zkcoord("resize", path, *words)[0]


@pytest.mark.parametrize("use_it", ["acquire", "try_acquire", "available"])
def test_a_lost_limit_is_restored_by_a_process_that_has_seen_it(anywhere, path, caplog, use_it):
    for limit in (2, 4):
        semaphore(anywhere, path).resize(limit)
    lose(anywhere, path)

    with caplog.at_level(logging.WARNING):
        result = getattr(semaphore(anywhere, path), use_it)()  # a new object, as for each request
        wait_until(lambda: "semaphore.limit_restored" in caplog.text)
    if use_it != "available":
        result.release()

    assert 4 == semaphore(anywhere, path, 4).available()
    with pytest.raises(package.LimitMismatchError):
        semaphore(anywhere, path, 2).acquire()


def test_a_limit_that_was_never_seen_is_not_made_up(anywhere, path):
    with pytest.raises(ConfigError, match="no limit is recorded"):
        semaphore(anywhere, path).acquire()


def test_resize_names_the_holders_that_a_smaller_limit_hides(anywhere, path, zkcoord):
    pool = semaphore(anywhere, path, 3)
    with pool.acquire() as first:
        second = in_thread(lambda: semaphore(anywhere, path).acquire()).result(PATIENCE_S)
        fitting = zkcoord("resize", path, "2")[2]
        code, _, err = zkcoord("resize", path, "1")
        states = column(zkcoord("holders", path)[1], "STATE")
        second.release()

    assert (0, "zkcoord: the limit was 3, and is now 2\n") == (code, fitting)
    if "://" in anywhere:
        assert (["holds", "holds"], "zkcoord: the limit was 2, and is now 1\n") == (states, err)
    else:
        assert ["holds", "waits"] == states
        assert f"(token {second.token})" in err
        assert f"(token {first.token})" not in err
        assert f"zkcoord resize {path} 2" in err
