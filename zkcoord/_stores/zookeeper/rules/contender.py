"""
ZooKeeper's lock recipe, as the state machine of one acquire.

1. Create an ephemeral sequential znode, the *member*, under the lock's path, and list its siblings (`_create`).
2. If no member is ahead, the lock is granted (`_listed`, and `decide` in `queue.py`).
3. Otherwise watch only the nearest member ahead (`_advance`), and decide again when it goes (`_decide_again`).

A release deletes the member, and so does the end of its session. The rest is recovery and other kinds of lock.

A *queue* is the members in one directory, with the `Rule` that says which of them block a new member. A plain
lock joins one queue, and a multi-lock joins several at once. Events and commands name a queue by its index. A
*try* is a non-blocking acquire. An *owner* is the thread, task or name for which the lock is acquired.

The machine gets events and returns commands. It does no I/O and has no clock: its caller must carry out the
commands in order, and report the results as events.

    IDLE ──Start──► OFFLINE (no session yet) ──Connected──► CREATING
    IDLE ──Start──► LISTING_FIRST (a try that lists first) ──► CREATING, or ENDED as busy
    CREATING ──Created──► QUEUED ⇄ (watch fired: list again)
    QUEUED ──no blocker is ahead──► CONFIRMING ──► ENDED as granted
    QUEUED ──a try is behind others──► WITHDRAWING ──► ENDED as busy, or QUEUED if a blocker has gone
    CREATING ──ParentMissing──► PARENTS ──ParentsMade──► CREATING
    CREATING ──Connected, same session: was the create applied?──► RECOVERING ──► QUEUED or CREATING
    CREATING, RECOVERING, QUEUED, CONFIRMING ──another session, or own member gone──► CREATING with a new name
    any ──Stop──► ENDED; `Abandon` has the members deleted

A *paired node* is a member that the same owner already holds on the same path, on the other side of a read/write lock:

* A writer that also takes the read lock creates a read member with the number of its write member, as Curator
  5.5 does. The read member is granted if the write member still exists.
* A reader that tries to upgrade queues a write member, which does not wait for the owner's own read member.

If the paired node is gone, the acquire ends.

A try withdraws its member in a transaction which checks that the members ahead are still there. If they are
gone, it lists again, and may be granted. So the first member of a queue always becomes a holder, and tries
that fail cannot keep each other out of a free lock.

A *heavy* try is a try for a write lock, several permits or several paths. It can fail while a lighter try would
succeed, and its members would make that try fail too. So it lists first, and creates no member if the holders block it.

A semaphore's *limit* is its number of permits, which is stored in its directory's data. A rule's *weight* is how many
permits its member takes; it is 0 unless the lock is a semaphore.

A semaphore's waiter that would have to watch many members joins a *chain* instead. There, the *first waiter* watches
the children. Any other waiter relies on the waiter ahead, which *notifies* it when it is granted, by a write to its own
member. `semaphore_watches.py` has the scheme.

Three rules keep the machine small:

* There is no event for a lost connection. All outstanding requests are void, and the next ``Connected``
  starts recovery.
* A watch event is only a hint: the children are listed again, and only a list leads to a grant. See `is_next`
  for the one exception.
* Each attempt to create members has a unique *prefix*, which begins the member's name. Late replies to an earlier
  attempt are recognised by it and dropped, and a member whose create got no reply can be found by it and deleted.
"""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import assert_never

from zkcoord._core import messages as m
from zkcoord._core.names import SEQUENCE_DIGITS, Rule, parse
from zkcoord._stores.zookeeper.rules.queue import (
    Blocked,
    Conflict,
    Granted,
    MemberMissing,
    PathQueue,
    find_conflicts,
    is_busy,
    member_prefix,
)
from zkcoord._stores.zookeeper.rules.semaphore_watches import SemaphoreWatchPlan, must_notify_successor

#: A failed try sends at most this many conditional deletes. After that, it deletes its member unconditionally.
_MAX_WITHDRAWALS = 6

#: A conditional delete checks at most this many of the members ahead.
_MAX_CHECKED_BLOCKERS = 128

#: When the member ahead of a semaphore's waiter goes, the waiter expects to be the first waiter only if at
#: most this many waiters were ahead.
_MAX_WAITERS_NEAR_HEAD = 16

