"""A rate limit on the command line and in the exporter, on every store."""

import json
import os
import re
import shlex
import socket
import threading
from contextlib import suppress

import pytest
from prometheus_client import CollectorRegistry

from tests.recipes.rate_limit.conftest import records
from tests.recipes.reservation.conftest import names, on, take
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AcquireCancelledError, Lock, QueueConflictError
from zkcoord._core.paths import parent
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.open_admin import open_for_monitoring
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.exporter.metrics import LockCollector
from zkcoord.cli.exporter.scrape import Scraper
from zkcoord.recipes import RateLimit, RateLimitError, Reservation, RunOnce, Window
from zkcoord.recipes._rate_limit.record import QUIET_REQUEST
from zkcoord.recipes._reservation.places import encode_place, new_start_holder

#: The commands need a server, or a file.
pytestmark = on(
    *("zookeeper", "redis", "postgres", "sqlite"),
    *(pytest.param(kind, marks=pytest.mark.system) for kind in ("real", "mariadb", "cluster")),
)

THIS_PROCESS = f"{socket.gethostname()[:64]}:{os.getpid()}"

WINDOWS = [
    {"name": "main", "used": 2, "allowed": 3, "per_s": 3600},
    {"name": "tokens", "used": 1_500_000, "allowed": 2_000_000, "per_s": 600},
]


def llm_limit(path):
    limit = RateLimit(path, 3, per=3600, also={"tokens": Window(2_000_000, per=600)})
    for _ in range(2):
        limit.acquire(weight={"tokens": 750_000}, timeout=PATIENCE_S)
    return limit


@pytest.fixture
def llm(store, path):
    """A limit whose use is `WINDOWS`."""
    return llm_limit(path)


@pytest.fixture
def text_of(zkcoord):
    """Run a command that must succeed. Return all that it prints, with single spaces."""

    def call(*words):
        code, stdout, stderr = zkcoord(*words)
        assert exit_codes.OK == code, stderr
        return " ".join((stdout + stderr).split())

    return call


@pytest.fixture
def json_of(zkcoord):
    def call(*words):
        code, stdout, stderr = zkcoord(*words, "--json")
        assert exit_codes.OK == code, stderr
        return json.loads(stdout)

    return call


@pytest.fixture
def usage(json_of, path):
    """Return the object `rate_limit` of `why`."""

    def call():
        (step,) = json_of("why", path)
        return step["holder"]["rate_limit"]

    return call


def scrape(hosts, root, depth=None):
    """Return the samples that have a path, by their name and the values of their labels."""
    registry = CollectorRegistry()
    with open_for_monitoring(CliSettings(hosts=hosts), 15.0) as look:
        registry.register(LockCollector(Scraper(look, root, PATIENCE_S), root, depth))
        wait_until(lambda: registry.get_sample_value("zkcoord_up"))
        return {
            (sample.name.removeprefix("zkcoord_"), *sample.labels.values()): sample.value
            for family in registry.collect()
            for sample in family.samples
            if "path" in sample.labels
        }


def start_as_2_3_0(path):
    """A start of that release is a place that nobody releases."""
    take(Reservation(path, places=3), new_start_holder(), ttl=3600)


def request_quiet(path):
    record = f"{path}{QUIET_REQUEST}0123"
    data = encode_place(record, 600_000, new_start_holder(), token=1, places=1)
    assert reservation_store_for(None, path).put(record, None, data, Deadline(PATIENCE_S))


def test_why_gives_used_and_allowed_of_each_window(llm, path, text_of, usage):
    for output in "plain", "table":
        text = text_of("why", path, "--output", output)
        assert "- main: 2 of 3 per 3,600 s - tokens: 1,500,000 of 2,000,000 per 600 s" in text
        assert "unreserve" not in text
    assert {"windows": WINDOWS, "pause": None, "waiting_processes": 0, "error": None} == usage()


def test_a_booked_start_is_not_added_to_one_that_it_replaces(store, path, usage):
    RateLimit(path, 3, per=3600).acquire(timeout=PATIENCE_S)
    ((record, stored),) = records(path).items()
    fields = json.loads(stored.data)
    # Two starts leave the window in ten minutes, and three are booked for after that.
    fields["old"] = [["main", 3_600_000, [[-3_000_000, 2]]]]
    fields["new"] = [["main", 3_600_000, [[700_000, 3]]]]
    fields["ttl_ms"] = 4_300_000
    data = json.dumps(fields, separators=(",", ":")).encode()
    assert reservation_store_for(None, path).put(record, stored, data, Deadline(PATIENCE_S))

    assert [{"name": "main", "used": 3, "allowed": 3, "per_s": 3600}] == usage()["windows"]


