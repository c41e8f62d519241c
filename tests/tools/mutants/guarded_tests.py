"""The tests that claim exclusion, a limit, or that no update is lost, and how each fails without its guard."""

from tests.tools.mutants import guards

_CROWDED = "too many inside"  # from `tests.support.checks.section`
_TRY_IS_GRANTED = " HELD>"  # the assertion shows a grant in place of None
_WAITER_IS_GRANTED = "assert not wait("
_NO_TIMEOUT = "DID NOT RAISE"
_SECOND_WRITER = (
    "database is locked"  # SQLite loses no update: it refuses one of two overlapping transactions
)

#: How the names of variants begin that may pass, because all their holders may be inside together.
ONLY_READERS = (
    "test_threads_take_turns_and_all_get_their_turn[read-",
    "test_threads_take_turns_and_all_get_their_turn[kazoo read-",
    "test_each_side_keeps_the_other_out_and_hands_over[read-read-",
)

#: By guard, file and test: a part of the assertion that must fail, or of its message. " | " separates alternatives.
GUARDED = {
    guards.LOCK: {
        "tests/cli/commands/test_gc.py": {
            "test_clients_that_lock_meanwhile_see_no_error": _CROWDED,
        },
        "tests/cli/cron/test_cron.py": {
            "test_each_line_runs_on_one_host_with_its_variables_and_named_output": 'assert ["ran"] ==',
        },
        "tests/cli/run/test_run.py": {
            "test_shells_never_overlap": 'assert "overlap" not in',
        },
        "tests/cli/run/test_slot.py": {
            "test_one_host_does_it_and_late_hosts_say_nothing": "] == found",
        },
        "tests/compat/test_compat.py": {
            "test_others_wait_for_a_lost_leader_whose_session_lives": "assert not in_thread(switched.Lock(",
            "test_holder_that_is_cut_off_knows_before_the_next_one_has_the_lock": "assert not first.is_acquired",
        },
        "tests/stores/zookeeper/rules/test_contender_schedules.py": {
            "test_whatever_happens_acquires_end_once_keep_others_out_and_leave_nothing": (
                "somebody is ahead | too much is ahead"
            ),
        },
        "tests/stores/zookeeper/rules/test_queue_exclusive_against_models.py": {
            "test_at_most_one_member_is_granted": "assert len(granted) <= 1",
        },
        "tests/stores/zookeeper/rules/test_queue_shared_against_models.py": {
            "test_whatever_order_they_leave_in_the_limit_holds_and_nobody_misses_a_wake_up": "in held) <= limit",
        },
        "tests/docs/test_programs.py": {
            "test_one_standby_takes_over_from_the_leader": "one.shows(LEADING) for",
            "test_processes_bill_a_customer_in_turn": 'assert ["billing", "billed"]',
            "test_one_call_sends_the_report": _NO_TIMEOUT,
            "test_one_call_does_the_billing": '["busy", "busy"]) ==',
            "test_each_scheduled_run_happens_in_one_process": "len(set(slots))",
        },
        "tests/docs/test_transactions_page.py": {
            "test_take_loses_no_sale": "assert sold ==",
            "test_sell_loses_no_sale": "assert sold ==",
        },
        "tests/hosts/test_servers.py": {
            "test_requests_exclude_each_other_and_no_worker_dies": "== sorted(counted)",
            "test_monitored_requests_exclude_each_other_and_report_a_loss": "== sorted(counted)",
            "test_celery_tasks_exclude_each_other": "== sorted(counted)",
        },
        "tests/interop/test_curator_elections.py": {
            "test_java_and_we_lead_one_after_the_other": "assert not leading.wait(",
        },
        "tests/interop/test_curator_locks.py": {
            "test_each_side_keeps_the_other_out_and_hands_over": _TRY_IS_GRANTED,
            "test_two_sides_hand_over_in_turns_and_are_never_inside_together": "other.begun < one.ended",
            "test_no_increment_is_lost_and_the_fence_rises_through_many_hand_overs": "(2 * HAND_OVERS) ==",
        },
        "tests/interop/test_kazoo_elections.py": {
            "test_leadership_passes_both_ways_and_both_see_the_names": _WAITER_IS_GRANTED,
        },
        "tests/interop/test_kazoo_locks.py": {
            "test_each_side_keeps_the_other_out_and_names_are_alike": _TRY_IS_GRANTED,
            "test_two_sides_hand_over_in_turns_and_are_never_inside_together": "other.begun < one.ended",
        },
        "tests/stores/zookeeper/kazoo/test_tls.py": {
            "test_locks_take_turns_on_own_clients": _CROWDED,
            "test_locks_take_turns_on_a_borrowed_client": _CROWDED,
        },
        "tests/stores/leases/shared/test_over_time.py": {
            "test_random_kills_pauses_and_lost_answers_never_make_too_many_holders": "== (wrong, tokens)",
        },
        "tests/stores/every_store/test_job_endings.py": {
            "test_revoked_function_that_goes_on_keeps_others_out_and_counts": _WAITER_IS_GRANTED,
        },
        "tests/stores/every_store/test_pgpool.py": {
            "test_each_job_runs_once": "== runs",
        },
        "tests/stores/every_store/test_recipes.py": {
            "test_scheduler_runs_each_slot_once": "len(set(names))",
            "test_each_slot_runs_once": "assert slots == runs",
            "test_running_job_is_busy_and_a_failed_slot_stays_open": 'assert "busy" ==',
            "test_leaders_follow_each_other": _NO_TIMEOUT,
        },
        "tests/stores/every_store/test_shared.py": {
            "test_killed_and_paused_processes_never_make_too_many_holders": "assert 3 >= max(",
        },
        "tests/stores/leases/test_batch.py": {
            "test_holders_exclude_each_other_while_connections_break_at_random": _CROWDED,
        },
        "tests/stores/sql/test_django_inside_atomic.py": {
            "test_requests_under_atomic_requests_lose_no_update": "== outside.state()",
            "test_requests_under_asgi_lose_no_update": "== outside.state()",
        },
        "tests/stores/sql/test_fence.py": {
            "test_hold_until_commit_takes_turns": "assert 5 + 12 == | database is locked",
            "test_nobody_gets_the_lock_before_the_fenced_transaction_has_ended": "assert not next_one.done()",
        },
        "tests/stores/sql/test_flask_deposits.py": {
            "test_no_deposit_is_lost": "account.balance, sorted(",
        },
        "tests/stores/leases/test_in_virtual_time.py": {
            "test_no_two_are_told_held_while_hosts_pause_and_lose_the_store": "in pairwise(looks)",
        },
        "tests/stores/leases/test_leases.py": {
            "test_processes_that_were_restored_from_one_snapshot_exclude_each_other": _TRY_IS_GRANTED,
        },
        "tests/stores/leases/test_local_queue.py": {
            "test_random_faults_make_no_second_holder_and_leave_no_waiter_behind": "== (wrong,",
        },
        "tests/stores/redis/test_on_the_loop.py": {
            "test_loops_and_threads_exclude_each_other_within_the_limit_of_connections": _CROWDED,
        },
        "tests/stores/redis/test_redis_clients.py": {
            "test_all_clients_of_a_cluster_exclude_each_other": _TRY_IS_GRANTED,
        },
        "tests/stores/redis/test_redlock.py": {
            "test_minority_that_fails_costs_no_lock_and_no_turn": _TRY_IS_GRANTED,
        },
        "tests/lock/test_any_read_write_lock.py": {
            "test_writers_exclude_each_other_and_their_tokens_rise": _CROWDED,
            "test_readers_share_and_keep_a_writer_out": _TRY_IS_GRANTED,
        },
        "tests/lock/test_any_semaphore.py": {
            "test_threads_with_mixed_weights_never_exceed_the_limit_and_all_get_their_turn": _CROWDED,
            "test_as_many_hold_as_there_are_permits": _TRY_IS_GRANTED,
            "test_an_acquire_takes_all_its_permits_or_none": _TRY_IS_GRANTED,
            "test_a_shrink_revokes_nothing_and_lets_nobody_in_until_enough_have_left": "assert not waiting.done()",
        },
        "tests/lock/test_any_store.py": {
            "test_no_value_of_an_option_makes_a_second_holder": _TRY_IS_GRANTED,
            "test_threads_exclude_each_other": _CROWDED,
            "test_clients_exclude_each_other": _CROWDED,
            "test_not_reentrant_lock_still_excludes_other_threads": _TRY_IS_GRANTED,
            "test_try_returns_none_when_busy_and_leaves_nothing": _TRY_IS_GRANTED,
            "test_no_update_is_lost_under_hold_until_commit": _SECOND_WRITER,
        },
        "tests/lock/test_commit.py": {
            "test_threads_with_connections_of_their_own_lose_no_update": _SECOND_WRITER,
        },
        "tests/promises/ensemble/test_election_rounds.py": {
            "test_one_leader_at_a_time_whatever_happens_to_it": "assert believed_until <=",
        },
        "tests/promises/ensemble/test_run_cut_off.py": {
            "test_command_is_dead_before_another_clients_acquire_returns": "assert [] == alive",
        },
        "tests/promises/ensemble/test_servers_fail.py": {
            "test_leader_is_killed": "exclusion of /",
            "test_followers_are_restarted_one_after_the_other": "exclusion of /",
            "test_quorum_is_lost_and_regained": "exclusion of /",
            "test_leader_is_stopped_and_goes_on": "exclusion of /",
        },
        "tests/promises/signals/test_signals.py": {
            "test_signals_at_random_moments_leave_nothing_behind": "two at once",
        },
        "tests/promises/simulation/test_simulation.py": {
            "test_no_schedule_breaks_a_promise": "is granted past | all hold",
        },
        "tests/recipes/jobs/test_run_once.py": {
            "test_each_slot_is_done_once_on_all_hosts": _CROWDED,
        },
        "tests/recipes/jobs/test_scheduled.py": {
            "test_one_process_does_it_and_the_others_return_nothing": 'assert [None, None, "sent a"]',
        },
        "tests/recipes/jobs/test_scheduler.py": {
            "test_new_job_waits_for_its_first_time_and_each_time_runs_once": "== fleet.times()",
            "test_year_on_three_hosts_runs_each_planned_time_once": "assert [name for name in planned",
            "test_on_zookeeper_in_real_time": "len(set(names))",
        },
        "tests/recipes/leader_election/test_election_rounds.py": {
            "test_one_leader_at_a_time_whatever_happens_to_it": "assert believed_until <=",
        },
        "tests/recipes/leader_election/test_leader_election.py": {
            "test_candidates_lead_one_after_the_other_with_growing_tokens": _WAITER_IS_GRANTED,
        },
        "tests/recipes/partitioner/test_partitioner.py": {
            "test_shards_are_shared_out_anew_when_members_come_and_go": _CROWDED,
            "test_a_function_is_given_the_time_to_let_go": '["slow"] == names',
        },
        "tests/recipes/partitioner/test_partitioner_kills.py": {
            "test_no_shard_has_two_owners_and_none_is_without_for_long": "assert believed <=",
        },
        "tests/recipes/partitioner/test_stopping_member.py": {
            "test_with_threads": "assert slow not in other.owned()",
            "test_with_tasks": "assert slow not in other.owned()",
        },
        "tests/recipes/test_breaks.py": {
            "test_whatever_breaks_while_many_share_something_each_thing_happens_once": "== sorted(ran)",
        },
        "tests/recipes/worker_id/test_worker_id.py": {
            "test_each_gets_the_lowest_free_number": "== sorted(worker.number",
            "test_number_for_tasks": "== sorted(worker.number",
        },
        "tests/recipes/work_queue/test_idle_line.py": {
            "test_an_operators_write_lock_works_beside_the_line": "assert [] == gate.items",
        },
        "tests/runtime/test_green.py": {
            "test_each_greenlet_is_an_owner_and_no_blocking_name_is_left": "AssertionError: two holders",
        },
        "tests/server/protocol/test_kazoo.py": {
            "test_zk_lock_is_exclusive_and_fenced": _TRY_IS_GRANTED,
        },
        "tests/stores/test_locked.py": {
            "test_same_arguments_exclude_and_others_do_not": "assert None is ship(1",
            "test_increments_under_the_decorator_are_all_there": "assert 40 == count",
        },
        "tests/stores/zookeeper/locks/test_aio.py": {
            "test_tasks_exclude_each_other_and_threads": _CROWDED,
        },
        "tests/stores/zookeeper/locks/test_every_kind.py": {
            "test_threads_take_turns_and_all_get_their_turn": _CROWDED,
        },
        "tests/stores/zookeeper/locks/test_linger.py": {
            "test_threads_take_turns_as_without_it": _CROWDED,
        },
        "tests/stores/zookeeper/locks/test_lock.py": {
            "test_two_coordinators_exclude_each_other": _TRY_IS_GRANTED,
            "test_kazoos_own_lock_and_ours_exclude_each_other": _TRY_IS_GRANTED,
        },
        "tests/stores/zookeeper/locks/test_multi.py": {
            "test_fifty_clients_with_overlapping_sets_in_any_order_never_deadlock": _CROWDED,
        },
        "tests/stores/zookeeper/locks/test_read_write.py": {
            "test_kazoos_writers_and_our_readers_and_writers_take_turns": _CROWDED,
            "test_readers_share_and_keep_a_writer_out": _TRY_IS_GRANTED,
            "test_kazoos_locks_and_ours_keep_each_other_out": _NO_TIMEOUT,
        },
        "tests/stores/zookeeper/locks/test_semaphore.py": {
            "test_processes_with_mixed_weights_never_exceed_the_limit": "assert max(most) <= 4",
        },
        "tests/stores/zookeeper/locks/test_shared_counter.py": {
            "test_no_increment_is_lost_and_tokens_grow_in_the_order_of_grants": "% total ==",
        },
        "tests/stores/zookeeper/locks/test_shared_mischief.py": {
            "test_who_is_first_records_the_limit_in_an_empty_directory_and_nobody_holds_too_much": _CROWDED,
            "test_a_shrink_while_an_acquire_looks_lets_nobody_in_by_the_old_limit": _NO_TIMEOUT,
        },
    },
    guards.DOWNGRADE: {
        "tests/interop/test_curator_locks.py": {
            "test_our_downgrade_keeps_javas_waiting_writer_out_and_lets_its_readers_in": _WAITER_IS_GRANTED,
        },
    },
    guards.KAZOOS_LOCK: {
        "tests/stores/zookeeper/kazoo/test_handler_on_servers.py": {
            "test_kazoos_locks_take_turns": _CROWDED,
        },
        "tests/server/protocol/test_kazoo.py": {
            "test_lock_passes_on": _NO_TIMEOUT,
            "test_read_locks_share_and_keep_writers_out": _NO_TIMEOUT,
            "test_semaphore_has_so_many_leases": "assert not third.acquire(",
        },
    },
    guards.VERSION: {
        "tests/docs/test_programs.py": {
            "test_hits_add_up_and_order_numbers_differ": 'assert ["1", "2", "3"] | assert 3 == len(set(',
            "test_each_process_adds_itself_to_the_list": "assert [1, 2, 3]",
        },
        "tests/recipes/counter/test_counter.py": {
            "test_threads_and_processes_add_each_change_once": "== sorted(values)",
            "test_numbers_of_many_are_unique_and_grow": "assert len(set(everything)) | numbers == sorted(numbers)",
        },
        "tests/recipes/test_breaks.py": {
            "test_whatever_breaks_while_many_share_something_each_thing_happens_once": (
                "for value in counted) | for number in taken})"
            ),
        },
        "tests/recipes/test_optimistic.py": {
            "test_no_change_of_many_writers_is_lost": 'assert (b"60", 59)',
            "test_money_is_moved_and_never_made": "assert balances ==",
            "test_who_is_overtaken_decides_anew_from_fresh_data": "== seen",
        },
    },
    guards.VERSION_AND_TURNS: {
        "tests/recipes/counter/test_counter.py": {
            "test_counter_for_tasks": "assert await counter.compare_and_set(10,",
            "test_numbers_for_tasks": "assert [1, 2, 3,",
        },
        "tests/recipes/counter/test_line.py": {
            "test_an_add_takes_at_most_one_write": "== sorted(sums)",
        },
    },
    guards.CLAIM: {
        "tests/docs/test_work_queue_page.py": {
            "test_stopped_worker_finishes_its_items_and_the_others_do_the_rest": "assert all_mail ==",
        },
        "tests/recipes/work_queue/test_run.py": {
            "test_workers_claim_only_when_they_are_free_and_do_each_item_once": "assert sorted(ids) ==",
        },
        "tests/recipes/work_queue/test_work_queue.py": {
            "test_an_item_that_is_claimed_is_nobody_elses_until_it_is_given_back": "assert other.try_claim() is None",
            "test_threads_share_one_object": "== sorted(done)",
        },
        "tests/recipes/work_queue/test_work_queue_kills.py": {
            "test_every_item_is_done_though_three_consumers_are_killed": (
                "assert sorted(set(attempts)) | assert len(done) - len(set(done))"
            ),
        },
        "tests/recipes/work_queue/test_work_queue_tasks.py": {
            "test_tasks_do_each_item_once": "assert [b'0', b'1',",
        },
    },
    guards.WORKER_NUMBER: {
        "tests/docs/test_programs.py": {
            "test_waiting_worker_gets_the_number_of_a_stopped_one": "== by_number.keys()",
        },
        "tests/recipes/worker_id/test_worker_id.py": {
            "test_all_taken_is_waited_for_in_order": _NO_TIMEOUT,
        },
    },
    guards.OWN_LIMITS: {
        "tests/stores/zookeeper/session/faults/test_joined.py": {
            "test_only_some_tasks_ask_for_their_places_at_once": "assert MAX_JOINING_TASKS ==",
        },
        "tests/stores/zookeeper/session/test_crowds.py": {
            "test_threads_join_a_few_at_a_time_and_hinder_no_other_lock": "<= 2 * MAX_JOINING_THREADS",
        },
        "tests/stores/zookeeper/session/test_session_size.py": {
            "test_threads_do_not_pass_the_limit_together": "<= 3",
        },
        "tests/stores/leases/test_local_queue.py": {
            "test_threads_are_granted_in_order_and_only_a_few_wait_on_the_store": "assert 1 + MAX_ACTIVE ==",
            "test_idle_waiters_cost_no_more_than_a_few": "assert requests(MAX_ACTIVE)",
            "test_another_process_waits_only_for_a_few_of_a_crowd": "assert MAX_ACTIVE ==",
        },
        "tests/stores/redis/test_on_the_loop.py": {
            "test_loops_and_threads_exclude_each_other_within_the_limit_of_connections": "<= MAX_CONNECTIONS",
        },
        "tests/stores/redis/test_redlock.py": {
            "test_each_server_has_eight_connections_at_most": "most <= 8",
        },
        "tests/stores/leases/test_stores.py": {
            "test_many_holds_and_waiters_need_few_threads_and_connections": (
                "assert threading.active_count() | <= MAX_CONNECTIONS"
            ),
        },
        "tests/recipes/jobs/test_hung_and_crowded.py": {
            "test_many_jobs_start_a_few_at_a_time_and_all_run_however_short_catch_up_is": "assert began[-1] >",
        },
    },
}
