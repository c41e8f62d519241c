"""
Finds the ``with`` block that an exit belongs to, if one lock object is in several blocks at once.

Each block has its own *grant*, the result of its acquire, which the exit must release. But Python does not tell
``__exit__`` which ``__enter__`` it belongs to. So each ``__enter__`` records a `WithBlock`, and `find_exiting_block`
takes the first of these:

1. The only open block.
2. The block that the exiting frame itself has entered, as in a ``with`` statement.
3. The block that was entered through the same *carriers*. These are the generators, exit stacks and *wrappers* on the
   call stack; a wrapper is a context manager whose methods call the lock's. Carriers can take a block to another thread
   or task, and end blocks in any order.
4. The newest block of the same *runner*, which is the thread or task.

Rule 4 is a guess. It is left for the cases in which the exit finds none of the block's carriers: ``pop_all()`` has
moved the block to a new stack, a wrapper with ``__slots__`` allows no weak reference, or `asyncio.shield` runs the exit
on another call stack.

Code can also enter and exit *by hand*, that is without a ``with`` statement. If a generator or coroutine function does
so, the blocks of two of its calls can be confused. A *helper* is a function that calls whichever method it is given, so
that one call of it enters and another exits, at the same instruction.

A `WithBlock` keeps neither its carriers alive nor any frame, since dropping one may be what ends the block. So a frame
is identified by its *call site*: its address and its code. A later call of the same function can get the same address,
and much of this module deals with that.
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

#: A generator's call site and current instruction, or a weak reference to a context manager.
type Carrier = tuple[CallSite, int] | ref[Any]

#: The code flags of generators, plain or async.
_GENERATOR_FLAGS = CO_GENERATOR | CO_ASYNC_GENERATOR
#: The code flags of the functions that can await another.
_AWAITING_FLAGS = _GENERATOR_FLAGS | CO_COROUTINE
#: A frame with one of these names is taken for a method of a context manager or an exit stack.
_MANAGER_METHODS = frozenset(
    ("__enter__", "__exit__", "__aenter__", "__aexit__", "enter_context", "enter_async_context")
)


class WithBlock:
    """
    An open ``with`` block. Create it directly in ``__enter__`` or ``__aenter__``, whose caller it inspects.

    Attributes:
        entered_by: the thread or task that has entered the block.
        exit_watch: an object that cleans up if Ctrl-C skips the exit, for as long as it is kept here. It exists only if
            a thread has entered with a ``with`` statement, and so also shows that. For ``__aenter__``, nothing shows
            whether a statement has called it.
        leaving: under the key "by", the first thread or task that has begun to leave the block. It is a dict because
            `setdefault` is atomic.
        call_site: the frame that has entered the block; None if C code has.
        instruction: the offset at which that frame was; None if it is known not to be at a ``with`` statement.
        carriers: the carriers on the stack when the block was entered, the innermost first. Not recorded for an
            ordinary ``with`` statement of a thread.
        within: the task or greenlet in which a thread has entered the block, if it has done so by hand or through a
            wrapper or stack. With a lock for threads, the runner is the thread even inside a task, so this tells apart
            the blocks of that thread's tasks.
    """

    call_site: CallSite | None = None
    instruction: int | None = None
    carriers: tuple[Carrier, ...] = ()
    within: object = None

    def __init__(self, runner: object, exit_watch: object = None, is_awaited: bool = False) -> None:
        self.entered_by = runner
        self.exit_watch = exit_watch
        self.leaving: dict[str, object] = {}
        try:
            # Frame 1 is the enter method, and frame 2 is its caller.
            frame = sys._getframe(2)
        except ValueError:  # called from C code, as by `gevent.spawn`
            return
        code = frame.f_code
        self.call_site = id(frame), code
        if is_awaited:  # the block is entered by ``__aenter__``
            self.instruction = frame.f_lasti
            self.carriers = _carriers(frame, is_awaited)
        elif exit_watch is not None and code.co_name not in _MANAGER_METHODS:
            # An ordinary ``with`` statement, whose own frame will exit it. Rule 2 needs no carriers.
            self.instruction = frame.f_lasti
        else:
            # The block is entered by hand, or by a method of a wrapper or an exit stack.
            self.carriers = _carriers(frame)
            self.within = running_task() or running_greenlet()

    @property
    def is_in_generator(self) -> bool:
        """Whether the block is known to be a ``with`` statement in a generator."""
        return (
            self.exit_watch is not None
            and self.call_site is not None
            and bool(self.call_site[1].co_flags & _GENERATOR_FLAGS)
        )


def find_exiting_block[T](open_blocks: dict[T, WithBlock], runner: object, may_exit_any: bool) -> list[T]:
    """
    Return the key of the block that an exit ends, in a list. The list is empty if no block matches.

    Call this directly in the exit method, whose caller it inspects. The rules rank the blocks, and the runner claims
    the best one that no other runner has claimed, so that two exits never end the same block. The runner itself may
    call this again, as after a Ctrl-C in its exit method, and gets the same result.

    Args:
        open_blocks: the open blocks, oldest first, each under a key such as its grant. Other threads may change the
            dict meanwhile.
        runner: the thread or task that exits.
        may_exit_any: if no rule applies, take the newest block, whoever has entered it. Callers set this if all blocks
            have one owner, as with ``owner=``, so that any runner may exit on its behalf.
    """
    candidates = list(dict(open_blocks).items())
    if len(candidates) > 1:
        # Leave out the blocks that another thread or task is already leaving.
        key_by_block = {
            block: key for key, block in reversed(candidates) if block.leaving.get("by", runner) == runner
        }
        newest_first = list(key_by_block)
        matches = newest_first
        if len(newest_first) > 1:
            frame = sys._getframe(1).f_back  # the caller of the exit method
            matches = _blocks_of_frame(newest_first, runner, frame) or _blocks_of_carriers_or_runner(
                newest_first, runner, frame
            )
        candidates = [
            (key_by_block[block], block) for block in (matches + newest_first if may_exit_any else matches)
        ]
    for key, block in candidates:
        if block.leaving.setdefault("by", runner) == runner:
            return [key]
    return []


def current_call_sites() -> set[CallSite]:
    """Return the call sites of all frames on the caller's stack."""
    call_sites = set()
    frame = sys._getframe().f_back
    while frame is not None:
        call_sites.add((id(frame), frame.f_code))
        frame = frame.f_back
    return call_sites


