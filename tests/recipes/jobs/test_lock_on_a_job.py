"""A lock on a job's own path would not exclude the job."""

import pytest

from zkcoord import ConfigError, ZkLock
from zkcoord.recipes import RunOnce


def test_a_lock_on_a_running_job_is_refused(coordinator, path):
    def work(_):
        with pytest.raises(ConfigError, match=f"lock {path}/lock instead"):
            ZkLock(path, client=coordinator).try_acquire()
        return "ran"

    assert "ran" == RunOnce(path, client=coordinator).run(work, slot="a").value


def test_another_child_of_that_name_does_not_matter(coordinator, path):
    with ZkLock(f"{path}/lock", client=coordinator), ZkLock(path, client=coordinator):
        assert ZkLock(path, client=coordinator, owner="other").try_acquire() is None