def test_the_starts_of_2_3_0_count_as_used(store, path, usage, json_of):
    start_as_2_3_0(path)
    start_as_2_3_0(path)
    assert WINDOWS[:1] == usage()["windows"]

    RateLimit(path, 10, per=3600).acquire(weight=4, timeout=PATIENCE_S)
    assert [{"name": "main", "used": 6, "allowed": 10, "per_s": 3600}] == usage()["windows"]
    (holder,) = json_of("holders", path)
    assert (6, 10) == (holder["permits"], holder["limit"])


def test_a_request_for_quiet_is_not_shown(store, path, usage, json_of):
    llm_limit(path)
    request_quiet(path)
    assert WINDOWS == usage()["windows"]

    (record,) = json_of("holders", path)
    json_of("unreserve", path, record["name"])
    assert ([], []) == (json_of("why", path), json_of("locks", parent(path)))


def test_waiters_are_shown(llm, path, text_of, usage, json_of):
    def wait_for_room():
        with suppress(AcquireCancelledError):
            llm.acquire(weight=2, until=stop)

    stop = threading.Event()
    waiter = in_thread(wait_for_room)
    try:
        wait_until(lambda: 1 == usage()["waiting_processes"])
        wait_until(lambda: "Callers wait in 1 process." in text_of("why", path))
        wait_until(lambda: json_of("locks", parent(path), "--waiting"))
    finally:
        stop.set()
        waiter.result(PATIENCE_S)


def test_locks_shows_one_row(store, path, zkcoord, json_of):
    start_as_2_3_0(path)
    limit = llm_limit(path)
    limit.pause(600)
    limit.pause(900)

    for options in [], ["--reserved"]:
        _, stdout, _ = zkcoord("locks", parent(path), "--output", "plain", *options)
        (row,) = (line for line in stdout.splitlines() if path in line)
        assert row.endswith("3/3")
        assert f"paused by {THIS_PROCESS}; main: 3 of 3" in row
    (lock,) = json_of("locks", parent(path))
    assert (3, 3) == (lock["permits_held"], lock["limit"])
    assert ["rate"] == [holder["kind"] for holder in lock["holders"]]


def test_the_exporter_has_used_and_allowed(llm, store, path):
    root = parent(path)
    llm.pause(600)
    for tenant in "ab":
        RateLimit(f"{root}/tenants/{tenant}", 5, per=600).acquire(weight=2, timeout=PATIENCE_S)

    samples = scrape(store, root, depth=1)

    assert {
        ("rate_limit_used", path, "main"): 2,
        ("rate_limit_allowed", path, "main"): 3,
        ("rate_limit_used", path, "tokens"): 1_500_000,
        ("rate_limit_allowed", path, "tokens"): 2_000_000,
        ("rate_limit_used", f"{root}/tenants", "main"): 4,
        ("rate_limit_allowed", f"{root}/tenants", "main"): 10,
    } == {key: value for key, value in samples.items() if key[0].startswith("rate_limit")}
    assert 1 == samples["reservation_paused", path]
    # The alert for a place that is held too long goes by this, and advises `unreserve`.
    assert ("reservation_hold_age_seconds", path) not in samples


def test_an_operator_pauses_and_resumes(llm, path, text_of, usage):
    text = text_of("pause", path, "--for", "2h", "--reason", "their outage")
    assert text.endswith("paused for 2h00m; starts on all hosts stop within a second")

    assert re.search(r"paused by \S+ \(their outage\) for another .*zkcoord resume", text_of("why", path))
    shown = usage()
    assert (WINDOWS, "their outage") == (shown["windows"], shown["pause"]["note"])
    assert 3600 < shown["pause"]["left_s"] <= 7200
    with pytest.raises(RateLimitError) as raised:
        llm.acquire(timeout=0)
    assert 3600 < raised.value.retry_after <= 7200

    assert text_of("resume", path).endswith(": resumed")
    assert llm.try_acquire()


def test_an_idle_limit_is_paused_only_with_the_option(store, path, zkcoord, text_of, usage):
    limit = RateLimit(path, 3, per=3600)
    llm_limit(f"{parent(path)}/other")  # the command creates no SQLite file

    code, _, stderr = zkcoord("pause", path, "--for", "2h")
    assert exit_codes.USAGE == code
    assert "to halt a rate limit without recent starts, add --rate-limit" in stderr
    assert {} == records(path)

    text = text_of("pause", path, "--for", "2h", "--rate-limit")
    assert text.endswith("paused for 2h00m; starts on all hosts stop within a second")
    assert "This rate limit has no recent starts. It is paused by" in text_of("why", path)
    with pytest.raises(RateLimitError) as raised:
        limit.acquire(timeout=0)
    assert 3600 < raised.value.retry_after <= 7200

    text_of("pause", path, "--for", "10m")
    assert 0 < usage()["pause"]["left_s"] <= 600

    assert text_of("resume", path).endswith(": resumed")
    assert limit.try_acquire()


def test_the_option_pauses_a_limit_in_use(llm, path, text_of, usage):
    text_of("pause", path, "--for", "2h", "--rate-limit")

    assert WINDOWS == usage()["windows"]
    assert not llm.try_acquire()


