"""
Which grant an exit releases, if one object is in several ``with`` blocks at once.

Python does not tell ``__exit__`` which ``__enter__`` it belongs to. `find_exiting_block` takes the first of these:

1. The only open entry.
2. The entry that the same frame has made, as in a ``with`` statement.
3. The entry that was made through the same *carriers*: the exit stacks, wrapping context managers and generators among
   the callers. They can take a block to another thread or task, and end blocks in any order.
4. The newest entry of the same thread or task.

Rule 4 is a guess. It applies to a stack from ``pop_all()``, a wrapper with ``__slots__`` and an exit inside
`asyncio.shield`. If one generator or coroutine function enters and exits by hand, its calls can also be confused.

An entry keeps neither its carriers alive nor any frame, since dropping one may be what ends the block.
"""

import sys
from contextlib import AsyncExitStack, ExitStack, suppress
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from itertools import product
from types import CodeType, FrameType
from typing import Any
from weakref import ref

from zkcoord._lock.identity import running_greenlet, running_task

#: A frame's address and code. Once the frame has ended, the next call of its function may get the same address.
type CallSite = tuple[int, CodeType]

#: A generator's place and current instruction, or a context manager.
type Carrier = tuple[CallSite, int] | ref[Any]

_GENERATOR = CO_GENERATOR | CO_ASYNC_GENERATOR
_AWAITING = _GENERATOR | CO_COROUTINE
_MANAGER_METHODS = frozenset(
    ("__enter__", "__exit__", "__aenter__", "__aexit__", "enter_context", "enter_async_context")
)


class WithBlock:
    """
    An open block. Create it directly in ``__enter__`` or ``__aenter__``.

    Attributes:
        by: the thread or task that has entered it.
        watch: kept until the exit. For threads, only a ``with`` statement has one; see `zkcoord._runtime.exits`.
        leaving: the first thread or task that has left it, as "by".
        place: the frame that has entered it, if there is one.
        instruction: where that frame was; None if it is known not to be at a ``with`` statement.
        within: the task or greenlet within the thread, for an entry without a ``with`` statement.
    """

    call_site: CallSite | None = None
    instruction: int | None = None
    carriers: tuple[Carrier, ...] = ()
    within: object = None

    def __init__(self, by: object, watch: object = None, is_awaited: bool = False) -> None:
        self.entered_by = by
        self.exit_watch = watch
        self.leaving: dict[str, object] = {}
        try:
            frame = sys._getframe(2)
        except ValueError:  # called from C code, as by `gevent.spawn`
            return
        code = frame.f_code
        self.call_site = id(frame), code
        if is_awaited:
            self.instruction = frame.f_lasti
            self.carriers = _carriers(frame, is_awaited)
        elif watch is not None and code.co_name not in _MANAGER_METHODS:
            self.instruction = frame.f_lasti
        else:
            self.carriers = _carriers(frame)
            self.within = running_task() or running_greenlet()

    @property
    def is_in_generator(self) -> bool:
        """Whether it is known to be a ``with`` statement in a generator."""
        return (
            self.exit_watch is not None
            and self.call_site is not None
            and bool(self.call_site[1].co_flags & _GENERATOR)
        )


def find_exiting_block[T](entered: dict[T, WithBlock], by: object, is_anybodys: bool) -> list[T]:
    """
    Return what an exit must release, in a list; empty if it cannot tell. Call it directly in the exit method.

    The same thread or task may call this again and gets the same result; others do not get it any more.

    Args:
        entered: the open blocks, oldest first. Other threads may change it meanwhile.
        by: the thread or task that leaves.
        is_anybodys: if no rule applies, take the newest of all.
    """
    found = list(dict(entered).items())
    if len(found) > 1:
        held = {entry: one for one, entry in reversed(found) if entry.leaving.get("by", by) == by}
        newest = list(held)
        matches = newest
        if len(newest) > 1:
            frame = sys._getframe(1).f_back
            matches = _of_frame(newest, by, frame) or _of_callers(newest, by, frame)
        found = [(held[entry], entry) for entry in (matches + newest if is_anybodys else matches)]
    for one, entry in found:
        if entry.leaving.setdefault("by", by) == by:
            return [one]
    return []


def current_call_sites() -> set[CallSite]:
    """Return the places of all callers."""
    places = set()
    frame = sys._getframe().f_back
    while frame is not None:
        places.add((id(frame), frame.f_code))
        frame = frame.f_back
    return places