def _blocks_of_frame(blocks: list[WithBlock], runner: object, frame: FrameType | None) -> list[WithBlock]:
    """
    Apply rule 2: return the blocks that the exiting `frame` has entered itself, in the order of `blocks`.

    A block with this frame's call site may also belong to an ended frame at the same address. Two signs show that:

    1. The block was entered at the very instruction that exits now, which a ``with`` statement never does. Either a
       loop in this frame does both, or two calls of a helper do; `_is_another_call_of_helper` decides.
    2. Another runner has entered the block, and this runner has a block of its own from the same function, which it
       more likely means. That is no sign in a generator, which can move to another runner, nor during a
       `GeneratorExit`, since any runner may close a generator or a coroutine.
    """
    if frame is None:
        return []
    code = frame.f_code
    call_site = id(frame), code
    matches = [block for block in blocks if block.call_site == call_site and block.instruction is not None]
    matches = [
        block
        for block in matches
        if block.instruction != frame.f_lasti or not _is_another_call_of_helper(frame, block, runner)
    ]
    runners_matches = [block for block in matches if block.entered_by == runner]
    if (
        runners_matches == matches
        or code.co_flags & _GENERATOR_FLAGS
        or isinstance(sys.exception(), GeneratorExit)
    ):
        return matches
    has_entered_here = any(
        block.entered_by == runner and block.call_site and block.call_site[1] is code for block in blocks
    )
    return runners_matches if has_entered_here else matches


def _is_another_call_of_helper(frame: FrameType, block: WithBlock, runner: object) -> bool:
    """
    For a block that is entered and exited at one instruction: guess whether two calls of a helper do that.

    True means that the frame that entered the block has ended, and `frame` only has its address. False means that a
    loop in one frame does both.

    A plain function is taken for a helper, and a generator for a loop. A coroutine is taken for a helper if a context
    manager is behind the entry or the exit, or if the runner differs, since a loop stays in its task.
    """
    if frame.f_code.co_flags & CO_COROUTINE:
        is_wrapped = _manager_frame(frame) is not None or any(
            isinstance(carrier, ref) for carrier in block.carriers
        )
        return is_wrapped or block.entered_by != runner
    return not frame.f_code.co_flags & _GENERATOR_FLAGS


def _manager_frame(frame: FrameType | None) -> FrameType | None:
    """Return the innermost frame of a context manager's method among `frame` and its callers; None without one."""
    while frame is not None and frame.f_code.co_name not in _MANAGER_METHODS:
        frame = frame.f_back
    return frame