def test_the_option_refuses_a_path_with_another_use(store, path, zkcoord, json_of):
    root = parent(path)
    take(Reservation(f"{root}/reservation", places=2), "deploy")
    RunOnce(f"{root}/job").run(id, slot="1h")

    with Lock(f"{root}/lock"):
        for use in "reservation", "job", "lock":
            records_before = records(f"{root}/{use}")
            code, stdout, stderr = zkcoord("pause", f"{root}/{use}", "--for", "2h", "--rate-limit")

            assert (exit_codes.USAGE, "") == (code, stdout)
            assert "to pause it, leave out --rate-limit" in stderr or "used for something else" in stderr
            assert records_before == records(f"{root}/{use}")
    assert "not paused" in zkcoord("resume", f"{root}/job")[1]


def test_why_names_no_holder_of_a_limit(llm, path, text_of):
    text = text_of("why", path, "--output", "table")

    assert text.startswith("This rate limit has used:")
    assert THIS_PROCESS not in text


def test_unreserve_names_the_record_if_the_label_is_outdated(llm, path, zkcoord, json_of, usage):
    (record,) = json_of("holders", path)
    llm.acquire(timeout=PATIENCE_S)

    code, _, stderr = zkcoord("unreserve", path, record["label"])

    assert exit_codes.FAILED == code
    assert stderr.endswith(f"it is a rate limit, whose starts are in the record {record['name']}\n")
    assert 3 == usage()["windows"][0]["used"]


def test_only_resume_ends_the_pause_of_a_program(store, path, text_of, usage):
    limit = RateLimit(path, 3, per=3600)
    limit.pause(7000)
    assert "This rate limit has no recent starts." in text_of("why", path)

    text_of("pause", path, "--for", "10m")
    pause = usage()["pause"]
    assert f"paused by {THIS_PROCESS}" == pause["label"]
    assert pause["left_s"] > 3600

    assert text_of("resume", path).endswith(": resumed")
    assert limit.try_acquire()


def test_break_and_unreserve_all_free_no_start(llm, path, zkcoord, json_of, usage):
    take(Reservation(f"{parent(path)}/task"), "purged")
    start_as_2_3_0(f"{parent(path)}/old")

    code, _, stderr = zkcoord("break", path, "--token", "0", "--yes")
    assert exit_codes.FAILED == code
    assert stderr.endswith("a start of a rate limit ends by itself\n")
    assert ["purged"] == [place["holder"] for place in json_of("unreserve", "--all", parent(path), "--yes")]
    assert WINDOWS == usage()["windows"]


@pytest.mark.parametrize("key", ["label", "name"])
def test_unreserve_ends_the_record(llm, path, zkcoord, json_of, key):
    (record,) = json_of("holders", path)

    assert ["given back"] == [result["outcome"] for result in json_of("unreserve", path, record[key])]
    assert exit_codes.FAILED == zkcoord("unreserve", path, record[key])[0]
    start_as_2_3_0(path)


DAMAGES = {
    "inner": lambda data: data.replace(b'"windows":[', b'"windows":[7,'),
    "whole": lambda data: b"\x1b[2J not JSON",
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_record_is_named_with_its_remedy(llm, store, path, text_of, json_of, usage, damage):
    root = parent(path)
    llm_limit(f"{root}/sound")
    ((record, stored),) = records(path).items()
    assert reservation_store_for(None, path).put(
        record, stored, DAMAGES[damage](stored.data), Deadline(PATIENCE_S)
    )
    with pytest.raises(QueueConflictError) as raised:
        llm.try_acquire()

    assert {"windows": [], "pause": None, "waiting_processes": 0, "error": str(raised.value)} == usage()
    assert f"Nothing starts, because {raised.value}" in text_of("why", path)
    assert "unreadable record" in text_of("locks", root, "--output", "table")
    assert [path, f"{root}/sound"] == [lock["path"] for lock in json_of("locks", root)]
    assert 2 == scrape(store, root)["rate_limit_used", f"{root}/sound", "main"]
    assert [] == json_of("unreserve", "--all", root, "--yes")

    remedy = re.search("run zkcoord (unreserve [^,]*),", str(raised.value))
    text_of(*shlex.split(remedy[1]))
    assert llm.try_acquire()


def test_gc_removes_only_an_expired_record(llm, path, text_of):
    brief_path = f"{parent(path)}/brief"
    RateLimit(brief_path, 2, per=0.01).acquire(timeout=PATIENCE_S)
    ((record, stored),) = records(brief_path).items()
    # A record lives for at least three seconds.
    expired = re.sub(rb'"ttl_ms":\d+', b'"ttl_ms":1', stored.data)
    assert reservation_store_for(None, brief_path).put(record, stored, expired, Deadline(PATIENCE_S))
    wait_until(lambda: not names(Reservation(brief_path)))

    text_of("gc", parent(path), "--delete")
    assert (0, 1) == (len(records(brief_path)), len(records(path)))
