"""
Keeps a program from waiting for a lock that it has lost itself, and that it still blocks.

A *hold* is a lock that an *owner* (a thread, a task or a name) has acquired, and its *members* are its znodes in the
lock's queue. The *critical section* is the code that runs under the lock. A lost hold may be *retained*: it keeps its
members until its critical section ends, so that no other client enters meanwhile. `Hold.stop_retaining` ends that
early, and has the members deleted in the background.

A critical section may react to the loss by acquiring the lock again, and would then wait for its own end. So if an
acquire finds members ahead, the retention ends:

- at once if the acquire *acts for* the hold: it comes from the hold's owner, the critical section's thread or task, its
  ``on_lost`` callbacks, or a task that the critical section has started after it saw the loss;
- after `RETENTION_GRACE_S` for any other wait of this process that began after the loss was seen: the critical section
  may be waiting for that thread, and there is no way to find out.

`QueueRequests` sends the requests of one acquire, and has that acquire, its session and its locks' directories.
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

#: Seconds that an acquire waits for a retained hold of its own process, if the hold's critical section may be
#: waiting for that acquire.
RETENTION_GRACE_S = 10.0

#: Pause between two checks whether a hold's members are deleted, in seconds.
_POLL_S = 0.005


def retained_holds_in(directory: str) -> list[tuple[ZkSession, Hold, str]]:
    """
    Return (session, hold, member's path) for the holds in a directory that this process's critical sections retain.

    Only the paths are compared, so a hold may be on other servers than the caller's.
    """
    # A critical section is a tuple whose second item is the id of its process. A forked child ignores its parent's.
    return [
        (session, hold, member)
        for session in all_sessions()
        for hold in list(session.service.retained_holds)
        if any(pid == process.pid for _, pid, _, _ in list(hold.critical_sections.values()))
        for member in hold.members
        if member.rpartition("/")[0] == directory
    ]


def _acts_for_hold(hold: Hold, acquire: BaseAcquire, is_same_client: bool) -> bool:
    """Whether an acquire of the calling thread or task acts for the owner or a critical section of this hold."""
    # A hold has one key for each of its paths: the path, the kind of member, and the key of the owner.
    _, _, owner_key = hold.keys[0]
    if owner_key == acquire.owner.key or hold_of_running_callback.get() is hold:
        return True
    # A non-blocking acquire with an explicit ``owner=`` has another owner, and does not wait.
    if acquire.is_try and acquire.owner.name:
        return False
    is_thread_waiting = acquire.mailbox.__class__ is SimpleQueue  # not a task
    # `is_blocked_by_caller` is true if the caller itself runs the section. A thread that waits also stops the sections
    # of all tasks on that thread.
    blocks_section = any(
        is_blocked_by_caller(section, is_thread_waiting) for section in list(hold.critical_sections.values())
    )
    # `members_seen_lost` is set when a critical section sees its loss. The tasks that it then starts inherit it.
    return blocks_section or (is_same_client and members_seen_lost.get() == hold.members)


def stop_retaining_for_wait(queue_requests: QueueRequests, queue_index: int, since: float) -> None:
    """
    End the retention of the holds for which a waiting acquire might wait forever, at once or after `RETENTION_GRACE_S`.

    The acquire calls this when it has found a member ahead that it must wait for. `since` is when its wait began, and
    `queue_index` selects the queue, since a lock on several paths has one for each.

    This returns at once. It looks up each hold's member through the acquire's session, since a hold on other servers
    blocks nothing here. If the member exists, a timer ends the retention, unless the acquire has ended by then.
    """
    session = queue_requests.session
    acquire = queue_requests.acquire

    def on_stat(hold: Hold, stop_at: float, code: int, *_: object) -> None:
        def stop_retaining(_: float) -> None:
            if acquire in session.state.acquires:
                hold.stop_retaining()

        # Code 0 means that the member exists.
        if not code:
            session.service.call_at(stop_at, stop_retaining)

    for hold_session, hold, member in retained_holds_in(queue_requests.directories[queue_index]):
        acts_for_hold = _acts_for_hold(hold, acquire, hold_session is session)
        if acts_for_hold or hold.loss_seen_at <= since:
            on_reply = partial(on_stat, hold, since if acts_for_hold else since + RETENTION_GRACE_S)
            # A request is an operation, its body, the reply's callback, and a watch or None. The session's background
            # thread reads `inbox`, so that thread calls `on_stat`.
            session.send_requests(
                session.inbox, [(protocol.EXISTS, protocol.pack_read(member), on_reply, None)]
            )


def stop_retaining_for_try(queue_requests: QueueRequests, mailbox: Mailbox, until: float) -> Procedure[bool]:
    """
    After a non-blocking acquire has found the lock busy, end the retention of the holds that it acts for.

    Wait until their members are deleted, and return whether to try again: False if there was no such hold, or if the
    time `until` has come first.

    This is a generator, so that threads and tasks can both run it. To wait, it yields a deadline and the number of
    replies that it expects. It is resumed with the next reply in `mailbox`, or with None at the deadline.
    """
    session = queue_requests.session
    has_freed_any = False
    for directory in queue_requests.directories:
        for hold_session, hold, member in retained_holds_in(directory):
            if not _acts_for_hold(hold, queue_requests.acquire, hold_session is session):
                continue
            session.send_requests(
                mailbox, [(protocol.EXISTS, protocol.pack_read(member), protocol.ignore_reply, None)]
            )
            mail = yield until, 1
            if mail is None:
                return False
            # A reply is its callback, its error code, its data and an offset in that data.
            _, code, _, _ = mail
            # Code 0 means that the member exists, and so is on the acquire's servers.
            if not code:
                hold.stop_retaining()
                has_freed_any = True
                # The hold's session deletes the members in the background. They are gone once neither table has them.
                while any(
                    path in hold_session.state.holds or path in hold_session.clean_up.pending_deletes
                    for path in hold.members
                ):
                    if now() >= until:
                        return False
                    # This only pauses.
                    yield now() + _POLL_S, 1
    return has_freed_any


def caller_has_retained_hold(directory: str) -> bool:
    """
    Return whether the caller is the critical section or an ``on_lost`` callback of a hold retained in this directory.

    The search for a free worker id, which skips locks with members, asks this first. The caller can get such a lock,
    since its acquire ends the retention.
    """
    return any(
        hold_of_running_callback.get() is hold
        or members_seen_lost.get() == hold.members
        or any(map(is_blocked_by_caller, list(hold.critical_sections.values())))
        for _, hold, _ in retained_holds_in(directory)
    )
