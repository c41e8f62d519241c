"""
ZooKeeper's lock recipe, as the state machine of one acquire.

1. Create an ephemeral sequential znode, the *member*, under the lock's path, and list its siblings (`_create`).
2. If none is ahead, the lock is granted (`_listed`, and `decide` in `queue.py`).
3. Otherwise watch only the nearest one ahead (`_advance`), and decide again when it goes (`_decide_again`).

A release deletes the member, and so does the end of its session. The rest is recovery and other kinds of lock.

A contender joins one or more queues at once; a plain lock has one. Each queue is a *place*: a directory and its rule.
The machine gets events and returns commands. It does no I/O and has no clock: its caller must carry out the commands
in order, and report the results as events.

    IDLE ──Start──► OFFLINE (no session yet) ──Up──► CREATING
    IDLE ──Start──► LOOKING (a try that lists first) ──► CREATING, or ENDED as busy
    CREATING ──Created, Listed──► QUEUED ⇄ (watch fired: list again) ──first in line──► CONFIRMING ──► ENDED as granted
    QUEUED ──a try is behind others──► WITHDRAWING ──► ENDED as busy, or QUEUED if one of those has gone
    CREATING ──ParentMissing──► PARENTS ──ParentsMade──► CREATING
    CREATING ──Up, same session: was it applied?──► RECOVERING ──► QUEUED or CREATING
    any ──Up with another session, or own member gone──► CREATING with a new name
    any ──Stop──► ENDED; `Abandon` has the members deleted

A *paired node* is a member that the same owner already holds on the same path, on the other side of a read/write lock:

* A writer that also takes the read lock creates a read member with the number of its write member, as Curator 5.5 does.
  The read member is granted if the write member still exists.
* A reader that tries to upgrade queues a write member, which does not wait for the owner's own read member.

If the paired node is gone, the acquire ends.

A try withdraws its member in a transaction which checks that the members ahead are still there. If they are gone, it
lists again, and may win. So the first member of a queue always becomes a holder, and tries that fail cannot keep each
other out of a free lock.

A *heavy* try, for a write lock, several permits or several places, can fail while there is room for a lighter one,
which its members would turn away. So it lists first, and creates none if the holders leave it no room.

Three rules keep the machine small:

* There is no event for a lost connection. All outstanding requests are void, and the next ``Connected`` starts
  recovery.
* A watch event is only a hint: the children are listed again, and only a list leads to a grant. See `is_next` for the
  one exception.
* Each attempt has a unique name. Late answers to an earlier attempt are recognised and dropped, and a member whose
  create was never answered can be found by name and deleted.
"""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import assert_never

from zkcoord._core import messages as m
from zkcoord._core.names import Rule, parse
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
_WITHDRAWALS = 6

#: A conditional delete checks at most this many of the members ahead.
_MOST_CHECKED = 128

#: A semaphore's waiter with more waiters ahead does not expect to be the first when the nearest one gives up.
_NEAR_FRONT = 16