def _blocks_of_carriers_or_runner(
    blocks: list[WithBlock], runner: object, frame: FrameType | None
) -> list[WithBlock]:
    """
    Apply rules 3 and 4: return the blocks that an exit may end which `frame` has not entered, the best first.

    `blocks` is ordered newest first. The *related* blocks are those that share the most carriers with the exit. A
    generator that exits by hand ends one of its own blocks, not one of the stack or wrapper that happens to run it, so
    only its own can be related. The first case that fits gives the result:

    1. No block is related: the runner's blocks, by rule 4. The ``with`` statements of generators come last, since a
       generator exits those itself.
    2. The runner has related blocks: these, beginning with those of the current task or greenlet.

    In the other cases, other runners have entered all related blocks:

    3. A generator exits by hand, and only generators are shared. It may just have the address of an ended generator. So
       the runner's blocks, as in case 1, and the related ones only if it has none.
    4. A stack or a generator is shared: the related blocks, since these carriers end their newest block first.
    5. Only wrappers are shared, with several blocks. Then many runners use one wrapper, and this runner may have
       entered through another of its methods: the runner's blocks.
    6. Only wrappers are shared, with one block: that block. But the runner's own blocks win if nothing else will exit
       them: they have no carrier, and no ``with`` statement in a generator or in a frame that is still on the stack.

    In these examples, A, B and C are threads, and A exits:

    - Case 3: ``step(x)`` is a generator that enters if `x` is true, and else exits. A calls ``lock.__enter__()``, and
      B runs ``step(True)`` to its end. A's ``step(False)`` may get the same address, but must end A's block.
    - Case 5: A calls ``wrapper.lock.__enter__()``, and B and C call ``wrapper.__enter__()``. A's ``wrapper.__exit__``
      ends A's block.
    - Case 6: without C, it does so too. But if A is inside ``with lock:`` instead, the call ends B's block.
    """
    runners_blocks = [block for block in blocks if block.entered_by == runner]
    carriers = _carriers(frame)
    # A generator exits by hand if it is nearer to the exit than any context manager.
    is_by_hand = len(carriers) > len(_carriers(_manager_frame(frame)))
    if is_by_hand:
        blocks = _blocks_of_generator(blocks, carriers[0])
    shared_carriers = {block: _shared_carriers(carriers, block.carriers) for block in blocks}
    max_shared = max(map(len, shared_carriers.values()), default=0)
    if not max_shared:
        return sorted(runners_blocks, key=lambda block: block.is_in_generator)
    related = [block for block in blocks if len(shared_carriers[block]) == max_shared]
    if runners_related := [block for block in related if block.entered_by == runner]:
        within = running_task() or running_greenlet()
        return sorted(runners_related, key=lambda block: block.within != within)
    # A carrier that is a tuple stands for a generator.
    if is_by_hand and all(isinstance(carrier, tuple) for carrier in shared_carriers[related[0]]):
        return sorted(runners_blocks, key=lambda block: block.is_in_generator) or related
    if any(
        isinstance(carrier, ExitStack | AsyncExitStack | tuple) for carrier in shared_carriers[related[0]]
    ):
        return related
    if len(related) > 1:
        return runners_blocks
    running_call_sites = current_call_sites()
    plain_blocks = [block for block in runners_blocks if not (block.carriers or block.is_in_generator)]
    return [
        block
        for block in plain_blocks
        if block.instruction is None or block.call_site not in running_call_sites
    ] or related


def _blocks_of_generator(blocks: list[WithBlock], exiting: Carrier) -> list[WithBlock]:
    """
    Return the blocks that were entered through the generator that exits now, given as a carrier.

    Return none unless the generator has moved past an instruction at which a block was entered. Until then,
    the blocks may belong to an ended generator at the same address.
    """
    for entering in (carrier for block in blocks for carrier in block.carriers):
        if isinstance(exiting, tuple) and isinstance(entering, tuple):
            exit_site, exit_instruction = exiting
            entry_site, entry_instruction = entering
            if exit_site == entry_site and exit_instruction > entry_instruction:
                return [block for block in blocks if _shared_carriers((exiting,), block.carriers)]
    return []


def _carriers(frame: FrameType | None, is_awaited: bool = False) -> tuple[Carrier, ...]:
    """Return the carriers among a frame and its callers, the innermost first. `is_awaited` stops at the event loop."""
    carriers: tuple[Carrier, ...] = ()
    while frame is not None:
        code = frame.f_code
        if is_awaited and not code.co_flags & _AWAITING_FLAGS:
            break
        if code.co_flags & _GENERATOR_FLAGS:
            carriers += (((id(frame), code), frame.f_lasti),)
        elif code.co_name in _MANAGER_METHODS:
            with suppress(TypeError):  # it has `__slots__`, or is no method
                carriers += (ref(frame.f_locals.get("self")),)
        frame = frame.f_back
    return carriers


def _shared_carriers(exit_carriers: tuple[Carrier, ...], block_carriers: tuple[Carrier, ...]) -> list[object]:
    """Return the carriers that an exit shares with a block: context managers, and the call sites of generators."""
    shared: dict[int, object] = {}  # by address: different wrappers may compare equal
    for exiting, entering in product(exit_carriers, block_carriers):
        if isinstance(exiting, ref):
            if isinstance(entering, ref) and exiting() is entering():
                shared[id(exiting())] = exiting()
        elif isinstance(entering, tuple):
            exit_site, exit_instruction = exiting
            entry_site, entry_instruction = entering
            # At the same instruction, it may be another call of a helper, with the same address. An earlier instruction
            # counts, since a loop can jump back. Only an exit by hand must also pass the stricter test of
            # `_blocks_of_generator`.
            if exit_site == entry_site and exit_instruction != entry_instruction:
                shared[id(exiting)] = exit_site
    return list(shared.values())
