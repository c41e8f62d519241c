"""An extreme input works, or is refused at once with an error about that input."""

import os
import sys
from datetime import timedelta

import pytest
from kazoo.security import make_digest_acl

from tests.support.servers.zookeeper import free_port
from zkcoord import ConfigError, Coordinator, RedisLock, SqlLock, ZkLock
from zkcoord.cli.common import exit_codes
from zkcoord.cli.run import output
from zkcoord.recipes import RunOnce, SlotName, once
from zkcoord.recipes._jobs.slot_names import check_slot

pytestmark = pytest.mark.servers("embedded")

SERVERS = ",".join(["127.0.0.1:1"] * 257)
SCHEDULES = [f"{minute} 1 * * *" for minute in range(51)]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["run", "--timeout", "9999999999d", "/a", "--", "true"], "100 years"),
        (["run", "--slot", "day", "--late", "1e12", "/a", "--", "true"], "100 years"),
        (["run", "--wait", "1" * 100_000 + "!", "/a", "--", "true"], "100 characters"),
        (["run", "--wait", "1" + " " * 100_000 + "!", "/a", "--", "true"], "100 characters"),
        (["run", "--slot", ";".join(SCHEDULES), "/a", "--", "true"], "1 to 50 schedules"),
        (["run", "/" + "я" * 22_000, "--", "true"], "path is too long"),
    ],
    ids=["timeout", "late", "digits", "spaces", "schedules", "path"],
)
def test_command_refuses(zkcoord, words, expected):
    code, _, err = zkcoord(*words)
    assert exit_codes.USAGE == code
    assert expected in err


@pytest.mark.parametrize("option", ["--ca", "--auth-file"])
def test_huge_file_is_refused(zkcoord, tmp_path, option):
    file = tmp_path / "huge"
    file.touch(0o600)
    os.truncate(file, 4 * 2**20 + 1)
    code, _, err = zkcoord("locks", "--tls", option, str(file))
    assert exit_codes.USAGE == code
    assert "more than 4 MiB" in err


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda: Coordinator(SERVERS), "257 servers"),
        (
            lambda: RedisLock("/a", client=f"redis+sentinel://{SERVERS}/main").acquire(timeout=0),
            "257 servers",
        ),
        (lambda: SqlLock("/a", client=f"postgresql://{SERVERS}/shop").acquire(timeout=0), "257 servers"),
        (
            lambda: SqlLock("/a", client="postgresql://127.0.0.1:1/a?sslrootcert=/dev/zero").acquire(
                timeout=0
            ),
            "4 MiB",
        ),
        (lambda: Coordinator("127.0.0.1:1", acl=[make_digest_acl("u", "p", all=True)] * 5_000), "acl has"),
        (lambda: Coordinator("127.0.0.1:1", auth=[("digest", "u:" + "p" * 200_000)]), "auth has"),
        (lambda: once("/a", slot="day", late=1e12)(print), "100 years"),
        (lambda: check_slot([";".join(SCHEDULES[:30]), ";".join(SCHEDULES[30:])]), "not 51"),
    ],
    ids=["zookeeper", "sentinel", "postgres", "certificate", "acl", "auth", "late", "schedules"],
)
def test_library_refuses(make, expected):
    with pytest.raises(ConfigError, match=expected):
        make()


@pytest.mark.parametrize("option", ["ssl_ca_certs", "ssl_certfile", "ssl_keyfile"])
def test_huge_file_in_a_redis_url_is_refused(tmp_path, option):
    file = tmp_path / "huge"
    file.touch()
    os.truncate(file, 4 * 2**20 + 1)
    with pytest.raises(ConfigError, match=f"{option}.*more than 4 MiB"):
        RedisLock("/a", client=f"rediss://127.0.0.1:{free_port()}?{option}={file}").acquire(timeout=0)


def test_too_many_independent_redis_servers_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="257 servers"):
        RedisLock("/a", client=[f"unix://{tmp_path}/{number}" for number in range(257)]).acquire(timeout=0)


@pytest.mark.parametrize("huge", [sys.maxsize, 1e300, timedelta.max])
def test_huge_timeout_in_a_program_is_a_long_one(coordinator, root, huge):
    with ZkLock(root, client=coordinator, max_hold=huge).acquire(timeout=huge) as grant:
        assert grant.token


def test_longest_slot_runs_once_whatever_its_characters(coordinator, root):
    job, runs = RunOnce(root, client=coordinator), []
    for name in "😀" * 200, "😀" * 200, "😀" * 199 + "😁":
        job.run(runs.append, slot=SlotName(name))
    assert 2 == len(runs)


def test_output_beyond_the_limit_is_passed_on_whole(monkeypatch, capfd):
    monkeypatch.setattr(output, "MAX_HELD_BYTES", 10)
    with output.BufferedOutput(is_held=False, is_kept=True) as held:
        for written, shown in ("held ", ""), ("too much ", "held too much "):
            os.write(2, written.encode())
            assert written in held.last_lines()
            assert shown == capfd.readouterr().err
        os.write(2, b"more")
    assert "more" == capfd.readouterr().err
