"""Decides what the holder of a job's lock does with a slot. No I/O: `Job.begin_attempt` reads before, and writes
afterwards."""

from collections.abc import Iterable
from typing import Any

from zkcoord.recipes._jobs import slots as rules
from zkcoord.recipes._jobs.progress import needs_delay
from zkcoord.recipes._jobs.slots import JobHistory, Slot, SlotState


def reason_not_to_begin(
    slot: Slot, fields: dict[str, Any], attempts: int | None, *, is_paused: bool, delayed: int | None
) -> SlotState | None:
    """
    Return how a slot has ended, or ASKED if it has to wait; None if the holder may go on with it.

    `fields` are those of the slot's record. `delayed` is as for `Job.begin_attempt`.
    """
    if slot.is_forced:
        return SlotState.ASKED if is_paused else None
    if ended := rules.final_state_of(fields, attempts):
        return ended
    has_failed_meanwhile = needs_delay(fields) and delayed not in (None, rules.state_of(fields)[1])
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
    Return what to record for an open slot, RUNNING, SKIPPED or DIED, and the number of the attempt.

    Args:
        slot, fields, history: the slot, the fields of its record, and the job's history.
        attempts: give up after this many; None = never.
        waiters: the owners in the lock's queue, if the slot is to give way to a later one among them.
        can_be_overtaken: whether the slot is to give way to a later one that has had the lock before it.
    """
    number = rules.next_attempt(fields, None if slot.is_forced else attempts)
    if can_be_overtaken and rules.is_overtaken(slot, fields, history):
        return SlotState.SKIPPED, 0
    if number is None:
        return SlotState.DIED, attempts or 0
    if rules.is_newer_waiting(slot, waiters):
        return SlotState.SKIPPED, 0
    return SlotState.RUNNING, number
