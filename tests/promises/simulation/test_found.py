"""Schedules that once broke the engine, as small as they get."""

from dataclasses import replace

from tests.promises.simulation.simulated.plan import Disturbance, Plan, Round
from tests.promises.simulation.simulated.run import fault_of
from tests.promises.simulation.simulated.tolerated import draw_tolerated
from tests.promises.simulation.simulated.world import play


def locks(*rounds: Round, disturbances: tuple[Disturbance, ...] = ()) -> Plan:
    """One exclusive lock, one round a client."""
    drifts = (0.0,) * len(rounds)
    return Plan(0, 0.5, 1.0, "lock", drifts, tuple((each,) for each in rounds), disturbances)


def held(pause_s: float, hold_s: float, timeout_s: float | None = None) -> Round:
    return Round(pause_s, ("/a",), "lock", 1, timeout_s, hold_s)


def test_a_release_during_an_outage_does_not_keep_the_service_thread_busy() -> None:
    """The deadline of its hold passed, and the thread looked again at once, and again."""
    outage = Disturbance("cut_server_off", 0, 0.55, 2.0)

    world = play(locks(held(0.0, 0.55), disturbances=(outage,)))

    assert world.scheduler.steps < 500


def test_no_watch_is_kept_on_a_member_that_was_deleted_while_its_owner_was_away() -> None:
    """The watch that a waiter sets on its own member was never set, and remembered until the next connection."""
    away = Disturbance("stall_connection", 1, 0.3, 0.2)
    deleted = Disturbance("delete_by_hand", 1, 0.35, 0.0)
    cut = Disturbance("cut_connection", 1, 0.4, 0.0)

    play(locks(held(0.0, 0.8), held(0.1, 0.1), disturbances=(away, deleted, cut)))


def test_an_acquire_that_is_given_up_at_any_moment_leaves_nothing() -> None:
    """One that waited for a proof was never forgotten, and the service thread asked for it for ever."""
    for hundredths in range(20):  # the time between two heartbeats
        play(locks(held(1.5 + hundredths / 100, 0.1, timeout_s=0.02)))


def test_a_release_right_behind_a_write_into_the_member_leaves_nothing() -> None:
    """The event of the write took the place of that of the delete, and the member was never forgotten."""
    for milliseconds in range(120, 140, 2):  # about when it writes since when it holds
        play(locks(held(0.0, 1.5), held(0.1, milliseconds / 1000)))


def test_no_watch_is_kept_on_a_former_member() -> None:
    """Its own watch on it was sent anew on a new connection, and the lock was its own before the reply was read."""
    silent = Disturbance("stall_answers", 1, 0.3174, 0.959)
    deleted = Disturbance("delete_by_hand", 1, 0.6995, 0.0)
    plan = locks(held(0.0225, 0.47876), held(0.04987, 0.00939), disturbances=(silent, deleted))

    play(replace(plan, seed=518270))


def test_no_watch_is_kept_on_a_member_that_was_deleted_before_its_owner_had_an_answer() -> None:
    """Its owner had the lock before it read that the watch was refused, and nobody read that reply."""
    silent = Disturbance("stall_answers", 0, 0.177, 0.25)
    deleted = Disturbance("delete_by_hand", 0, 0.3, 0.0)

    play(locks(held(0.178, 0.3), held(0.0, 0.037), disturbances=(silent, deleted)))


def test_a_process_that_was_paused_before_it_read_that_the_lease_is_fresh_gets_no_lock_that_is_gone() -> None:
    """The service thread had seen a fresh lease, and the acquire believed that after its session had expired."""
    paused = Disturbance("pause", 0, 0.147, 4.57)

    play(
        replace(
            locks(held(0.087, 0.1), held(0.03, 0.07), disturbances=(paused,)),
            seed=9,
            tick_s=2.0,
            timeout_s=4.0,
        )
    )


def test_a_grant_right_after_a_silence_lasts_until_the_next_proof() -> None:
    """It had an eighth of the session timeout left, and was lost on healthy servers before a new chain was complete."""
    for tenths in range(14, 27):
        silent = Disturbance("stall_answers", 0, 4.99, tenths / 10)
        plan = locks(held(5.0, 3.0), disturbances=(silent,))

        assert 1 == play(replace(plan, tick_s=2.0, timeout_s=4.0, is_tolerated=True)).grants


def test_watch_events_keep_no_holder_on_a_server_that_gets_no_requests() -> None:
    """Each event began the silence anew, so the holder left too late to save its lock."""
    assert fault_of(draw_tolerated(304406920)) is None
