"""A `zkcoord forget` that is refused deletes nothing. One that fails later says what it has deleted."""

import posixpath
import re

import pytest
from kazoo.security import make_acl

from zkcoord import ConfigError, ConnectionLostError, Coordinator
from zkcoord.recipes import RunOnce
from zkcoord.recipes._jobs.jobs import Job

ALL = "its schedule, runs and slots"


def forgotten_in(err):
    return re.findall(r"; ([^;]*) are already forgotten", err)


@pytest.mark.parametrize(("error", "code"), [(ConfigError, 64), (ConnectionLostError, 69)])
@pytest.mark.parametrize(
    ("steps", "told", "repeated"),
    [(0, [], 0), (1, ["some of its slots"], 1), (2, ["its slots"], 2), (3, [ALL], 2), (4, [ALL], 2)],
)
def test_error_at_each_step_says_what_is_gone(
    anywhere, path, zkcoord, monkeypatch, steps, told, repeated, error, code
):
    """After two checks, the steps delete two slots, empty the job's record, and delete its lock and itself."""
    job, left = RunOnce(path), iter(range(2 + steps))
    assert all(job.run(id, slot=slot).ran for slot in "12")

    def failing(step):
        def call(*arguments):
            if next(left, None) is None:
                raise error("refused")
            return step(*arguments)

        return call

    with monkeypatch.context() as patch:
        store = type(Job(path).store)
        patch.setattr(store, "delete", failing(store.delete))
        patch.setattr(Job, "_write", failing(Job._write))
        found, out, err = zkcoord("forget", "--yes", path)

    assert (code, "", told) == (found, out, forgotten_in(err))
    assert repeated == sum(job.run(id, slot=slot).ran for slot in "12")


@pytest.mark.servers("embedded", "real")
@pytest.mark.parametrize(
    ("of", "denied", "options"),
    [
        ("", "delete", []),
        ("", "write", []),
        ("/..", "delete", []),
        ("/slot-1", "write", ["--slot-name", "1"]),
    ],
)
def test_missing_permission_on_zookeeper(hosts, use, path, zkcoord, of, denied, options):
    use(hosts)
    assert RunOnce(path).run(id, slot="1").ran
    rights = dict.fromkeys(("read", "write", "create", "delete", "admin"), True) | {denied: False}
    client = Coordinator.of().client
    before = [client.get(one)[0] for one in (path, f"{path}/slot-1")]
    client.set_acls(posixpath.normpath(path + of), [make_acl("world", "anyone", **rights)])

    code, _, err = zkcoord("forget", "--yes", path, *options)

    assert (64, [], True) == (code, forgotten_in(err), "ACL" in err)
    assert before == [client.get(one)[0] for one in (path, f"{path}/slot-1")]
