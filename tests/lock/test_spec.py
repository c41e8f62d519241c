"""Arguments are checked at the edge, and an ending becomes the error that says what to do."""

import sys
from types import SimpleNamespace

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import BadVersionError, InvalidACLError, NoAuthError, NoChildrenForEphemeralsError
from kazoo.security import OPEN_ACL_UNSAFE

from tests.support.samples.specs import ARGUMENTS, Ended
from zkcoord._core.messages import Busy, Cancelled, Conflicted, Refused, SequenceExhausted, Stopped, TimedOut
from zkcoord._core.names import EXCLUSIVE
from zkcoord._lock.spec import DEFAULT
from zkcoord._runtime.checks import optional_seconds, seconds
from zkcoord._stores.zookeeper.coordinator.acquire_errors import error_for
from zkcoord._stores.zookeeper.kazoo.client import check_hosts
from zkcoord._stores.zookeeper.locks.specs import zk_spec
from zkcoord.coordinator import Coordinator
from zkcoord.errors import (
    AcquireCancelledError,
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    QueueConflictError,
    SequenceExhaustedError,
    ZkCoordError,
    explain,
)


def error_of(outcome, **how):
    return error_for(Ended(spec(), **how), outcome, Coordinator("zk1:2181"), 1.5)


def spec(path="/a", **changes):
    return zk_spec(path, EXCLUSIVE, **{**ARGUMENTS, **changes})


# --- a lock's arguments


def test_a_lock_is_described_by_its_checked_arguments():
    it = spec("locks//a/", timeout=5, owner="job", label="nightly", acl=OPEN_ACL_UNSAFE)

    assert ("/locks/a", EXCLUSIVE["curator"], 5.0, True, "job", "nightly", tuple(OPEN_ACL_UNSAFE)) == (
        it.path,
        it.rule,
        it.timeout_s,
        it.is_reentrant,
        it.owner,
        it.label,
        it.acl,
    )
    assert (("/locks/a", "lock-", "k"),) == it.hold_keys("k")
    assert None is spec().acl


@pytest.mark.parametrize("dialect", ["curator", "curator-latch", "kazoo"])
def test_every_dialect_has_its_rule(dialect):
    assert dialect == spec(dialect=dialect).rule.dialect


@pytest.mark.parametrize("dialect", ["zookeeper", "", None, 5])
def test_another_dialect_is_refused_naming_the_choices(dialect):
    with pytest.raises(ConfigError, match="dialect must be one of curator, curator-latch, kazoo, not"):
        spec(dialect=dialect)


@pytest.mark.parametrize("name", ["owner", "label"])
def test_texts_have_one_to_a_thousand_characters(name):
    assert "x" * 1000 == getattr(spec(**{name: "x" * 1000}), name)
    for wrong in ("", "x" * 1001):
        with pytest.raises(ConfigError, match=f"{name} must have 1 to 1000 characters, not {len(wrong)}"):
            spec(**{name: wrong})
    with pytest.raises(ConfigError, match=f"{name} must be str, not int"):
        spec(**{name: 5})


def test_default_says_its_name():
    assert "DEFAULT" == repr(DEFAULT)


# --- durations


@pytest.mark.parametrize(("value", "number"), [(0, 0.0), (5, 5.0), (0.25, 0.25), (1e300, 36_525 * 86_400)])
def test_seconds_takes_any_number_from_zero_and_counts_up_to_100_years(value, number):
    assert number == seconds("timeout", value)


@pytest.mark.parametrize("value", [True, False, "5", None, b"5", [5], 5j])
def test_seconds_refuses_what_is_no_number(value):
    with pytest.raises(ConfigError, match=f"timeout must be a number of seconds, not {type(value).__name__}"):
        seconds("timeout", value)


@pytest.mark.parametrize("value", [float("nan"), float("inf"), float("-inf"), 10**400])
def test_seconds_refuses_what_is_not_finite(value):
    with pytest.raises(ConfigError, match=r"timeout must be at least 0 and finite, not (nan|-?inf)$"):
        seconds("timeout", value)


@pytest.mark.parametrize(
    ("value", "is_positive"), [(-1, False), (-0.001, False), (-1, True), (0, True), (0.0, True)]
)
def test_seconds_refuses_what_is_too_small(value, is_positive):
    with pytest.raises(ConfigError, match="must be positive" if is_positive else "must be at least 0"):
        seconds("timeout", value, is_positive=is_positive)


def test_no_timeout_is_for_ever():
    assert (None, 0.0, 1.5) == (
        optional_seconds("t", None),
        optional_seconds("t", 0),
        optional_seconds("t", 1.5),
    )


@pytest.mark.parametrize(
    ("granted", "requested", "expected"),
    [(None, 10.0, 1.0), (None, 1.5, 0.5), (1.2, 10.0, 0.4), (30.0, 1.0, 1.0)],
)
def test_a_try_waits_a_third_of_the_session_time_at_most_a_second(granted, requested, expected):
    class There(Coordinator):
        session_timeout = granted
        requested_timeout = requested

    assert expected == pytest.approx(There("zk1").patience_s)


