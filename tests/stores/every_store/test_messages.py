"""The messages of commands have the real numbers and names, and advice for the command line, on every store."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest
from kazoo.security import make_digest_acl

import zkcoord as package
from tests.support.servers.sites import lock_at, look_at, members
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireTimeoutError, ConfigError, Coordinator, ZkLock, ZkMultiLock, znodes
from zkcoord.cli.common.hints import PHRASES, with_cli_hints
from zkcoord.errors import explain
from zkcoord.recipes import RunOnce
from zkcoord.server import EmbeddedServer

PYTHON = re.compile(r"\w\(\)|\s[a-z_]+=|None|True|False")


@pytest.mark.parametrize(
    ("asked", "meant"),
    [
        ("/locks/ordres", "/locks/orders"),
        ("/Locks/Orders", "/locks/orders"),
        ("/orders", "/locks/orders"),
        ("/cron/bakup", "/cron/backup"),
    ],
)
def test_why_suggests_similar_paths(anywhere, path, zkcoord, asked, meant):
    RunOnce(f"{path}/cron/backup").run(id, slot="day")
    with lock_at(anywhere, f"{path}/locks/orders"):
        code, _, err = zkcoord("why", path + asked, "--root", path)

    assert 0 == code
    assert f"did you mean: {path}{meant}" in err


def test_why_suggests_nothing_for_a_job_or_an_unlike_path(anywhere, path, zkcoord):
    for name in ("a", "b"):
        RunOnce(f"{path}/{name}").run(id, slot="day")

    for asked in (f"{path}/a", "/quite/different"):
        assert "did you mean" not in zkcoord("why", asked)[2]


@pytest.mark.timing
@pytest.mark.parametrize("permits", [None, 1])
def test_a_timeout_counts_all_who_are_ahead(anywhere, path, permits):
    with lock_at(anywhere, path, permits=permits) as grant:
        waiters = [
            in_thread(lambda: lock_at(anywhere, path, permits=permits).acquire().release()) for _ in "ab"
        ]
        wait_until(lambda: len(look_at(anywhere, grant.path)) == 3)
        with pytest.raises(AcquireTimeoutError) as caught:
            in_thread(lambda: lock_at(anywhere, path, permits=permits).acquire(timeout=1)).result(PATIENCE_S)
    for waiter in waiters:
        waiter.result(PATIENCE_S)

    assert "3 ahead" in str(caught.value)
    assert f"`zkcoord why {path}`" in explain(caught.value)


def test_no_session_or_token_is_made_up(url, path, zkcoord):
    with ExitStack() as stack:
        grant = stack.enter_context(lock := lock_at(url, path))
        waiter = in_thread(lambda: lock_at(url, path).acquire().release())
        wait_until(lambda: len(members(url, lock)) == 2)
        heading, *rows = (line.split("\t") for line in zkcoord("holders", path)[1].splitlines())
    waiter.result(PATIENCE_S)

    cells = [(row[heading.index("TOKEN")], row[heading.index("SESSION")]) for row in rows]
    assert [(str(grant.token), "-"), ("-", "-")] == cells


@pytest.mark.system
@pytest.mark.parametrize(
    ("options", "advice"),
    [("--permits 1/5", "--permits K without /N"), ("--permits 4", "--permits 4 can never be granted")],
)
def test_errors_of_semaphores_advise_options(anywhere, path, spawn, options, advice):
    with lock_at(anywhere, path, permits=3):
        process = spawn(anywhere, "run", *options.split(), path, "true")
        err = process.communicate(timeout=PATIENCE_S)[1]

    assert (64, True, None) == (process.returncode, advice in err, PYTHON.search(err)), err


@pytest.mark.parametrize(
    "line",
    [
        "locks --tls --no-verify-certs",
        f"locks --ca {__file__}",
        f"locks --tls --certfile {__file__} --keyfile {__file__}",
        "holders /a/../b",
    ],
)
def test_errors_of_settings_advise_options(zkcoord, use, line):
    use("127.0.0.1:1")

    code, _, err = zkcoord(*line.split())

    assert (64, None) == (code, PYTHON.search(err)), err


def test_errors_of_a_crontab_advise_options(zkcoord, use, tmp_path):
    use("127.0.0.1:1")
    (crontab := tmp_path / "crontab").write_text("# job: /job\n0 3 * * * true\n")

    code, _, err = zkcoord("cron", "--auth", "digest:app:example", "--check", str(crontab))

    assert (64, True, None) == (code, "give --acl," in err, PYTHON.search(err)), err


@pytest.mark.system
@pytest.mark.parametrize("anywhere", ["sqlite"], indirect=True)
def test_warning_about_a_slot_advises_options(anywhere, path, spawn):
    process = spawn(anywhere, "run", "--slot", "daily backup", path, "true")
    err = process.communicate(timeout=PATIENCE_S)[1]

    assert (0, True, None) == (process.returncode, "--slot-name" in err, PYTHON.search(err)), err


def test_each_rewritten_phrase_still_exists():
    files = [file for file in Path(package.__file__).parent.rglob("*.py") if file.name != "hints.py"]
    source = re.sub(r'"\s*\n\s*f?"', "", "".join(file.read_text("utf-8") for file in files))

    assert [] == [phrase for phrase in PHRASES if phrase not in source]


def test_a_path_or_url_is_not_taken_for_advice():
    text = "/locks/auth=1 at redis://host?ca=x&permits=2"
    assert text == with_cli_hints(text)


@pytest.mark.parametrize(
    "act",
    [
        lambda client: ZkLock("/orders", client=client).acquire(),
        lambda client: ZkMultiLock(["/x", "/y"], client=client).acquire(),
        lambda client: znodes.create("/a/b", client=client),
        lambda client: RunOnce("/job", client=client).run(id, slot="day"),
    ],
    ids=["lock", "multi-lock", "create", "job"],
)
def test_an_acl_error_names_the_znode_that_refused(act):
    with EmbeddedServer() as server:
        acl = [make_digest_acl("a", "secret", all=True)]
        with Coordinator(server.hosts, auth=[("digest", "a:secret")], acl=acl) as owner:
            znodes.create("/teams", client=owner)
        with Coordinator(f"{server.hosts}/teams/b") as other, pytest.raises(ConfigError) as caught:
            act(other)

    assert "the ACL of /teams denies CREATE" in explain(caught.value)


@pytest.mark.timing
@pytest.mark.system
@pytest.mark.parametrize(("options", "times"), [("", 1), ("--wait 60", 0), ("--quiet", 0)])
def test_run_says_once_that_timeout_does_not_limit_the_wait(hosts_of, use, path, spawn, options, times):
    url = use(hosts_of("redis"))
    with lock_at(url, path) as grant:
        process = spawn(url, "run", "--timeout", "1", *options.split(), path, "true")
        wait_until(lambda: len(members(url, grant)) == 2 or process.poll() is not None)
        assert not grant.lost.wait(2.5)  # more than twice --timeout
    err = process.communicate(timeout=PATIENCE_S)[1]

    assert (0, times) == (process.returncode, err.count("use --wait")), err
