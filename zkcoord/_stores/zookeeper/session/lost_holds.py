"""
Keeps a program from waiting for its own lost hold, which stays until its body ends (see `zkcoord._lock.hold`).

A body may react to the loss by acquiring the lock again. If that acquire finds members ahead, the hold gives way:

- at once for its owner, the body's thread or task, its ``on_lost`` callbacks, and tasks that the body starts after it
  has seen the loss;
- after `HELPER_S` for any other wait of this process that began after the loss was seen: the body may be waiting for
  that thread, and there is no telling.
"""

from functools import partial
from queue import SimpleQueue

from zkcoord._lock.acquire import BaseAcquire
from zkcoord._lock.hold import Hold, hold_of_running_callback, is_blocked_by_caller, members_seen_lost
from zkcoord._runtime import process
from zkcoord._runtime.clock import now
from zkcoord._runtime.mail import Mailbox, Procedure
from zkcoord._stores.zookeeper.session import protocol
from zkcoord._stores.zookeeper.session.queue_requests import QueueRequests
from zkcoord._stores.zookeeper.session.session import ZkSession, all_sessions

#: Seconds that an acquire waits for a lost body of its own process, if that body may be waiting for it.
HELPER_S = 10.0

#: Pause between two checks whether a hold's members are deleted, in seconds.
_LOOK_AGAIN_S = 0.005


def in_the_way(directory: str) -> list[tuple[ZkSession, Hold, str]]:
    """Return this process's holds that stay in a directory, with session and member. They may be on other servers."""
    return [
        (session, hold, member)
        for session in all_sessions()
        for hold in list(session.service.retained_holds)
        if any(pid == process.pid for _, pid, _, _ in list(hold.critical_sections.values()))
        for member in hold.members
        if member.rpartition("/")[0] == directory
    ]


def _is_own(hold: Hold, attempt: BaseAcquire, is_same_client: bool) -> bool:
    """Whether the acquire that is running here acts for a body of this hold."""
    _, _, owner_key = hold.keys[0]
    if owner_key == attempt.owner.key or hold_of_running_callback.get() is hold:
        return True
    if attempt.is_try and attempt.owner.name:  # another owner, and it does not wait
        return False
    is_thread_waiting = attempt.mailbox.__class__ is SimpleQueue  # not a task
    is_here = any(
        is_blocked_by_caller(body, is_thread_waiting) for body in list(hold.critical_sections.values())
    )
    return is_here or (is_same_client and members_seen_lost.get() == hold.members)


def stop_retaining_for_wait(places: QueueRequests, place: int, since: float) -> None:
    """Give up the holds for which an acquire, which has waited since `since`, might wait forever."""
    session = places.session
    attempt = places.acquire

    def found(hold: Hold, moment: float, code: int, *_: object) -> None:
        def give_up(_: float) -> None:
            if attempt in session.state.acquires:
                hold.stop_retaining()

        if not code:  # else it is on other servers
            session.service.call_at(moment, give_up)

    for holder, hold, member in in_the_way(places.directories[place]):
        is_own = _is_own(hold, attempt, holder is session)
        if is_own or hold.loss_seen_at <= since:
            answered = partial(found, hold, since if is_own else since + HELPER_S)
            session.send_requests(
                session.inbox, [(protocol.EXISTS, protocol.pack_read(member), answered, None)]
            )


def stop_retaining_for_try(places: QueueRequests, mailbox: Mailbox, until: float) -> Procedure[bool]:
    """After a try has found the lock busy, give up the caller's own holds. Return whether to try again."""
    session = places.session
    has_made_way = False
    for directory in places.directories:
        for holder, hold, member in in_the_way(directory):
            if not _is_own(hold, places.acquire, holder is session):
                continue
            session.send_requests(
                mailbox, [(protocol.EXISTS, protocol.pack_read(member), protocol.ignore_reply, None)]
            )
            mail = yield until, 1
            if mail is None:
                return False
            _, code, _, _ = mail
            if not code:  # else it is on other servers
                hold.stop_retaining()
                has_made_way = True
                while any(
                    one in holder.state.holds or one in holder.clean_up.pending_deletes
                    for one in hold.members
                ):
                    if now() >= until:
                        return False
                    yield now() + _LOOK_AGAIN_S, 1
    return has_made_way


def caller_has_retained_hold(directory: str) -> bool:
    """Whether the caller is the body or an ``on_lost`` callback of a hold that stays in a directory."""
    return any(
        hold_of_running_callback.get() is hold
        or members_seen_lost.get() == hold.members
        or any(map(is_blocked_by_caller, list(hold.critical_sections.values())))
        for _, hold, _ in in_the_way(directory)
    )
