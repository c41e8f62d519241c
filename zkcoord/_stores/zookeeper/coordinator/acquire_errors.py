"""
Builds the errors for an acquire on ZooKeeper that has failed, and for other requests that time out or are refused.

Locks for threads and for asyncio share these functions. A *coordinator* has the kazoo client and its session, and knows
the state of the connection. It may have *borrowed* that client from the program. A *passing refusal* is a transient
error of the server, such as overload: the same request may succeed later.

The method `Coordinator.error_for`, unlike this file's `error_for`, returns the error that fits the connection's state:
the coordinator is closed, the login is refused, no server answers, or a reply was only late. If it is given an error,
it returns that one as long as the coordinator is open and the servers answer.

An acquire's *spec* has the lock's paths and options. Its *owner* is the thread, task or name that it acquires for, and
a *hold* is a lock that an owner has.
"""

from typing import assert_never
from weakref import WeakKeyDictionary

from kazoo.exceptions import (
    EphemeralOnLocalSessionError,
    InvalidACLError,
    NoAuthError,
    NoChildrenForEphemeralsError,
    QuotaExceededError,
    SessionClosedRequireSaslError,
    SystemZookeeperError,
    ThrottledOpError,
)

from zkcoord._core import messages as m
from zkcoord._core.conflicts import foreign_children_error
from zkcoord._core.limits import bad_limit_error
from zkcoord._core.refusals import AUTH_HINT, access_denied_error
from zkcoord._core.status import LossReason
from zkcoord._lock import timeout_messages
from zkcoord._lock.overload import explain_overload
from zkcoord._runtime import clock
from zkcoord._stores.zookeeper.coordinator.coordinator import Coordinator
from zkcoord._stores.zookeeper.kazoo.records import TRANSIENT_ERRORS
from zkcoord._stores.zookeeper.session.acquire import ZkAcquire
from zkcoord.errors import (
    AcquireCancelledError,
    AcquireTimeoutError,
    AlreadyHeldError,
    ConfigError,
    ConnectionLostError,
    GrantLostError,
    LoginRefusedError,
    SequenceExhaustedError,
    SessionFullError,
    ZkCoordError,
)

#: The message, with its remedy, for each error with which the server refuses a request permanently.
_REFUSAL_MESSAGES: dict[type[Exception], str] = {
    NoAuthError: "the server does not allow it: the lock's directory needs CREATE, READ and DELETE for these"
    f" credentials; {AUTH_HINT}, or correct the ACL",
    EphemeralOnLocalSessionError: "the server has only local sessions, which cannot hold locks: set"
    " localSessionsUpgradingEnabled=true there",
    InvalidACLError: "the server refuses the acl: check acl= and auth=",
    NoChildrenForEphemeralsError: "the path is or contains an ephemeral znode, which cannot have children: use another"
    " path",
}

#: Of all locks, only a semaphore writes to its directory: its first use stores the limit there.
_NEEDS_WRITE_MESSAGE = (
    "the server does not allow it: the first use of a semaphore needs WRITE on its directory; grant that to these"
    " credentials, or have an administrator run `zkcoord resize PATH PERMITS` once"
)

#: What to add to the message for each passing refusal.
_HINTS: dict[type[Exception], str] = {
    SystemZookeeperError: "; its disk or memory may be full: see its log",
    QuotaExceededError: "; a hard quota is used up: delete znodes, or raise it",
    ThrottledOpError: "; it is overloaded: try again",
}

#: The time and the error class of each coordinator's last passing refusal.
_last_refusals: WeakKeyDictionary[Coordinator, tuple[float, type[Exception]]] = WeakKeyDictionary()
#: Seconds after a passing refusal during which it is reported as the cause of a timeout.
_RECENT_REFUSAL_S = 1.5


def error_for(
    acquire: ZkAcquire, outcome: m.Failure, coordinator: Coordinator, waited_s: float
) -> ZkCoordError:
    """
    Return the error to raise for an acquire that has ended with `outcome` after `waited_s` seconds, without the lock.

    A timeout is blamed on the first of these that applies, so that the message names the right remedy:

    1. A closed coordinator, a refused login or an outage.
    2. A busy lock. The acquire has waited for another acquire of the same owner (`has_waited`), or others were ahead in
       its last listing (`position`). Those do not explain the timeout of a non-blocking acquire (`is_try`), which does
       not wait for them.
    3. A session that is not yet proven alive.
    4. This process, if its other acquires have used up the time (`was_delayed_locally`).
    5. A late reply.
    """
    spec = acquire.spec
    match outcome:
        # A non-blocking acquire has found others ahead.
        case m.Busy():
            return _busy_error(acquire, waited_s, acquire.position)
        case m.Conflicted(directory, children):
            return foreign_children_error(directory, children)
        case m.SequenceExhausted(directory, sequence):
            return SequenceExhaustedError(directory, sequence)
        case m.BadLimit(directory, recorded):
            return bad_limit_error(directory, spec.rule, recorded)
        # The acquire depended on the same owner's hold on the other side of a read/write lock, and that is gone.
        case m.PairedNodeGone():
            hold = acquire.paired_hold
            assert hold is not None
            reason = (hold.loss() or LossReason.DELETED).value
            detail = "this happened while the other lock of the pair was being acquired"
            return GrantLostError(spec.path, hold.token, reason, detail)
        case m.Stopped(m.Cancelled(reason)):
            return AcquireCancelledError(spec.display_path, reason)
        case m.Stopped(m.ClientEnded()):
            hosts = coordinator.hosts
            problem = coordinator.last_problem
            return ConnectionLostError(
                "the lock was not acquired: the kazoo client was stopped or has failed; start it, then acquire again",
                note=f"{spec.display_path} at {hosts}{f' ({problem})' if problem else ''}",
                hosts=hosts,
            )
        case m.Stopped(AlreadyHeldError() as already_held):
            return already_held
        case m.Stopped(m.Refused(refused_path, error)):
            refusal = refusal_error(refused_path, error, coordinator)
            # If others were ahead at first, the server had let the acquire wait, so the credentials have worked. With
            # this flag, background work, such as an election's, retries after the refusal, instead of ending.
            refusal._follows_success = bool(acquire.first_position)
            return refusal
        case m.Stopped(_, position):  # the timeout has passed
            was_lock_busy = acquire.has_waited or (bool(position) and not acquire.is_try)
            known_cause = (
                _busy_error(acquire, waited_s, position)
                if was_lock_busy
                else _unproven_session_error(acquire, coordinator)
            )
            timeout_error = coordinator.error_for(known_cause)
            if known_cause is None and acquire.was_delayed_locally and _is_late_reply(timeout_error):
                return explain_overload(timeout_error, spec.display_path, waited_s, coordinator)
            return timeout_error
    assert_never(outcome)


