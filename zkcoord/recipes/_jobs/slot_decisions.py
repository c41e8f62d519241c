"""
Decides what the holder of a job's lock does with a slot. No I/O: `Job.begin_attempt` reads before, and writes
afterwards.

A *slot* is one scheduled time or named run of a job, which one of several hosts should do. An *attempt* is one start of
its work. A slot is *open* while it still needs an attempt. A *forced* slot gets one more attempt even if it has ended.
A slot's *record* is what the store has about it.
"""

from collections.abc import Iterable
from typing import Any

from zkcoord.recipes._jobs import slots as rules
from zkcoord.recipes._jobs.progress import needs_delay
from zkcoord.recipes._jobs.slots import JobHistory, Slot, SlotState


def reason_not_to_begin(
    slot: Slot, fields: dict[str, Any], attempts: int | None, *, is_paused: bool, delayed_attempt: int | None
) -> SlotState | None:
    """
    Return how a slot has ended, or ASKED if it has to wait; None if the holder may continue with it.

    Args:
        slot, fields: the slot, and the fields of its record.
        attempts: give up after this many attempts; None = never.
        is_paused: whether a pause of the job stops the slot.
        delayed_attempt: the number of the last failed attempt whose retry delay the caller has waited for. If another
            attempt has failed since, the slot has to wait. None = the caller has no retry delay.
    """
    if slot.is_forced:
        return SlotState.ASKED if is_paused else None
    # This is DONE or SKIPPED, or FAILED if no retry is allowed; None if the slot is open.
    if final_state := rules.final_state_of(fields, attempts):
        return final_state
    # `needs_delay` means that the last attempt has failed by itself, and not because its host was stopped or cut off.
    # `state_of` returns the slot's state and its number of attempts so far.
    has_failed_meanwhile = needs_delay(fields) and delayed_attempt not in (None, rules.state_of(fields)[1])
    return SlotState.ASKED if is_paused or has_failed_meanwhile else None


def decide_attempt(
    slot: Slot,
    fields: dict[str, Any],
    history: JobHistory,
    attempts: int | None,
    *,
    waiters: Iterable[str | None],
    can_be_overtaken: bool,
) -> tuple[SlotState, int]:
    """
    Return what to record for an open slot, and the number of the attempt.

    RUNNING means that an attempt begins, and SKIPPED that a later slot runs instead. DIED means that the host
    of the last allowed attempt has died.

    Args:
        slot, fields, history: the slot, the fields of its record, and the job's last attempts.
        attempts: give up after this many attempts; None = never.
        waiters: the names under which hosts are in the lock's queue, which show the slots that hosts wait for. The slot
            is skipped if a later slot is among them.
        can_be_overtaken: whether the slot is skipped if it has waited for a long run, and a later slot has
            had the lock before it.
    """
    # `number` is None if the slot has had all its attempts. In an open slot, that means that the host of the last one
    # has died.
    number = rules.next_attempt(fields, None if slot.is_forced else attempts)
    if can_be_overtaken and rules.is_overtaken(slot, fields, history):
        return SlotState.SKIPPED, 0
    if number is None:
        return SlotState.DIED, attempts or 0
    if rules.is_newer_waiting(slot, waiters):
        return SlotState.SKIPPED, 0
    return SlotState.RUNNING, number