def _of_frame(entries: list[WithBlock], by: object, frame: FrameType | None) -> list[WithBlock]:
    """Return the entries of this very frame, without those of ended frames that had its address."""
    if frame is None:
        return []
    code = frame.f_code
    place = id(frame), code
    found = [one for one in entries if one.call_site == place and one.instruction is not None]
    found = [one for one in found if one.instruction != frame.f_lasti or not _is_helper(frame, one, by)]
    own = [one for one in found if one.entered_by == by]
    if own == found or code.co_flags & _GENERATOR or isinstance(sys.exception(), GeneratorExit):
        return found
    has_entered_here = any(
        one.entered_by == by and one.call_site and one.call_site[1] is code for one in entries
    )
    return own if has_entered_here else found


def _is_helper(frame: FrameType, entry: WithBlock, by: object) -> bool:
    """Whether an entry and an exit at the same instruction count as two calls of a helper, rather than as one loop."""
    if frame.f_code.co_flags & CO_COROUTINE:
        is_wrapped = _manager_frame(frame) is not None or any(isinstance(one, ref) for one in entry.carriers)
        return is_wrapped or entry.entered_by != by  # a loop stays in its task
    return not frame.f_code.co_flags & _GENERATOR


def _manager_frame(frame: FrameType | None) -> FrameType | None:
    """Return the innermost method of a context manager among a frame and its callers."""
    while frame is not None and frame.f_code.co_name not in _MANAGER_METHODS:
        frame = frame.f_back
    return frame


def _of_callers(entries: list[WithBlock], by: object, frame: FrameType | None) -> list[WithBlock]:
    """Return the entries that an exit from another frame may mean, the best first."""
    own = [one for one in entries if one.entered_by == by]
    carriers = _carriers(frame)
    is_by_hand = len(carriers) > len(_carriers(_manager_frame(frame)))  # a generator comes before any manager
    if is_by_hand:  # a generator does not mean the blocks of the stack or wrapper that happens to run it
        entries = _of_generator(entries, carriers[0])
    shared = {one: _in_both(carriers, one.carriers) for one in entries}
    most = max(map(len, shared.values()), default=0)
    if not most:
        return sorted(own, key=lambda one: one.is_in_generator)  # a generator leaves its blocks itself
    related = [one for one in entries if len(shared[one]) == most]
    if found := [one for one in related if one.entered_by == by]:
        within = running_task() or running_greenlet()
        return sorted(found, key=lambda one: one.within != within)
    # A generator that exits by hand may have an ended one's address.
    if is_by_hand and all(isinstance(one, tuple) for one in shared[related[0]]):
        return sorted(own, key=lambda one: one.is_in_generator) or related
    if any(isinstance(one, ExitStack | AsyncExitStack | tuple) for one in shared[related[0]]):
        return related  # stacks and generators end their newest block first
    # Others have entered this wrapper. If it is shared, the caller may have done so through another of its methods.
    if len(related) > 1:
        return own
    running = current_call_sites()
    plain = [one for one in own if not (one.carriers or one.is_in_generator)]
    return [one for one in plain if one.instruction is None or one.call_site not in running] or related


def _of_generator(entries: list[WithBlock], now: Carrier) -> list[WithBlock]:
    """Return a generator's entries. Until it has moved past one, they may be an ended call's at the same address."""
    for then in (carrier for one in entries for carrier in one.carriers):
        if isinstance(now, tuple) and isinstance(then, tuple) and now[0] == then[0] and now[1] > then[1]:
            return [one for one in entries if _in_both((now,), one.carriers)]
    return []


def _carriers(frame: FrameType | None, is_awaited: bool = False) -> tuple[Carrier, ...]:
    """Return the carriers among a frame and its callers. `is_awaited`: stop at the event loop."""
    found: tuple[Carrier, ...] = ()
    while frame is not None:
        code = frame.f_code
        if is_awaited and not code.co_flags & _AWAITING:
            break
        if code.co_flags & _GENERATOR:
            found += (((id(frame), code), frame.f_lasti),)
        elif code.co_name in _MANAGER_METHODS:
            with suppress(TypeError):  # it has `__slots__`, or is no method
                found += (ref(frame.f_locals.get("self")),)
        frame = frame.f_back
    return found


def _in_both(of_exit: tuple[Carrier, ...], of_entry: tuple[Carrier, ...]) -> list[object]:
    """Return the context managers, and the places of the generators, that an exit shares with an entry."""
    found: dict[int, object] = {}  # by address: different wrappers may compare equal
    for now, then in product(of_exit, of_entry):
        if isinstance(now, ref):
            if isinstance(then, ref) and now() is then():
                found[id(now())] = now()
        # At the same instruction, it may be another call of a helper; see `_is_helper`.
        elif isinstance(then, tuple) and now[0] == then[0] and now[1] != then[1]:
            found[id(now)] = now[0]
    return list(found.values())
