"""A `zkcoord forget` that fails says what it has deleted."""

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
    """The steps delete two slots, empty the job's record, and delete its lock and itself."""
    job, left = RunOnce(path), iter(range(steps))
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


@pytest.mark.parametrize(
    ("of", "denied", "code", "told"),
    [("job", "delete", 64, []), ("job", "write", 69, ["its slots"]), ("parent", "delete", 64, [ALL])],
)
def test_missing_permission_on_zookeeper(hosts_of, use, path, zkcoord, of, denied, code, told):
    use(hosts_of("zookeeper"))
    assert RunOnce(path).run(id, slot="1").ran
    rights = dict.fromkeys(("read", "write", "create", "delete"), True) | {denied: False}
    client = Coordinator.of().client
    client.set_acls(
        path if of == "job" else path.removesuffix("/job"), [make_acl("world", "anyone", **rights)]
    )

    found, _, err = zkcoord("forget", "--yes", path)

    assert (code, told, bool(told)) == (found, forgotten_in(err), client.exists(f"{path}/slot-1") is None)
