"""``--on-end`` and ``--fail-everywhere``, with real processes."""

import os
import signal

import pytest

from tests.support.subprocesses import cli
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.system,
    pytest.mark.servers("embedded"),
    pytest.mark.skipif(os.name != "posix", reason="the command needs POSIX"),
]


@pytest.fixture
def start(hosts, path):
    def begin(script, *options, **env):
        words = "run", "--slot-name", "a", "--retry-delay=0", *options, path, "--", "sh", "-c", script
        return cli.start(hosts, *words, env=env)

    return begin


def test_hook_knows_the_slot_and_no_password(start, path):
    hook = (
        "echo $ZKCOORD_JOB $ZKCOORD_SLOT $ZKCOORD_ATTEMPT $ZKCOORD_OUTCOME $ZKCOORD_EXIT_CODE $ZKCOORD_AUTH"
    )
    process = start(
        "echo try; exit 3",
        "--on-end",
        hook,
        ZKCOORD_AUTH="digest:ada:s3cret",
        ZKCOORD_ACL="world:anyone:cdrwa",
    )
    assert (3, f"try\n{path} a 3 failed 3\n") == cli.finish(process)[:2]


@pytest.mark.parametrize(
    ("hook", "said"),
    [
        (["exit 9"], "--on-end failed with exit code 9"),
        (["no-such-program"], "--on-end failed with exit code 127"),
        (
            ["sleep 1000 & sleep 1000", "--on-end-timeout=0.2"],
            "--on-end was terminated: --on-end-timeout allows 0.2 s",
        ),
    ],
)
def test_trouble_of_a_hook_is_told_and_changes_nothing(start, hook, said):
    code, out, err = cli.finish(start("echo work", "--on-end", *hook))

    assert (0, "work\n", True) == (code, out, said in err)
    assert (0, "", "") == cli.finish(start("echo work", "--on-end", *hook))


def test_signal_ends_a_hook_that_ignores_it(start, tmp_path):
    process = start("true", "--on-end", f"trap '' TERM; touch {tmp_path}/began; sleep 1000", "--attempts=1")
    wait_until((tmp_path / "began").exists)
    process.send_signal(signal.SIGTERM)

    assert (0, "", "zkcoord: --on-end was terminated: zkcoord got a signal\n") == cli.finish(process)


def test_every_host_exits_with_the_code_of_the_last_attempt(start):
    script = "seq 2000 >&2; exit $((ZKCOORD_ATTEMPT + 4))"
    found = [
        cli.finish(one) for one in [start(script, "--fail-everywhere", "--keep-output") for _ in range(3)]
    ]

    assert [7, 7, 7] == [code for code, _, _ in found]
    assert 2 == sum(err.endswith(": exit code 7\n") and "is not done" in err for _, _, err in found)