#: The queue index for a call of `Contender._watch` that only removes watches.
_NO_QUEUE = -1

#: In a watch, this member name stands for a semaphore's directory, whose data contain the limit.
_DIRECTORY = ""


class Phase(Enum):
    """
    The states of a contender. The diagram at the top of this file shows the transitions.

    LISTING_FIRST lists the queues before any member is created. PARENTS waits for missing directories to be
    created. RECOVERING searches for the members of a create whose reply was lost. CONFIRMING waits for proof
    that the session has enough time left for a grant.
    """

    IDLE = auto()
    OFFLINE = auto()
    LISTING_FIRST = auto()
    CREATING = auto()
    PARENTS = auto()
    RECOVERING = auto()
    QUEUED = auto()
    WITHDRAWING = auto()
    CONFIRMING = auto()
    ENDED = auto()


class Contender:
    """
    The state machine of one acquire. Pass events to `handle`, and carry out the commands that it returns, in order.

    The private methods that return commands leave them to the caller of `handle` too: none sends a request.

    Args:
        queues: directory and rule of each queue, at least one. All must have the same dialect (scheme of names).
        new_uuid: returns a new random UUID in canonical form; called once for each attempt.
        is_try: end as `Busy` if a blocking member is ahead.
        is_heavy: the acquire is a heavy try, which lists first and creates no member if the holders block it.
        paired_node: the member that the same owner already holds on the other side of a read/write lock.
        is_paired_read: the new member is a read member that takes the number of `paired_node`.
        is_next: when the only member ahead, or a holder, is deleted, treat this as the grant, without another list.
            This is safe because numbers only grow, so no other member can get in between. Only for a single exclusive
            queue; the caller must also watch the acquire's own member, and report `OwnMemberGone`.

    Attributes:
        position: how many blocking members were ahead at the last decision; None before the first.
        first_position: how many were ahead at the first decision; None before it.
        head: the name of the oldest blocking member at the last decision; None if there was none.
    """

    def __init__(
        self,
        queues: Sequence[tuple[str, Rule]],
        new_uuid: Callable[[], str],
        *,
        is_try: bool = False,
        is_heavy: bool = False,
        paired_node: m.MemberNode | None = None,
        is_paired_read: bool = False,
        is_next: bool = False,
    ) -> None:
        self.phase: Phase = Phase.IDLE
        self.position: int | None = None
        self.first_position: int | None = None
        self.head: str | None = None
        # A `PathQueue` also keeps the acquire's member there (`node`), and the `decision` by the last list of its
        # children: `Granted`, `Blocked`, `MemberMissing` or `Conflict` (children that other clients would sort
        # differently). It is None while a list is on its way. Replies come in the order of the queues, so a search for
        # a queue that still lacks one runs backwards: from the front, it would pass all earlier queues for each reply.
        self._queues = [PathQueue(directory, rule) for directory, rule in queues]
        self._new_uuid = new_uuid
        self._is_try = is_try
        self._is_heavy = is_heavy
        # Whether a try of this lock has just failed, so that any blocking holder ends this try before a create.
        self._is_repeated = False
        self._paired_node = paired_node
        # The sequence number that a paired read member copies from the write member; else empty.
        self._paired_sequence = paired_node.name[-SEQUENCE_DIGITS:] if paired_node and is_paired_read else ""
        self._is_next = is_next
        self._session = 0  # the id of the current session
        self._prefix = ""  # of the current attempt's member in the first queue; empty before the first create
        # An ordered set of the watches, as (queue index, member name). An empty name is a semaphore's directory.
        self._watching: dict[tuple[int, str], None] = {}
        # The plan's `decision` is None unless this is a waiter in a semaphore's chain. Its `has_watch` says that a
        # watch on the children was requested, and has not fired since.
        self._watch_plan = SemaphoreWatchPlan()
        self._withdrawal_count = 0  # how many conditional deletes this try has sent

    @property
    def predecessor(self) -> str | None:
        """The name of the nearest member ahead, for messages; None if no member is watched."""
        return next((name for _, name in self._watching if name), None)

    @property
    def nodes(self) -> tuple[m.MemberNode, ...]:
        """The members of this acquire that are known to exist."""
        return tuple(queue.node for queue in self._queues if queue.node)

    def handle(self, event: m.Event) -> list[m.Command]:
        """
        Process one event.

        Returns:
            Commands to carry out in order. Empty if the event has no effect, such as a late reply.
        """
        if self.phase is Phase.ENDED:
            return []
        match event:  # the events of a free lock come first
            case m.Start():
                return self._start(event)
            case m.Created():
                return self._created(event)
            case m.ChildrenListed():
                return self._listed(event)
            case m.DeadlineConfirmed():
                return self._confirmed(event)
            case m.Connected():
                return self._connected(event.session)
            case m.ParentMissing():
                return self._parent_missing(event)
            case m.ParentsMade():
                return self._create() if self.phase is Phase.PARENTS else []
            case m.OwnStatRead():
                return self._own_stat_read(event)
            case m.WatchReply():
                return self._watched(event)
            case m.WatchFired():
                return self._fired(event)
            case m.OwnMemberGone():
                return self._restart() if self._is_own(event.name, self._queues) else []
            case m.Withdrawn():
                return self._withdrawn(event)
            case m.Stop():
                # A try is leaving once it has found a blocker and has begun to withdraw.
                is_leaving = bool(self._withdrawal_count) and self.phase in (Phase.WITHDRAWING, Phase.QUEUED)
                if is_leaving and isinstance(event.cause, m.TimedOut | m.Refused):
                    # The server has already shown that the lock is busy.
                    return self._end(m.Busy())
                return self._end(m.Stopped(event.cause, self.position))
            case m.ChildrenChanged():
                self._watch_plan.has_watch = False
                return self._list_again(is_watched=True) if self._watch_plan.is_first_waiter else []
            case m.PermitsAvailable():
                # The session's regular check (see `_wait_for_permits`) has found that this member seems to fit.
                return self._list_again(is_watched=False) if self._watch_plan.relies_on_predecessor else []
        assert_never(event)

    # --- start and restart

    def _start(self, event: m.Start) -> list[m.Command]:
        """Begin the acquire: wait for a session, list the queues first, or create the members."""
        if self.phase is not Phase.IDLE:
            return []  # an earlier `Connected` has started the acquire
        if event.session is None:
            self.phase = Phase.OFFLINE
            return []
        self._session = event.session
        if self._paired_node is not None and self._paired_node.session != event.session:
            return self._end(m.PairedNodeGone())
        if not event.list_first:
            return self._begin()
        # The caller sets `list_first` if a try of this lock has just failed.
        self.phase = Phase.LISTING_FIRST
        self._is_repeated = True
        return self._list_all()

    def _begin(self) -> list[m.Command]:
        """Create the members now that there is a session. A heavy try lists the queues first instead."""
        if not self._is_heavy:
            return self._create()
        self.phase = Phase.LISTING_FIRST
        # Sync first, since a server that lags may still list a holder that has left.
        return [
            m.SyncWithLeader(),
            *self._list_all(),
        ]

    def _create(self) -> list[m.Command]:
        """Create members with a new prefix. With one queue, the list follows the create in the same round trip."""
        self.phase = Phase.CREATING
        uuid = self._new_uuid()
        for queue in self._queues:
            queue.node = None
            queue.prefix = member_prefix(queue.rule, uuid)
        self._prefix = self._queues[0].prefix
        if len(self._queues) == 1:
            return [m.Create(self._prefix, self._paired_sequence), *self._list_all()]
        # The members of a transaction are only known from its reply, so the lists have to wait for it.
        return [
            m.Create(self._prefix, self._paired_sequence, tuple([queue.prefix for queue in self._queues[1:]]))
        ]

    def _restart(self) -> list[m.Command]:
        """Abandon the current members, and join at the end of the queue."""
        return [*self._abandon_members(), *self._create()]

    def _connected(self, session: int) -> list[m.Command]:
        """
        Handle a new connection, whose session has the id `session`: resume what the lost connection interrupted.

        If the session is another one than before, the members are gone, and the acquire joins the queues again.
        """
        assert self.phase is not Phase.ENDED  # `handle` returns before
        is_same_session = session == self._session
        self._session = session
        if self._paired_node is not None and self._paired_node.session != session:
            return self._end(m.PairedNodeGone())
        match self.phase:
            case Phase.OFFLINE | Phase.IDLE | Phase.LISTING_FIRST:
                return self._begin()
            case Phase.WITHDRAWING:
                # The try has already seen that the lock is busy, whichever session it has now.
                return self._end(m.Busy())
            case Phase.PARENTS:
                return [m.MakeParents()]
            case Phase.CREATING | Phase.RECOVERING | Phase.QUEUED | Phase.CONFIRMING:
                if not is_same_session:
                    return self._restart()
                if self.phase in (Phase.CREATING, Phase.RECOVERING):
                    self.phase = Phase.RECOVERING
                    return [m.SyncWithLeader(), *self._list_all()]
                return self._resume_wait()
        assert_never(self.phase)

    def _resume_wait(self) -> list[m.Command]:
        """
        Go on after a reconnect of the same session, which has ended all watches and voided all open requests.

        - A waiter that had all its replies keeps its decisions. It checks that its own members still exist, and sets
          the same watches again. The reply to each `Watch` shows whether that member has gone meanwhile.
        - Any other acquire lists the queues again: one that lacks a decision or a stat, one that watches nothing, as in
          CONFIRMING, and the first waiter of a chain, whose watch on the children only a list can set.
        """
        stat_reads = [m.ReadOwnStat(index, queue.member_name) for index, queue in enumerate(self._queues)]
        is_decided = all(queue.decision and queue.has_stat for queue in self._queues)
        if self._watching and is_decided and not self._watch_plan.is_first_waiter:
            return [*stat_reads, *(m.Watch(index, name) for index, name in self._watching)]
        self.phase = Phase.QUEUED
        missing_stat_reads = [read for read in stat_reads if not self._queues[read.queue_index].has_stat]
        return [*self._watch(_NO_QUEUE, ()), *missing_stat_reads, *self._list_all()]

    # --- replies

    def _created(self, event: m.Created) -> list[m.Command]:
        """
        Record the members that a create has made, and request the stats and lists that are still missing.

        A single queue's list was sent with the create, and the reply usually has the stat, so nothing is missing.
        Several queues are joined by a transaction, whose reply has no stats, and are listed only now.
        """
        if event.prefix != self._prefix or self.phase not in (Phase.CREATING, Phase.RECOVERING):
            return []
        for index, queue in enumerate(self._queues):
            queue.node = event.nodes[index]
        join_failure = self._join()
        # A `czxid` of 0 means that the reply has no stat. Without a failure, `join_failure` is an empty list.
        if join_failure or (len(self._queues) == 1 and event.nodes[0].czxid):
            return join_failure
        stat_reads = [
            m.ReadOwnStat(index, queue.member_name)
            for index, queue in enumerate(self._queues)
            if not queue.has_stat
        ]
        return [*stat_reads] if len(self._queues) == 1 else [*stat_reads, *self._list_all()]

    def _join(self) -> list[m.Command]:
        """
        Enter the phase QUEUED, and return no commands, if all new members are usable.

        Otherwise return the commands that end the acquire, if a member's number shows that ZooKeeper's counter for the
        directory is running out, or that restart it, if a member belongs to an old session and will vanish with it.
        """
        for queue in self._queues:
            exhausted = queue.exhausted_outcome()
            if exhausted:
                return self._end(exhausted)
            if queue.node and queue.has_stat and queue.node.session != self._session:
                return self._restart()
        self.phase = Phase.QUEUED
        return []

    def _parent_missing(self, event: m.ParentMissing) -> list[m.Command]:
        """Have the missing directories created, or end if a paired node or a semaphore's limit is missing too."""
        if event.prefix != self._prefix or self.phase is not Phase.CREATING:
            return []
        self.phase = Phase.PARENTS
        if self._paired_node is not None:
            return self._end(m.PairedNodeGone())
        for queue in self._queues:
            # The caller has given no limit, and a missing directory has none stored.
            if queue.rule.weight and queue.rule.limit is None:
                return self._end(m.BadLimit(queue.directory, None))  # a new semaphore needs a limit
        return [m.MakeParents()]

    def _listed(self, event: m.ChildrenListed) -> list[m.Command]:
        """
        Handle the list of one queue's children. In the phase QUEUED, decide by it whether the member is granted:

        1. End if the paired node is gone.
        2. A semaphore's list comes with the stored limit, which the decision needs. If none is stored, `RecordLimit`
           stores the caller's, and leads to another list. End if the limit is unusable: neither stored nor given, not
           the caller's, or below the weight.
        3. Decide for this queue. `_advance` acts once all queues have a decision.
        4. If a semaphore's member is granted, notify the member behind it if that one may think that it still waits.
        """
        if event.prefix != self._prefix:
            return []
        queue = self._queues[event.queue_index]
        children = event.children or ()
        if self.phase is Phase.LISTING_FIRST:
            return self._listed_before_create(queue, children, event.limit)
        if self.phase is Phase.RECOVERING:
            return self._recovered(event.queue_index, children)
        if self.phase is not Phase.QUEUED or queue.decision is not None:
            return []  # the create failed, or an earlier list has decided already
        if self._paired_node is not None and self._paired_node.name not in children:
            return self._end(m.PairedNodeGone())
        if queue.rule.weight:
            if queue.member_name not in children:
                return self._restart()  # the directory may have been deleted, too, and the limit with it
            # Under a smaller limit, holders may look like waiters. They have been granted, so they will not notify.
            if (event.limit or 0) < (queue.limit or 0):
                self._watch_plan.non_notifying_members |= {name for _, name in self._watching}
            # Only a list that has set a watch on the children can keep `has_watch` true.
            self._watch_plan.has_watch &= event.is_watched
            queue.limit = event.limit
            if event.limit is None and queue.rule.limit is not None:
                conflicts = find_conflicts(children, queue.rule)
                if conflicts:  # it is the directory of another lock: write nothing there
                    return self._end(m.Conflicted(queue.directory, conflicts))
                return [m.RecordLimit(self._prefix, event.queue_index, queue.rule.limit)]
            bad_limit = queue.bad_limit_outcome(event.limit)
            if bad_limit:
                return self._end(bad_limit)
        # The last argument says that the member is a paired read member.
        queue.decision = queue.decide(children, self._paired_node, bool(self._paired_sequence))
        # Only a semaphore has a limit. `first_position` is true if this member has had to wait.
        has_permits = queue.limit is not None and isinstance(queue.decision, Granted)
        if has_permits and must_notify_successor(
            children, queue.member_name, queue.limit or 0, bool(self.first_position)
        ):
            return [m.NotifySuccessor(queue.member_name), *self._advance()]
        return self._advance()

    def _listed_before_create(
        self, queue: PathQueue, children: Sequence[str], limit: int | None
    ) -> list[m.Command]:
        """
        Handle a list in the phase LISTING_FIRST, which saves a try that would fail from creating members.

        - A repeated try ends at once if the oldest member, which is a holder, blocks it (`is_busy`).
        - A heavy try waits for the lists of all queues, and ends as busy if the holders of any queue block it. The
          owner's paired node does not count as such a holder.

        Otherwise the members are created, and the next lists decide as usual.
        """
        if self._is_repeated and is_busy(children, queue.rule):
            return self._end(m.Busy())
        if (paired := self._paired_node) is not None:
            if paired.name not in children:
                return self._end(m.PairedNodeGone())
            children = [name for name in children if name != paired.name]
        # Here, `Granted` only means that the list gives no reason against a create.
        queue.decision = (self._is_heavy and queue.blocked_by_holders(children, limit)) or Granted()
        if not all(other.decision for other in reversed(self._queues)):
            return []
        decisions = [other.decision for other in self._queues]
        blocked_by_index = {
            index: blocked for index, blocked in enumerate(decisions) if isinstance(blocked, Blocked)
        }
        if not blocked_by_index:
            return self._create()
        first_blocked = blocked_by_index[min(blocked_by_index)]
        self._record_position(first_blocked.position, first_blocked.head)
        # A holder with ``linger=`` keeps an unused lock until it learns that another client wants it. This try has
        # created no member to show that, so `TriggerWatches` fires the holder's watch on the children.
        return [
            *(m.TriggerWatches(index) for index, blocked in blocked_by_index.items() if _may_linger(blocked)),
            *self._end(m.Busy()),
        ]

    def _recovered(self, index: int, children: Sequence[str]) -> list[m.Command]:
        """
        Search a queue's children for the member of a create whose reply was lost, and read its stat.

        The list follows `SyncWithLeader`, so it is conclusive: without such a member, create it again. If
        several have the prefix, keep the oldest and delete the others.
        """
        queue = self._queues[index]
        own_names = sorted(
            (name for name in children if name.startswith(queue.prefix)),
            key=lambda name: name[-SEQUENCE_DIGITS:],
        )
        if not own_names:
            return self._restart()
        oldest, *duplicates = own_names
        commands: list[m.Command] = [
            m.Abandon(index, queue.prefix, m.MemberNode(queue.directory, name, session=self._session))
            for name in duplicates
        ]
        return [*commands, m.ReadOwnStat(index, oldest)]

    def _own_stat_read(self, event: m.OwnStatRead) -> list[m.Command]:
        """
        Handle the stat of an own member. Restart if the member is gone, or belongs to an old session.

        The stat was read for one of three purposes:

        - RECOVERING has found the member by its name. Once all queues have theirs, join and list them.
        - The member's stat is missing, after a transaction or `_read_other_stats`, and `_advance` waits for it.
        - `_resume_wait` only checks that the member still exists, so nothing follows.
        """
        queue = self._queues[event.queue_index]
        if self.phase is Phase.RECOVERING:
            if not event.name.startswith(queue.prefix):
                return []
            if event.node is None or event.node.session != self._session:
                return self._restart()
            queue.node = event.node
            if any(other.node is None for other in reversed(self._queues)):
                return []
            return self._join() or self._list_all()
        if not self._is_own(event.name, [queue]):
            return []
        if event.node is None or event.node.session != self._session:
            return self._restart()
        if queue.has_stat:
            return []
        queue.node = event.node
        return self._advance()

    def _watched(self, event: m.WatchReply) -> list[m.Command]:
        """Handle the reply to `Watch`, which may show that the member is gone or will not notify, or a new limit."""
        if not event.exists:
            return self._decide_again(event.queue_index, event.name)
        if event.will_not_notify:
            return self._mark_non_notifying(event.name)
        queue = self._queues[event.queue_index]
        # The empty name is a semaphore's directory.
        has_limit_changed = not event.name and event.limit != queue.limit and queue.decision is not None
        if (event.queue_index, event.name) not in self._watching or not has_limit_changed:
            return []
        queue.decision = None  # the limit has changed between the list and the watch
        return [m.ListChildren(self._prefix, event.queue_index)]

    def _fired(self, event: m.WatchFired) -> list[m.Command]:
        """Handle a watch that has fired: a member ahead was written or deleted, or a semaphore's directory changed."""
        is_written = not event.is_deleted and event.name and (event.queue_index, event.name) in self._watching
        # A watch fires only once. Outside a chain, a write is no notification, so set the watch again.
        if is_written and self._watch_plan.decision is None:
            return [m.Watch(event.queue_index, event.name)]  # only its data changed
        if is_written:
            del self._watching[event.queue_index, event.name]
            return self._mark_non_notifying(event.name, has_notified=True)
        return self._decide_again(event.queue_index, event.name, event.was_held)

    def _decide_again(self, index: int, name: str, was_held: bool = False) -> list[m.Command]:
        """
        Handle the end of the watched member `name` in the queue `index`; with an empty name, a new limit.

        This usually lists the queue again. With `is_next`, it grants without a list if the member was the only one
        ahead, or if `was_held` says that it is known to have been a holder, which had none ahead of it.
        """
        if (index, name) not in self._watching:
            return []
        del self._watching[index, name]
        # A waiter in a chain has lost the member ahead, which can no longer notify it.
        if name and self._watch_plan.decision is not None:
            return self._mark_non_notifying(name)
        queue = self._queues[index]
        if queue.decision is None:
            return []  # a list is on its way, and will show this change
        if (
            self._is_next
            and isinstance(queue.decision, Blocked)
            and (queue.decision.position == 1 or was_held)
        ):
            queue.decision = Granted()
            return self._advance()
        queue.decision = None
        return [m.ListChildren(self._prefix, index), *self._read_other_stats(index)]

    def _read_other_stats(self, index: int) -> list[m.Command]:
        """
        Check that a multi-lock's members in all queues except `index` still exist, by reading their stats.

        Those queues keep their decisions from some time ago, and a grant must not rest on a member that was deleted
        since. The known stats are dropped, so that `_advance` waits for the replies.
        """
        stat_reads: list[m.Command] = []
        for other_index, queue in enumerate(self._queues):
            if other_index != index and queue.node is not None and queue.has_stat:
                queue.node = m.MemberNode(queue.node.directory, queue.node.name, session=queue.node.session)
                stat_reads.append(m.ReadOwnStat(other_index, queue.member_name))
        return stat_reads

    def _confirmed(self, event: m.DeadlineConfirmed) -> list[m.Command]:
        """End as granted, since the session has enough time left. A paired read gets the token of the write member."""
        if event.prefix != self._prefix or self.phase is not Phase.CONFIRMING:
            return []
        self.phase = Phase.ENDED
        nodes = tuple([queue.node for queue in self._queues if queue.node])
        # A grant's fencing token is the `czxid` of its member. None stands for that of the new member.
        token = self._paired_node.czxid if self._paired_node and self._paired_sequence else None
        return [m.Finish(m.Acquired(nodes, self.first_position or 0, token))]

    # --- the waiters of a semaphore; see `semaphore_watches.py`

    def _wait_for_permits(self, blocked: Blocked) -> list[m.Command]:
        """
        Set the watches of a semaphore's waiter: on members ahead, and on the directory, which has the limit.

        The first waiter also watches the children. A waiter that relies on the waiter ahead has its session
        check regularly whether it fits, in case that waiter is stalled.
        """
        plan = self._watch_plan
        # `choose_watches` also makes the waiter join or leave the chain, which decides the two conditions below.
        commands = self._watch(0, (*plan.choose_watches(blocked), _DIRECTORY))
        if plan.is_first_waiter and not plan.has_watch:
            commands += self._list_again(is_watched=True)
        elif plan.relies_on_predecessor:
            commands.append(m.TrackStalledWaiter(self._queues[0].member_name, self._queues[0].limit or 0))
        return commands

    def _mark_non_notifying(self, name: str, *, has_notified: bool = False) -> list[m.Command]:
        """
        Record that the member `name` will send no further notification. List again if this waiter relied on it.

        The member has notified already, which `has_notified` says, or it is gone, or it never notifies. The new list
        either grants, or lets `_wait_for_permits` choose watches that do not rely on that member.
        """
        blocked = self._watch_plan.decision
        self._watch_plan.non_notifying_members |= {name}
        # `blocked.name` is the nearest member ahead, and `blocked.waiters` counts the members ahead that wait too.
        if blocked is None or not blocked.waiters or name != blocked.name:
            return []
        # Only the first waiter needs the watch on the children, and a list without a watch can be shared with other
        # waiters. So set it only if this waiter expects to be the first now.
        return self._list_again(is_watched=has_notified or blocked.waiters <= _MAX_WAITERS_NEAR_HEAD)

    def _list_again(self, *, is_watched: bool) -> list[m.Command]:
        """List a semaphore's children again if its member is blocked. With `is_watched`, also watch them."""
        queue = self._queues[0]
        if not isinstance(queue.decision, Blocked):
            return []  # the member is granted, or a list is on its way
        queue.decision = None
        self._watch_plan.has_watch = is_watched
        return [m.ListAgain(self._prefix, is_watched)]

    # --- decisions

    def _advance(self) -> list[m.Command]:
        """
        Once each queue has a decision and its member's stat, act on the first decision that is not `Granted`.

        If all are `Granted`, remove the watches, and have the session's deadline confirmed.
        """
        for queue in reversed(self._queues):
            if queue.decision is None or not queue.has_stat:
                return []
        for index, queue in enumerate(self._queues):
            match queue.decision:
                case Conflict(children):
                    return self._end(m.Conflicted(queue.directory, children))
                case MemberMissing():
                    return self._restart()
                # `name` is the nearest blocker, `head` the oldest, and `position` the number of blockers.
                case Blocked(name, head, position) as blocked:
                    self._record_position(position, head)
                    if self._is_try:
                        return self._withdraw(index, blocked)
                    return (
                        self._wait_for_permits(blocked) if queue.rule.weight else self._watch(index, (name,))
                    )
                case _:
                    continue  # granted
        self._record_position(0, None)
        self.phase = Phase.CONFIRMING
        return [*self._watch(_NO_QUEUE, ()), m.ConfirmDeadline(self._prefix)]

    def _watch(self, index: int, names: tuple[str, ...]) -> list[m.Command]:
        """Watch exactly these members of the queue `index`, and remove all other watches. No names removes all."""
        if not names and not self._watching:
            return []
        needed = dict.fromkeys((index, name) for name in names)
        commands: list[m.Command] = [m.Unwatch(*old) for old in self._watching if old not in needed]
        commands += [m.Watch(*new) for new in needed if new not in self._watching]
        self._watching = needed
        return commands

    def _record_position(self, position: int, head: str | None) -> None:
        """Record how many blocking members are ahead, and the name of the oldest."""
        self.position = position
        self.head = head
        if self.first_position is None:
            self.first_position = position

    def _list_all(self) -> list[m.Command]:
        """Drop the decisions, and list all queues."""
        commands: list[m.Command] = []
        for index, queue in enumerate(self._queues):
            queue.decision = None
            commands.append(m.ListChildren(self._prefix, index))
        return commands

    def _is_own(self, name: str, queues: Sequence[PathQueue]) -> bool:
        """Return whether `name` is this acquire's member in one of `queues`. False unless QUEUED or CONFIRMING."""
        return self.phase in (Phase.QUEUED, Phase.CONFIRMING) and any(
            queue.node is not None and queue.node.name == name for queue in queues
        )

    # --- ending

    def _withdraw(self, index: int, blocked: Blocked) -> list[m.Command]:
        """
        Delete the members of a try that is blocked in the queue `index`, on condition that its blockers still exist.
        """
        if self._withdrawal_count == _MAX_WITHDRAWALS:
            return self._end(m.Busy())
        # Check the oldest and the nearest blockers alternately. The oldest members hold the lock, and mostly stay. In a
        # queue that moves fast, the nearest ones stay longer. Only a semaphore fills `also_watch` and `oldest`, since
        # it may take several members to block it.
        if self._withdrawal_count % 2:
            blockers = (blocked.name, *blocked.also_watch)
        else:
            blockers = blocked.oldest or (blocked.head,)
        self._withdrawal_count += 1
        self.phase = Phase.WITHDRAWING
        return [m.Withdraw(self._prefix, self.nodes, index, blockers[:_MAX_CHECKED_BLOCKERS])]

    def _withdrawn(self, event: m.Withdrawn) -> list[m.Command]:
        """End as busy if the conditional delete has succeeded. Else a blocker or own member is gone: list again."""
        if event.prefix != self._prefix or self.phase is not Phase.WITHDRAWING:
            return []
        if not event.is_done:
            self.phase = Phase.QUEUED
            return self._list_all()
        self.phase = Phase.ENDED
        return [m.Finish(m.Busy())]

    def _abandon_members(self) -> list[m.Command]:
        """Remove all watches, and have the members deleted."""
        commands = self._watch(_NO_QUEUE, ())
        # There is no member before the first create, or after a create that has failed for a missing directory.
        if self._prefix and self.phase is not Phase.PARENTS:
            commands += [
                m.Abandon(index, queue.prefix, queue.node) for index, queue in enumerate(self._queues)
            ]
        return commands

    def _end(self, outcome: m.Outcome) -> list[m.Command]:
        """End without a grant: remove the watches and members, and report `outcome`."""
        commands = self._abandon_members()
        self.phase = Phase.ENDED
        return [*commands, m.Finish(outcome)]


def _may_linger(blocked: Blocked) -> bool:
    """Return whether the blocker may be a lock with ``linger=``, which is exclusive and the only member ahead."""
    # `parse` returns None for a name that is no member's. A "latch" is a member of Curator's ``LeaderLatch``.
    holder = parse(blocked.head)
    return blocked.position == 1 and holder is not None and holder.kind in ("exclusive", "latch")