class Phase(Enum):
    """The states of a contender; see the diagram above."""

    IDLE = auto()
    OFFLINE = auto()
    LOOKING = auto()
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

    Args:
        places: directory and rule of each queue, at least one. All must have the same dialect.
        new_uuid: returns a new random UUID in canonical form; called once for each attempt.
        is_try: end as `Busy` if a member is ahead.
        is_heavy: it is a heavy try; see above.
        paired_node: the member that the same owner already holds on the other side of a read/write lock; see above.
        is_paired_read: the new member is a read member that takes the number of `paired_node`.
        is_next: when the only member ahead, or a holder, is deleted, treat this as the grant, without another list.
            This is safe because numbers only grow, so no other member can get in between. Only for a single exclusive
            queue; the caller must also watch the acquire's own member, and report `OwnMemberGone`.
    """

    def __init__(
        self,
        places: Sequence[tuple[str, Rule]],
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
        self._places = [PathQueue(directory, rule) for directory, rule in places]
        self._new_uuid = new_uuid
        self._is_try = is_try
        self._is_heavy = is_heavy
        self._is_repeated = False  # whether a try has just failed, so that any blocking holder ends this one
        self._paired_node = paired_node
        self._number = paired_node.name[-10:] if paired_node and is_paired_read else ""
        self._is_next = is_next
        self._session = 0
        self._prefix = ""
        self._watching: dict[tuple[int, str], None] = {}
        self._relay = SemaphoreWatchPlan()
        self._withdrawals = 0

    @property
    def predecessor(self) -> str | None:
        """The nearest member ahead, for messages."""
        return next((name for _, name in self._watching if name), None)

    @property
    def nodes(self) -> tuple[m.MemberNode, ...]:
        """The members of this acquire that are known to exist."""
        return tuple(place.node for place in self._places if place.node)

    def handle(self, event: m.Event) -> list[m.Command]:
        """
        Process one event.

        Returns:
            Commands to carry out in order. Empty if the event has no effect, such as a late answer.
        """
        if self.phase is Phase.ENDED:
            return []
        match event:  # those of a free lock first
            case m.Start():
                return self._start(event)
            case m.Created():
                return self._created(event)
            case m.ChildrenListed():
                return self._listed(event)
            case m.DeadlineConfirmed():
                return self._confirmed(event)
            case m.Connected():
                return self._up(event.session)
            case m.ParentMissing():
                return self._parent_missing(event)
            case m.ParentsMade():
                return self._create() if self.phase is Phase.PARENTS else []
            case m.OwnStatRead():
                return self._found(event)
            case m.WatchReply():
                return self._watched(event)
            case m.WatchFired():
                return self._fired(event)
            case m.OwnMemberGone():
                return self._restart() if self._is_own(event.name, self._places) else []
            case m.Withdrawn():
                return self._withdrawn(event)
            case m.Stop():
                is_leaving = bool(self._withdrawals) and self.phase in (Phase.WITHDRAWING, Phase.QUEUED)
                if is_leaving and isinstance(event.cause, m.TimedOut | m.Refused):
                    # The server has already shown that the lock is busy.
                    return self._end(m.Busy())
                return self._end(m.Stopped(event.cause, self.position))
            case m.ChildrenChanged():
                self._relay.has_watch = False
                return self._look(is_watched=True) if self._relay.is_first_waiter else []
            case m.PermitsAvailable():
                return self._look(is_watched=False) if self._relay.relies_on_predecessor else []
        assert_never(event)

    # --- start and restart

    def _start(self, event: m.Start) -> list[m.Command]:
        if self.phase is not Phase.IDLE:
            return []  # an earlier Up has started it
        if event.session is None:
            self.phase = Phase.OFFLINE
            return []
        self._session = event.session
        if self._paired_node is not None and self._paired_node.session != event.session:
            return self._end(m.PairedNodeGone())
        if not event.list_first:
            return self._begin()
        self.phase = Phase.LOOKING
        self._is_repeated = True
        return self._list_all()

    def _begin(self) -> list[m.Command]:
        if not self._is_heavy:
            return self._create()
        self.phase = Phase.LOOKING
        return [
            m.SyncWithLeader(),
            *self._list_all(),
        ]  # a server that lags may still list a holder that has left

    def _create(self) -> list[m.Command]:
        """Create members with a new name. The list is sent right after the create: one round trip for both."""
        self.phase = Phase.CREATING
        uuid = self._new_uuid()
        for place in self._places:
            place.node = None
            place.prefix = member_prefix(place.rule, uuid)
        self._prefix = self._places[0].prefix
        if len(self._places) == 1:
            return [m.Create(self._prefix, self._number), *self._list_all()]
        # A transaction's members are only known from its answer, so the lists have to wait for it.
        return [m.Create(self._prefix, self._number, tuple([place.prefix for place in self._places[1:]]))]

    def _restart(self) -> list[m.Command]:
        """Abandon the current members, and join at the end of the queue."""
        return [*self._give_up(), *self._create()]

    def _up(self, session: int) -> list[m.Command]:
        assert self.phase is not Phase.ENDED  # `handle` returns before
        is_same = session == self._session
        self._session = session
        if self._paired_node is not None and self._paired_node.session != session:
            return self._end(m.PairedNodeGone())
        match self.phase:
            case Phase.OFFLINE | Phase.IDLE | Phase.LOOKING:
                return self._begin()
            case Phase.WITHDRAWING:
                return self._end(m.Busy())
            case Phase.PARENTS:
                return [m.MakeParents()]
            case Phase.CREATING | Phase.RECOVERING | Phase.QUEUED | Phase.CONFIRMING:
                if not is_same:
                    return self._restart()
                if self.phase in (Phase.CREATING, Phase.RECOVERING):
                    self.phase = Phase.RECOVERING
                    return [m.SyncWithLeader(), *self._list_all()]
                return self._check_place()
        assert_never(self.phase)

    def _check_place(self) -> list[m.Command]:
        """Look for the own members and those ahead after a reconnect, since all watches are gone."""
        finds = [m.ReadOwnStat(index, place.member_name) for index, place in enumerate(self._places)]
        is_decided = all(place.decision and place.has_stat for place in self._places)
        if self._watching and is_decided and not self._relay.is_first_waiter:
            return [*finds, *(m.Watch(place, name) for place, name in self._watching)]
        self.phase = Phase.QUEUED
        unknown = [find for find in finds if not self._places[find.queue_index].has_stat]
        return [*self._watch(-1, ()), *unknown, *self._list_all()]

    # --- answers

    def _created(self, event: m.Created) -> list[m.Command]:
        if event.prefix != self._prefix or self.phase not in (Phase.CREATING, Phase.RECOVERING):
            return []
        for index, place in enumerate(self._places):
            place.node = event.nodes[index]
        joined = self._join()
        if joined or (len(self._places) == 1 and event.nodes[0].czxid):
            return joined
        finds = [
            m.ReadOwnStat(index, place.member_name)
            for index, place in enumerate(self._places)
            if not place.has_stat
        ]
        # The list of a single place was sent with the create.
        return [*finds] if len(self._places) == 1 else [*finds, *self._list_all()]

    def _join(self) -> list[m.Command]:
        """Enter the queue, unless a member belongs to an old session or its number is too high."""
        for place in self._places:
            exhausted = place.exhausted_outcome()
            if exhausted:
                return self._end(exhausted)
            if place.node and place.has_stat and place.node.session != self._session:
                return self._restart()
        self.phase = Phase.QUEUED
        return []

    def _parent_missing(self, event: m.ParentMissing) -> list[m.Command]:
        if event.prefix != self._prefix or self.phase is not Phase.CREATING:
            return []
        self.phase = Phase.PARENTS
        if self._paired_node is not None:
            return self._end(m.PairedNodeGone())
        for place in self._places:
            if place.rule.weight and place.rule.limit is None:
                return self._end(m.BadLimit(place.directory, None))  # a new semaphore needs a limit
        return [m.MakeParents()]

    def _listed(self, event: m.ChildrenListed) -> list[m.Command]:
        if event.prefix != self._prefix:
            return []
        place = self._places[event.queue_index]
        children = event.children or ()
        if self.phase is Phase.LOOKING:
            return self._looked(place, children, event.limit)
        if self.phase is Phase.RECOVERING:
            return self._recovered(event.queue_index, children)
        if self.phase is not Phase.QUEUED or place.decision is not None:
            return []  # the create failed, or an earlier list has decided already
        if self._paired_node is not None and self._paired_node.name not in children:
            return self._end(m.PairedNodeGone())
        if place.rule.weight:
            if place.member_name not in children:
                return self._restart()  # the directory may have been deleted, too, and the limit with it
            if (event.limit or 0) < (place.limit or 0):  # holders may look like waiters now
                self._relay.non_notifying_members |= {name for _, name in self._watching}
            self._relay.has_watch &= event.is_watched
            place.limit = event.limit
            if event.limit is None and place.rule.limit is not None:
                conflicts = find_conflicts(children, place.rule)
                if conflicts:  # it is the directory of another lock: write nothing there
                    return self._end(m.Conflicted(place.directory, conflicts))
                return [m.RecordLimit(self._prefix, event.queue_index, place.rule.limit)]
            wrong = place.bad_limit_outcome(event.limit)
            if wrong:
                return self._end(wrong)
        place.decision = place.decide(children, self._paired_node, bool(self._number))
        is_permit = place.limit is not None and isinstance(place.decision, Granted)
        if is_permit and must_notify_successor(
            children, place.member_name, place.limit or 0, bool(self.first_position)
        ):
            return [m.NotifySuccessor(place.member_name), *self._advance()]
        return self._advance()

    def _looked(self, place: PathQueue, children: Sequence[str], limit: int | None) -> list[m.Command]:
        """Decide whether a try that lists first joins the queues."""
        if self._is_repeated and is_busy(children, place.rule):
            return self._end(m.Busy())
        if (paired := self._paired_node) is not None:
            if paired.name not in children:
                return self._end(m.PairedNodeGone())
            children = [name for name in children if name != paired.name]
        place.decision = (self._is_heavy and place.blocked_by_holders(children, limit)) or Granted()
        if not all(other.decision for other in reversed(self._places)):
            return []
        decisions = [other.decision for other in self._places]
        waits = {index: wait for index, wait in enumerate(decisions) if isinstance(wait, Blocked)}
        if not waits:
            return self._create()
        first = waits[min(waits)]
        self._note(first.position, first.head)
        # A holder that only lingers must learn that its lock is wanted.
        return [
            *(m.TriggerWatches(index) for index, wait in waits.items() if _may_linger(wait)),
            *self._end(m.Busy()),
        ]

    def _recovered(self, index: int, children: Sequence[str]) -> list[m.Command]:
        """Look for the member of a create whose answer was lost. After `SyncWithLeader`, the list is conclusive."""
        place = self._places[index]
        found = sorted(
            (name for name in children if name.startswith(place.prefix)), key=lambda name: name[-10:]
        )
        if not found:
            return self._restart()
        oldest, *others = found
        commands: list[m.Command] = [
            m.Abandon(index, place.prefix, m.MemberNode(place.directory, name, session=self._session))
            for name in others
        ]
        return [*commands, m.ReadOwnStat(index, oldest)]

    def _found(self, event: m.OwnStatRead) -> list[m.Command]:
        place = self._places[event.queue_index]
        if self.phase is Phase.RECOVERING:
            if not event.name.startswith(place.prefix):
                return []
            if event.node is None or event.node.session != self._session:
                return self._restart()
            place.node = event.node
            if any(other.node is None for other in reversed(self._places)):
                return []
            return self._join() or self._list_all()
        if not self._is_own(event.name, [place]):
            return []
        if event.node is None or event.node.session != self._session:
            return self._restart()
        if place.has_stat:
            return []
        place.node = event.node  # now with its stat, which the answer to a transaction does not have
        return self._advance()

    def _watched(self, event: m.WatchReply) -> list[m.Command]:
        if not event.exists:
            return self._decide_again(event.queue_index, event.name)
        if event.will_not_notify:
            return self._fell_silent(event.name)
        place = self._places[event.queue_index]
        is_other = not event.name and event.limit != place.limit and place.decision is not None
        if (event.queue_index, event.name) not in self._watching or not is_other:
            return []
        place.decision = None  # the limit has changed between the list and the watch
        return [m.ListChildren(self._prefix, event.queue_index)]

    def _fired(self, event: m.WatchFired) -> list[m.Command]:
        is_written = not event.is_deleted and event.name and (event.queue_index, event.name) in self._watching
        if is_written and self._relay.decision is None:
            return [m.Watch(event.queue_index, event.name)]  # only its data changed
        if is_written:
            del self._watching[event.queue_index, event.name]
            return self._fell_silent(event.name, has_told=True)
        return self._decide_again(event.queue_index, event.name, event.was_held)

    def _decide_again(self, index: int, name: str, was_held: bool = False) -> list[m.Command]:
        """Act on the end of a member ahead, or on a new limit."""
        if (index, name) not in self._watching:
            return []
        del self._watching[index, name]
        if name and self._relay.decision is not None:
            return self._fell_silent(name)
        place = self._places[index]
        if place.decision is None:
            return []  # a list is on its way, and will show this change
        if (
            self._is_next
            and isinstance(place.decision, Blocked)
            and (place.decision.position == 1 or was_held)
        ):
            place.decision = Granted()
            return self._advance()
        place.decision = None
        return [m.ListChildren(self._prefix, index), *self._find_others(index)]

    def _find_others(self, index: int) -> list[m.Command]:
        """Check the own members in the other places, too: those were last listed some time ago."""
        finds: list[m.Command] = []
        for other, place in enumerate(self._places):
            if other != index and place.node is not None and place.has_stat:
                place.node = m.MemberNode(place.node.directory, place.node.name, session=place.node.session)
                finds.append(m.ReadOwnStat(other, place.member_name))
        return finds

    def _confirmed(self, event: m.DeadlineConfirmed) -> list[m.Command]:
        if event.prefix != self._prefix or self.phase is not Phase.CONFIRMING:
            return []
        self.phase = Phase.ENDED
        nodes = tuple([place.node for place in self._places if place.node])
        token = self._paired_node.czxid if self._paired_node and self._number else None
        return [m.Finish(m.Acquired(nodes, self.first_position or 0, token))]

    # --- the waiters of a semaphore; see `semaphore_watches.py`

    def _wait_for_permits(self, wait: Blocked) -> list[m.Command]:
        relay = self._relay
        commands = self._watch(0, (*relay.choose_watches(wait), ""))
        if relay.is_first_waiter and not relay.has_watch:
            commands += self._look(is_watched=True)
        elif relay.relies_on_predecessor:
            commands.append(m.TrackStalledWaiter(self._places[0].member_name, self._places[0].limit or 0))
        return commands

    def _fell_silent(self, name: str, *, has_told: bool = False) -> list[m.Command]:
        """Act on a member ahead that has told, is gone, or will never tell."""
        wait = self._relay.decision
        self._relay.non_notifying_members |= {name}
        if wait is None or not wait.waiters or name != wait.name:
            return []
        # Only the first waiter needs the watch, and a list without one can be shared.
        return self._look(is_watched=has_told or wait.waiters <= _NEAR_FRONT)

    def _look(self, *, is_watched: bool) -> list[m.Command]:
        place = self._places[0]
        if not isinstance(place.decision, Blocked):
            return []  # it is granted, or a list is on its way
        place.decision = None
        self._relay.has_watch = is_watched
        return [m.ListAgain(self._prefix, is_watched)]

    # --- decisions

    def _advance(self) -> list[m.Command]:
        """Act on the decisions of all places, once they are complete."""
        # Answers come in the order of the places. From the front, each would pass all those before it.
        for place in reversed(self._places):
            if place.decision is None or not place.has_stat:
                return []
        for index, place in enumerate(self._places):
            match place.decision:
                case Conflict(children):
                    return self._end(m.Conflicted(place.directory, children))
                case MemberMissing():
                    return self._restart()
                case Blocked(name, head, position) as wait:
                    self._note(position, head)
                    if self._is_try:
                        return self._withdraw(index, wait)
                    return self._wait_for_permits(wait) if place.rule.weight else self._watch(index, (name,))
                case _:
                    continue  # granted
        self._note(0, None)
        self.phase = Phase.CONFIRMING
        return [*self._watch(-1, ()), m.ConfirmDeadline(self._prefix)]

    def _watch(self, index: int, names: tuple[str, ...]) -> list[m.Command]:
        """Watch exactly these members of one place, and remove all other watches."""
        if not names and not self._watching:
            return []
        wanted = dict.fromkeys((index, name) for name in names)
        commands: list[m.Command] = [m.Unwatch(*old) for old in self._watching if old not in wanted]
        commands += [m.Watch(*new) for new in wanted if new not in self._watching]
        self._watching = wanted
        return commands

    def _note(self, position: int, head: str | None) -> None:
        self.position = position
        self.head = head
        if self.first_position is None:
            self.first_position = position

    def _list_all(self) -> list[m.Command]:
        commands: list[m.Command] = []
        for index, place in enumerate(self._places):
            place.decision = None
            commands.append(m.ListChildren(self._prefix, index))
        return commands

    def _is_own(self, name: str, places: Sequence[PathQueue]) -> bool:
        return self.phase in (Phase.QUEUED, Phase.CONFIRMING) and any(
            place.node is not None and place.node.name == name for place in places
        )

    # --- ending

    def _withdraw(self, index: int, wait: Blocked) -> list[m.Command]:
        """End a try that is behind others, unless they have gone by then."""
        if self._withdrawals == _WITHDRAWALS:
            return self._end(m.Busy())
        # The oldest members hold the lock, and mostly stay. In a queue that moves fast, the nearest ones stay longer.
        blockers = (wait.name, *wait.also_watch) if self._withdrawals % 2 else wait.oldest or (wait.head,)
        self._withdrawals += 1
        self.phase = Phase.WITHDRAWING
        return [m.Withdraw(self._prefix, self.nodes, index, blockers[:_MOST_CHECKED])]

    def _withdrawn(self, event: m.Withdrawn) -> list[m.Command]:
        if event.prefix != self._prefix or self.phase is not Phase.WITHDRAWING:
            return []
        if not event.is_done:
            self.phase = Phase.QUEUED
            return self._list_all()
        self.phase = Phase.ENDED
        return [m.Finish(m.Busy())]

    def _give_up(self) -> list[m.Command]:
        """Remove all watches, and have the members deleted."""
        commands = self._watch(-1, ())
        if self._prefix and self.phase is not Phase.PARENTS:
            commands += [
                m.Abandon(index, place.prefix, place.node) for index, place in enumerate(self._places)
            ]
        return commands

    def _end(self, outcome: m.Outcome) -> list[m.Command]:
        commands = self._give_up()
        self.phase = Phase.ENDED
        return [*commands, m.Finish(outcome)]


def _may_linger(wait: Blocked) -> bool:
    """Return whether the member ahead may be a lock with ``linger=``: those are exclusive, and alone in their queue."""
    holder = parse(wait.head)
    return wait.position == 1 and holder is not None and holder.kind in ("exclusive", "latch")