@pytest.mark.timing  # other tests have longer tries
@pytest.mark.parametrize(("hosts", "expected"), [("a", 2.25), ("a,b,c", 3.5), ("a,b,c,d,e", 4.75)])
def test_a_first_try_has_time_to_connect_also_past_servers_that_are_down(hosts, expected):
    """Over a slow network, a script that tries once never got the lock."""
    assert expected == Coordinator(hosts).try_s


# --- hosts


@pytest.mark.parametrize(
    "hosts",
    [
        "zk1:2181",
        "zk1",
        "zk1:2181,zk2:2182",
        "zk1:2181,zk2:2181/app/x",
        "zk1:2181, zk2:2181",
        "[::1]:2181",
        "127.0.0.1:65535",
    ],
)
def test_connection_strings_are_taken(hosts):
    assert hosts.replace(" ", "") == check_hosts(f" {hosts} ")


def test_chroot_of_slashes_is_none():
    """As from ``f"{servers}/{chroot}"``: all paths would begin with two slashes, which ZooKeeper refuses."""
    assert "" == Coordinator("zk1:2181//").client.chroot


@pytest.mark.parametrize(
    "hosts",
    [
        "",
        "  ",
        None,
        5,
        ["zk1"],
        "zk1:port",
        "zk1:65536",
        "zk1:0",
        "a:1,zk1:0/app",
        "zk1:-1",
        "a b",
        "a;b",
        "zk1:2181 zk2:2181",
        "tcp://zk1:2181",
        "zk1:2181/..",
        "zk1:2181/a/./b",
        "zk-0..svc:2181",
    ],
)
def test_other_connection_strings_are_refused_with_the_form(hosts):
    with pytest.raises(ConfigError, match="hosts"):
        check_hosts(hosts)


def test_hosts_come_from_the_argument_or_the_environment_or_the_default(monkeypatch):
    monkeypatch.setenv("ZKCOORD_HOSTS", "zk9:2181")
    with Coordinator() as from_environment, Coordinator("zk8:2181") as given:
        assert ("zk9:2181", "zk8:2181") == (from_environment.hosts, given.hosts)
    monkeypatch.setenv("ZKCOORD_HOSTS", "")
    with pytest.raises(ConfigError, match=r"^ZKCOORD_HOSTS must be 'host:port"):
        Coordinator()
    monkeypatch.delenv("ZKCOORD_HOSTS")
    with Coordinator() as by_default:
        assert "127.0.0.1:2181" == by_default.hosts


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"hosts": "zk1", "kazoo": object()}, "either hosts or kazoo"),
        ({"kazoo": object()}, "kazoo must be a KazooClient, not object"),
        ({"session_timeout": 0}, "session_timeout must be positive"),
        ({"session_timeout": 2_147_484}, "session_timeout must be at most 2147483 seconds"),
        ({"tick_time": 0}, "tick_time must be positive"),
        ({"negotiated_timeout": -1}, "negotiated_timeout must be positive"),
        ({"release_timeout": -1}, "release_timeout must be at least 0"),
        ({"sasl_options": "DIGEST-MD5"}, "sasl_options must be a dict: {'mechanism'"),
        ({"sasl_options": {"username": "user"}}, "sasl_options must be a dict: {'mechanism'"),
        ({"sasl_options": {"mechanism": "DIGEST-MD5"}}, "needs the package pure-sasl: pip install"),
    ],
)
def test_a_coordinators_arguments_are_checked_by_name(arguments, words, monkeypatch):
    monkeypatch.setitem(sys.modules, "puresasl", None)
    with pytest.raises(ConfigError, match=words):
        Coordinator(**arguments)


def test_sasl_options_stay_as_they_are():
    """kazoo adds to its own, and `configure` with the same ones, as in a notebook, was an error then."""
    options = {"mechanism": "DIGEST-MD5", "username": "app", "password": "example"}
    used = Coordinator("zk1", sasl_options=options).client._connection.sasl_options
    assert options == used
    assert options is not used


@pytest.mark.parametrize(("asked", "expected"), [(1, 0.5), (10, 1.25), (10_000, 5.0)])
def test_dead_host_costs_seconds_however_long_a_session_was_asked_for(asked, expected):
    """Servers grant 40 s at most, and some people give milliseconds."""
    assert expected == Coordinator("zk1", session_timeout=asked).client.handler.connect_timeout_s


def test_eventlets_threads_are_refused(monkeypatch):
    """They got their first lock, and then logged an error a thousand times a second."""
    patcher = SimpleNamespace(is_monkey_patched={"thread": True}.get)
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    with pytest.raises(ConfigError, match="use gevent or real threads"):
        Coordinator()


