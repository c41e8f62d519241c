"""A reader accepts all that a writer may store, and a check fails for what it cannot read."""

import json

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.support.waiting import PATIENCE_S
from zkcoord import ZkLock
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.admin import ZkAdmin
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.exporter.metrics import LockCollector
from zkcoord.cli.exporter.scrape import Scraper
from zkcoord.recipes import RunOnce, once

pytestmark = pytest.mark.servers("embedded")


def failed_job(coordinator, zk, root):
    """Return the path and the record of a failed job, beside one that is done."""
    once(f"{root}/fine", slot="day", client=coordinator)(lambda: None)()
    with pytest.raises(ZeroDivisionError):
        RunOnce(f"{root}/bad", client=coordinator).run(lambda grant: 1 / 0, slot="day")
    return f"{root}/bad", json.loads(zk.get(f"{root}/bad")[0])


def test_check_reads_the_largest_record(zkcoord, coordinator, zk, root):
    path, record = failed_job(coordinator, zk, root)
    zk.set(path, json.dumps(record).encode().ljust(1_000_000))
    code, out, _ = zkcoord("jobs", "--check", root)
    assert exit_codes.FAILED == code
    assert f"{path}\tfailed" in out


@pytest.mark.parametrize(
    "damage",
    [
        lambda record: json.dumps(record)[:-9],
        lambda record: json.dumps(record | {"runs": 7}),
        lambda record: json.dumps(record | {"runs": [record["runs"][0] | {"began": "noon"}]}),
        lambda record: json.dumps(record | {"runs": [], "plan": {"due": None}}),
        lambda record: "overwritten",
        lambda record: "",
    ],
    ids=["cut", "runs", "run", "plan", "all", "empty"],
)
def test_check_and_exporter_report_a_damaged_record(zkcoord, coordinator, zk, root, damage):
    path, record = failed_job(coordinator, zk, root)
    zk.set(path, damage(record).encode())
    code, _, err = zkcoord("jobs", "--check", root)
    assert exit_codes.FAILED == code
    assert f"the record of {path} is damaged" in err
    metrics = LockCollector(
        Scraper(ZkAdmin(CliSettings(), coordinator), root, PATIENCE_S), root, None
    ).collect()
    (failing,) = (metric.samples for metric in metrics if metric.name == "zkcoord_job_failing")
    assert {path: 1, f"{root}/fine": 0} == {one.labels["path"]: one.value for one in failing}


def test_data_above_a_job_is_no_damaged_record(zkcoord, coordinator, zk, root):
    once(f"{root}/slot-machine", slot="day", client=coordinator)(lambda: None)()
    zk.set(root, b"an application's")
    assert (exit_codes.OK, "", "") == tuple(zkcoord("jobs", "--check", root))


def test_check_fails_for_a_record_behind_an_acl(zkcoord, coordinator, zk, root):
    path, _ = failed_job(coordinator, zk, root)
    zk.set_acls(path, [make_acl("world", "anyone", admin=True)])
    code, _, err = zkcoord("jobs", "--check", root)
    zk.set_acls(path, OPEN_ACL_UNSAFE)
    assert exit_codes.FAILED == code
    assert f"not readable with these credentials: {path}" in err


def test_member_with_the_longest_names_is_read_whole(coordinator, root):
    lock = ZkLock(root, client=coordinator, label="\x01" * 1_000, owner="\x02" * 1_000)
    with lock:
        assert "\x01" * 1_000 == json.loads(lock.queue()[0].raw)["label"]