def _unproven_session_error(acquire: ZkAcquire, coordinator: Coordinator) -> ConnectionLostError | None:
    """
    Return the error for a timeout on a borrowed client whose session is not yet proven alive; else None.

    A lock is safe only until its session could expire, so zkcoord must know when the servers have last heard from the
    session. It has not seen a borrowed client connect, so that client's first lock has to wait for such a proof.
    """
    # The seconds that the proof takes; 0 once there is one.
    needs_s = acquire.session.session_deadline.unproven_s
    if not (coordinator.is_borrowed and needs_s):
        return None
    return ConnectionLostError(
        f"zkcoord has not seen this KazooClient connect, and needs about {needs_s:.1f} s once to prove its session"
        " alive: allow more time, call Coordinator.of(client) that much earlier, or use client=Coordinator(hosts)",
        note=acquire.spec.display_path,
        hosts=coordinator.hosts,
    )


def _busy_error(acquire: ZkAcquire, waited_s: float, position: int | None) -> AcquireTimeoutError:
    """Return the error for a lock that was still busy after `waited_s` seconds, with `position` others ahead."""
    # A lock has a queue for each of its paths. `blocker` describes who has blocked the acquire, and `cause` is a
    # sentence on why, as far as they are known.
    paths = [path for path, _ in acquire.spec.queues]
    return timeout_messages.timeout_error(
        paths, acquire.spec.display_path, waited_s, position or 1, acquire.blocker, acquire.cause
    )


def refusal_error(path: str, error: Exception, coordinator: Coordinator) -> ZkCoordError:
    """
    Return the error to raise for a request about `path` that was refused with `error`.

    A refused login concerns the whole connection, so the coordinator describes it. zkcoord's own errors are returned as
    they are, and kazoo's get a message, with a remedy if one is known. A passing refusal is also remembered: its caller
    may retry until it times out, and `server_timeout_error` then names the real cause.
    """
    if isinstance(error, LoginRefusedError | SessionClosedRequireSaslError):
        return coordinator.error_for()
    if isinstance(error, ConfigError | SessionFullError):
        return error
    location = f"{path} at {coordinator.hosts}"
    refusal = ZkCoordError(_refusal_message(type(error)), f"{location}: {error!r}")
    if type(error) in _REFUSAL_MESSAGES:
        # Where the caller knows it, the text of a `NoAuthError` is "the ACL of PATH denies PERMISSION".
        text = (
            _NEEDS_WRITE_MESSAGE if str(error).endswith(" denies WRITE") else _REFUSAL_MESSAGES[type(error)]
        )
        refusal = access_denied_error(text, f"{location}: {error}" if error.args else location)
    refusal.is_passing_refusal = isinstance(error, TRANSIENT_ERRORS)
    refusal.__cause__ = error
    if refusal.is_passing_refusal:
        _last_refusals[coordinator] = clock.now(), type(error)
    return refusal


def server_timeout_error(coordinator: Coordinator, *, maybe_applied: bool = False) -> ZkCoordError:
    """
    Return the error for a wait for the server that has timed out. If the server was just refusing requests, say so.

    `maybe_applied` says whether a request without a reply may have taken effect.
    """
    error = coordinator.error_for(maybe_applied=maybe_applied)
    last_refusal = _last_refusals.get(coordinator)
    if _is_late_reply(error) and last_refusal is not None:
        refused_at, error_class = last_refusal
        if clock.now() < refused_at + _RECENT_REFUSAL_S:
            error = ConnectionLostError(_refusal_message(error_class), maybe_applied, hosts=coordinator.hosts)
            error.__cause__ = error_class()
            error.is_passing_refusal = True
    return error


def _is_late_reply(error: ZkCoordError) -> bool:
    """
    Return whether `error` is a `ConnectionLostError` for a reply that was only late, with no outage of the servers.
    """
    # `since` is when a server last answered, and is None if the servers do answer.
    return isinstance(error, ConnectionLostError) and error.since is None


def _refusal_message(error_class: type[Exception]) -> str:
    """Return the message for a request that the server refused with an error of this class."""
    return f"the server refused a request: {error_class.__name__}{_HINTS.get(error_class, '')}"