def test_a_client_that_was_not_started_or_is_read_only_is_refused():
    with pytest.raises(ConfigError, match="not started"):
        Coordinator(kazoo=KazooClient())
    with pytest.raises(ConfigError, match="read_only"):
        Coordinator(kazoo=KazooClient(read_only=True))


def test_a_lock_takes_a_coordinator_or_a_kazoo_client():
    with Coordinator("zk1") as coordinator:
        assert coordinator is Coordinator.of(coordinator)
    with pytest.raises(ConfigError, match="client must be a Coordinator or a KazooClient, not str"):
        Coordinator.of("zk1")


def test_a_closed_coordinator_says_so():
    coordinator = Coordinator("zk1")
    assert "<Coordinator zk1 open>" == repr(coordinator)
    coordinator.close()
    coordinator.close()

    assert ("<Coordinator zk1 closed>", True) == (repr(coordinator), coordinator.is_closed)
    with pytest.raises(AcquireCancelledError, match="closed: make a new Coordinator") as caught:
        coordinator.session()
    assert "closed" == caught.value.reason


# --- endings


@pytest.mark.parametrize(
    ("outcome", "kind", "fields", "words"),
    [
        (
            Busy(),
            AcquireTimeoutError,
            {"position": 3, "holder": "host h", "path": "/a"},
            "/a is held by h",
        ),
        (Conflicted("/b", ("x",)), QueueConflictError, {"path": "/b", "children": ("x",)}, "'x'"),
        (
            SequenceExhausted("/b", 2_147_000_000),
            SequenceExhaustedError,
            {"path": "/b", "sequence": 2_147_000_000},
            "used up",
        ),
        (
            Stopped(TimedOut(), 2),
            AcquireTimeoutError,
            {"position": 2, "holder": "host h", "waited_s": 1.5},
            "/a is held by h",
        ),
        (
            Stopped(TimedOut(), None),
            ConnectionLostError,
            {"maybe_applied": False, "hosts": "zk1:2181"},
            "asked: zk1:2181; check the hosts",
        ),
        (
            Stopped(Cancelled("closed"), None),
            AcquireCancelledError,
            {"reason": "closed", "path": "/a"},
            "closed",
        ),
        (
            Stopped(AlreadyHeldError("/a", "why", "held as host me"), 1),
            AlreadyHeldError,
            {"path": "/a"},
            "held as host me",
        ),
        (Stopped(Refused("/b", NoAuthError()), None), ConfigError, {}, "/b at zk1:2181"),
        (Stopped(Refused("/b", InvalidACLError()), None), ConfigError, {}, "/b at zk1:2181"),
        (
            Stopped(Refused("/b", NoChildrenForEphemeralsError()), None),
            ConfigError,
            {},
            "use another path; /b at zk1",
        ),
        (
            Stopped(Refused("/b", BadVersionError("why")), None),
            ZkCoordError,
            {},
            "/b at zk1:2181: BadVersionError('why')",
        ),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, str | dict) else "",
)
def test_every_ending_has_its_error(outcome, kind, fields, words):
    error = error_of(outcome)

    assert kind is type(error)
    assert fields == {name: getattr(error, name) for name in fields}
    assert words in explain(error)
    assert [] == [secret for secret in ("/a", "/b", "zk1", "host") if secret in str(error)]


def test_a_refusal_has_the_servers_error_as_its_cause():
    cause = NoAuthError()

    assert cause is error_of(Stopped(Refused("/b", cause), None)).__cause__


def test_a_try_without_an_answer_tells_what_kazoo_complained_of():
    class Unresolved(Coordinator):
        last_problem = "Cannot resolve zk1"

    error = Unresolved("zk1:2181").error_for()

    assert (ConnectionLostError, False) == (type(error), error.maybe_applied)
    assert ["asked: zk1:2181 (Cannot resolve zk1)"] == [note.partition(";")[0] for note in error.__notes__]


def test_a_try_that_timed_out_had_no_answer_however_far_it_came():
    for position in (None, 1):
        assert ConnectionLostError is type(error_of(Stopped(TimedOut(), position), is_try=True))


def test_an_acquire_that_was_first_in_line_at_its_deadline_was_not_held_up():
    assert ConnectionLostError is type(error_of(Stopped(TimedOut(), 0)))


def test_an_acquire_that_waited_for_another_one_of_its_owners_was_held_up(monkeypatch):
    monkeypatch.setattr(Coordinator, "error_for", lambda _, busy: busy)
    for is_try in (False, True):
        error = error_of(Stopped(TimedOut(), None), is_try=is_try, has_waited=True)
        assert (AcquireTimeoutError, 1) == (type(error), error.position)


@pytest.mark.parametrize("value", [None, 1, "yes"])
def test_reentrant_is_true_or_false(value):
    with pytest.raises(ConfigError, match="reentrant must be True or False"):
        spec(reentrant=value)
