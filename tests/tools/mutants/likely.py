"""Which tests a mutant meets first. A wrong guess only costs time: the suites follow."""

from pathlib import Path

from tests.tools.mirror import ROOT, WITH_LEASES, mirror
from tests.tools.mutants.faults import Mutant

_INTERVAL = "tests/lock/test_any_check_interval.py"
_UNTIL = "tests/lock/test_any_until.py"
_HOLD = "tests/lock/test_hold.py"
_HUNG = "tests/stores/leases/test_hung_holders_and_ended_waits.py"
_SERVICE = "tests/stores/zookeeper/session/test_service.py"
_OWN_NODE = "tests/stores/zookeeper/session/faults/test_own_node.py"
_LINGER = "tests/stores/zookeeper/locks/test_linger.py"
_AIO = "tests/stores/zookeeper/locks/test_aio.py"
_JOB_LOOP = "tests/recipes/jobs/test_loop.py"
_LOSS = "tests/stores/zookeeper/locks/test_aio_loss.py"
_BLOCKS_END = "tests/promises/test_blocks_end.py"
_UNDER_RUN = "tests/stores/every_store/test_under_run.py"
_LOCAL_QUEUE = "tests/stores/leases/test_local_queue.py"
_LATE = "tests/stores/leases/test_late_requests.py"
_EDITS = "tests/recipes/jobs/test_schedule_edits.py"
_DJANGO = "tests/stores/sql/test_django_keeping.py"
_PLACES = "tests/recipes/reservation/test_places.py"
_PLACES_IN_ATOMIC = "tests/recipes/reservation/test_in_atomic.py"
_RATE_FAULTS = "tests/recipes/rate_limit/test_random_faults.py"
_RATE_AMEND = "tests/recipes/rate_limit/test_amendments.py"
_RATE_MARGIN = "tests/recipes/rate_limit/test_margin.py"
_RATE_REFUNDS = "tests/recipes/rate_limit/test_refunds.py"
_RATE_SETTLE = "tests/recipes/rate_limit/test_settle.py"
_RATE_TURNS = "tests/recipes/rate_limit/test_turns.py"
_RATE_IN_TIME = "tests/recipes/rate_limit/test_in_virtual_time.py"
_PLACES_IN_TIME = "tests/recipes/reservation/test_in_virtual_time.py"
_SQLALCHEMY = "tests/stores/sql/test_session_keeping.py"
_FAILED = "tests/stores/sql/test_failed_{}.py".format
_LATE_IMPORT = "tests/stores/sql/test_late_import.py"
_WORKERS = "tests/celery/test_workers.py"
_KINDS = "tests/celery/test_kinds.py"
_ROUTES = "tests/celery/test_routes.py"
_RUNS = "tests/celery/test_runs.py"
_REVOKES = "tests/celery/test_revokes.py"
_CONFIRMS = "tests/celery/test_confirms.py"
_SIGNALS = "tests/cli/run/test_stop_signals.py"
_EXPECTED_RECORDS = "tests/recipes/reservation/test_expected_records.py"
_CONTENDED = "tests/stores/every_store/test_contended_queues.py"

#: For mutants whose killer is not in the test file that is named like the changed one: a file, and pytest's ``-k``.
ELSEWHERE = {
    "round trips: each call of members reads all descriptions": (
        "tests/recipes/group/test_descriptions.py",
        "only_new",
    ),
    "round trips: a guess is used although there are more records": (_EXPECTED_RECORDS, "has_changed"),
    "round trips: a failed probe is taken for the time": (_EXPECTED_RECORDS, "a_probe_that"),
    "round trips: a place without a ttl probes for ever": (_EXPECTED_RECORDS, "lost_its_ttl"),
    "round trips: the guesses are unbounded": (_EXPECTED_RECORDS, "ten_thousand"),
    "round trips: why misses the semaphores on Redis": (_CONTENDED, "redis"),
    "round trips: why misses a semaphore with a hashed name": (_CONTENDED, "sqlite"),
    "interval: a late check revives the hold": (_HOLD, "late_check"),
    "interval: a check moves the limit back": (_HOLD, "postpone"),
    "interval: checks outlast max_hold": (_HOLD, "postpone"),
    "interval: a loss ignores the check before it": (_HOLD, "wins"),
    "interval: a check ignores the loss before it": (_HOLD, "wins"),
    "interval: a released grant shows progress": (_INTERVAL, "unreleased and memory"),
    "interval: a commit shows progress": (_INTERVAL, "commits"),
    "interval: a lingering hold is entered without the limit": (_INTERVAL, "lingering"),
    "interval: a lease stays urgent": (_HUNG, "urgent"),
    "interval: every pickle has the field": (_INTERVAL, "pickle"),
    "until: a late grant is returned": (_UNTIL, "between_two_polls and embedded"),
    "until: the acquire is stopped again and again": ("tests/lock/test_until.py", "one_stop"),
    "until: a second acquire is not stopped": (_UNTIL, "second_acquire"),
    "until: a finished call is watched for ever": ("tests/lock/test_until.py", "drops"),
    "why: revoke is advised to a holder that does not listen": (
        "tests/cli/commands/test_why_summary.py",
        "each_cause",
    ),
    "a dead waiter's place outlasts its lease": (_LOCAL_QUEUE, "many_paths"),
    "all waiters for a locked row take a thread": ("tests/stores/leases/test_blocked_paths.py", "at_once"),
    "an abandoned acquire is sent after its slow connect": (_LATE, "random"),
    "a step is sent after its caller has left": (_LATE, "has_left"),
    "libpq: an unknown service is an outage": ("tests/stores/sql/test_sql_clients.py", "libpq_refuses"),
    "tenants: the second is skipped in silence": ("tests/stores/every_store/test_tenants.py", "sqlite"),
    "tenants: a name stops the start of a program": ("tests/recipes/jobs/test_tenants.py", "only_warns"),
    "tenants: a digest counts forever": ("tests/recipes/jobs/test_tenants.py", "twenty_hours"),
    "tenants: an unreadable signature stops the import": ("tests/recipes/jobs/test_tenants.py", "signature"),
    "tenants: a default counts": ("tests/recipes/jobs/test_tenants.py", "one_job"),
    "tenants: a deferred key is loaded": ("tests/recipes/jobs/test_tenants.py", "django"),
    "revoke: events are dropped while others wait": (
        "tests/stores/zookeeper/monitoring/test_notes.py",
        "records_each_holder",
    ),
    "revoke: each event lists all holders": (
        "tests/stores/zookeeper/monitoring/test_notes.py",
        "records_each_holder",
    ),
    "revoke: the command ends before its events": (
        "tests/stores/zookeeper/monitoring/test_notes.py",
        "records_each_holder",
    ),
    "events: history shows a copy": ("tests/stores/zookeeper/monitoring/test_notes.py", "shown_once"),
    "events: the exporter counts a copy": ("tests/cli/exporter/test_exporter.py", "counted_once"),
    "otel: a loss before the hold's span is not reported": ("tests/project/test_otel.py", "before_its_span"),
    "server: a password is checked without the secret": ("tests/server/test_engine.py", "with_a_secret"),
    "uWSGI without a master forks a lock's threads": ("tests/hosts/test_servers.py", "without_hooks"),
    "uWSGI forks a lock's threads into its spooler": ("tests/hosts/test_servers.py", "without_hooks"),
    "first grant: a fork does not wait for its imports": ("tests/runtime/test_imports.py", "first_grant"),
    "imports: the first lock loads the listings": ("tests/runtime/test_imports.py", "no_listings"),
    "imports: a recipe's thread loads the listings": ("tests/runtime/test_imports.py", "zookeeper-listing"),
    "worker ids: they look free": ("tests/stores/every_store/test_members.py", "point_below and sqlite"),
    "imports: each fork prepares tracebacks": ("tests/runtime/test_imports.py", "prepares_tracebacks"),
    "imports: no fork prepares tracebacks": ("tests/runtime/test_imports.py", "prepares_tracebacks"),
    "a late write undoes a later one": (_LATE, "late_start"),
    "granted without a proof that lasts": ("tests/promises/simulation/test_found.py", "test"),
    "grants outlive their session": (
        "tests/stores/zookeeper/coordinator/test_borrowed_client.py",
        "lost_at_once",
    ),
    "what is bounded takes up what is not": (_LINGER, "bounded_hold"),
    "several places linger as one": (_LINGER, "another_kind"),
    "an exit gives back what another thread has entered": ("tests/lock/test_with_blocks.py", "test"),
    "two exits give back the same grant": ("tests/lock/test_with_blocks.py", "test"),
    "a delete by hand goes unnoticed": (_OWN_NODE, "round_trip"),
    "clean-up searches without catching up": (_SERVICE, "searched"),
    "a delete is forgotten with its connection": (_SERVICE, "sent_again"),
    "a cancelled acquire leaves its member": (
        "tests/stores/zookeeper/locks/test_aio_cancel.py",
        "no_free_lock or comes_with",
    ),
    "our cancellation is never taken back": (_LOSS, "test"),
    "an outside cancellation is taken for ours": (_LOSS, "cancellation"),
    "a loss after the body cancels what comes next": (_LOSS, "test"),
    "a lost block is cancelled only once": (_BLOCKS_END, "lock and goes_on"),
    "a cancellation cuts an earlier cleanup short": (_BLOCKS_END, "lock and nested"),
    "a generator's lock belongs to its thread": ("tests/stores/test_locked_generators.py", "pool and memory"),
    "a session that is not served is resumed for ever": (
        "tests/stores/zookeeper/coordinator/test_acquire_errors.py",
        "cannot_work",
    ),
    "a child task inherits": (_AIO, "children_do_not"),
    "a closed loop's grants stay held": (_AIO, "closed_loops"),
    "a deleted member is a good release on asyncio": (_OWN_NODE, "was_deleted_says_so"),
    "a coordinator stays open when its entering is cancelled": (
        "tests/stores/zookeeper/locks/test_aio_cancel.py",
        "each_await",
    ),
    "job: a lost record counts as skipped": (_JOB_LOOP, "forgotten_while"),
    "job: a slot deleted for its age runs again": (_JOB_LOOP, "suspended"),
    "job: any later run replaces a lost slot": (_JOB_LOOP, "forgotten_while"),
    "job: the history is not asked for a lost slot": (_JOB_LOOP, "from_the_history"),
    "job: a read may come from a standby": (_JOB_LOOP, "lag"),
    "job: a takeover overwrites a late record": (_JOB_LOOP, "recorded_late"),
    "job: a late record overwrites a takeover": (_JOB_LOOP, "after_max_hold"),
    "job: a lost record is written late beside another holder": (_JOB_LOOP, "late_end_leaves"),
    "job: work that has seen the loss counts": (_JOB_LOOP, "seen"),
    "job: finished work is not recorded late": (_JOB_LOOP, "recorded_late"),
    "job: a lost last attempt is not recorded late": (_JOB_LOOP, "lone_host_whose"),
    "job: an attempt that max_hold ends is not recorded": (_JOB_LOOP, "records_each_attempt"),
    "job: each failure runs the hook": (_JOB_LOOP, "hook_runs_once"),
    "job: a death is not told after a lost answer": (_JOB_LOOP, "dead_tells"),
    "job: the delay outlasts the next run": (_JOB_LOOP, "next_run"),
    "job: the delay outlasts the timeout": (_JOB_LOOP, "within_the_timeout"),
    "job: a stopped host delays the next": (_JOB_LOOP, "is_stopped"),
    "time in the pool's queue counts as the server's silence": (
        "tests/stores/leases/test_backlog.py",
        "granted",
    ),
    "a release waits behind all acquires": ("tests/stores/leases/test_backlog.py", "granted"),
    "a step that fails in a batch is never answered": ("tests/stores/leases/test_batch.py", "own_answers"),
    "a holder stays on the old master after a planned failover": (
        "tests/stores/every_store/test_sentinel.py",
        "planned",
    ),
    "a forked child closes the connections that its parent keeps": (
        "tests/stores/leases/test_registry.py",
        "forked",
    ),
    "a function borrows the lock of a run on another store": (_UNDER_RUN, "another_address"),
    "each call in a process is the attempt of run --again": (_UNDER_RUN, "function_again and redis"),
    "a task group shields a lost block": (_BLOCKS_END, "task_of_a_group"),
    "a request swallows the exception of a signal handler": (
        "tests/stores/every_store/test_signals.py",
        "arrives",
    ),
    "a heavy try joins the queue without room": ("tests/lock/test_any_try.py", "heavy"),
    "a heavy try believes a server that lags": (
        "tests/stores/zookeeper/rules/test_contender_shared.py",
        "heavy",
    ),
    "members are renewed one by one": ("tests/stores/leases/shared/test_over_time.py", "together"),
    "all waiters queue on the store": (_LOCAL_QUEUE, "only_a_few"),
    "free permits admit no more waiters": (_LOCAL_QUEUE, "many_ask"),
    "waiters without time fill the front": (_LOCAL_QUEUE, "overload"),
    "a stopped loop keeps its turn": (_LOCAL_QUEUE, "stopped_loop"),
    "an interrupted admission is not repeated": (_LOCAL_QUEUE, "admission"),
    "local queues are scanned only while there are leases": (_LOCAL_QUEUE, "loop_stops or admission"),
    "a local waiter takes an outage for a busy lock": (_LOCAL_QUEUE, "outage"),
    "a downgrade waits in the local queue": (_LOCAL_QUEUE, "downgrades"),
    "stopping client: compat takes it for an open one": ("tests/compat/test_compat.py", "its_stop"),
    "spawned: a child of billiard is not told": ("tests/runtime/test_spawned.py", "billiard"),
    "timer: an outage outlasts a poll that fails otherwise": (
        "tests/recipes/jobs/test_failed_polls.py",
        "test",
    ),
    "timer: a rival ignores heartbeats": (_EDITS, "log_names_both"),
    "timer: a restart counts as a deployment": (_EDITS, "yields_to_an_operator"),
    "timer: an edit catches up any time": (_EDITS, "during_a_rollback"),
    "timer: hung calls pile up": ("tests/recipes/jobs/test_hung_and_crowded.py", "few_threads"),
    "job: a quoted TZ moves a job that is stored in UTC": (
        "tests/recipes/jobs/test_zones.py",
        "stored_in_utc",
    ),
    "job: the last failed attempt counts as one that is retried": (
        "tests/recipes/jobs/test_no_false_alarms.py",
        "last_failed",
    ),
    "sql: any checkout listener that fails is skipped": (
        "tests/stores/sql/test_users_connections.py",
        "another_error",
    ),
    "shared thread: Twisted's coroutines are inside together": ("tests/lock/test_twisted.py", "test"),
    "semaphore: a limit is removed under its holders": ("tests/stores/every_store/test_limits.py", "in_use"),
    "shared thread: Twisted's coroutines before the reactor are inside together": (
        "tests/lock/test_twisted.py",
        "before_the_reactor",
    ),
    "django: a lock is released before the commit": (_DJANGO, "lose_no_update and postgres-Zk"),
    "django: a write from before the lock keeps it": (_DJANGO, "unseen_start"),
    "django: a procedure is no write": (_DJANGO, "cursor_from_before and postgres"),
    "django: a block commits after a loss": (_DJANGO, "loss_before_the_commit and sqlite"),
    "django: a loss outlasts the rollback of its savepoint": (_DJANGO, "tried_again and sqlite"),
    "django: half of a semaphore is kept": (_DJANGO, "no_room and Zk"),
    "rate: a start ends early": (_RATE_IN_TIME, "just_when"),
    "rate: a merged row has its earliest time": (_RATE_FAULTS, "merged_rows"),
    "rate: rows are not merged": (_RATE_IN_TIME, "stays_small"),
    "rate: new starts count from the read": (_RATE_FAULTS, "merged_rows"),
    "rate: the record ends before its starts": (_RATE_IN_TIME, "just_when"),
    "rate: other records supply the time": (_RATE_IN_TIME, "steps_back"),
    "rate: starts of 2.3.0 do not count": (
        "tests/recipes/rate_limit/test_rate_limit.py",
        "2_3_0 and threads-memory",
    ),
    "rate: 2.3.0 starts beside the record": (
        "tests/recipes/rate_limit/test_rate_limit.py",
        "2_3_0 and threads-memory",
    ),
    "rate: a negative weight is read": ("tests/recipes/rate_limit/test_record.py", "no_writer_stores"),
    "rate: a claim never expires": ("tests/recipes/rate_limit/test_record.py", "is_read"),
    "rate: only the main window counts": (
        "tests/recipes/rate_limit/test_rate_limit.py",
        "every_window and threads-memory",
    ),
    "rate: claims are ignored": (_RATE_TURNS, "same_numbers"),
    "rate: a process that starts keeps its position": (_RATE_TURNS, "no_process_starves"),
    "rate: a turn has no limit": (_RATE_TURNS, "similar_shares"),
    "rate: a crowd starts in one instant": (_RATE_TURNS, "one_instant"),
    "rate: a claim keeps room in every window": (_RATE_TURNS, "long_window"),
    "rate: starts are booked far ahead": (_RATE_IN_TIME, "pause_stops"),
    "rate: slow planning moves only some starts": (_RATE_FAULTS, "merged_rows"),
    "rate: a late call starts all the same": (_RATE_IN_TIME, "frozen_host"),
    "rate: a cancelled call wastes its booking": (_RATE_REFUNDS, "daily_quota"),
    "rate: a timeout needs no new round": (_RATE_IN_TIME, "hopeless"),
    "rate: a slow writer never requests quiet": (_RATE_TURNS, "far_host"),
    "rate: a late call wastes its start": (_RATE_IN_TIME, "waits_at_the_server"),
    "rate: a late reply gives a stale start": (_RATE_IN_TIME, "stale_start"),
    "rate: an outage ends a wait": (_RATE_IN_TIME, "outlasts"),
    "rate: a refund comes out of the oldest rows": (_RATE_AMEND, "own_row"),
    "rate: a refund outlives its start": (_RATE_AMEND, "either_clock"),
    "rate: a refund trusts the server's clock": (_RATE_AMEND, "either_clock"),
    "rate: a refund trusts the host's clock": (_RATE_AMEND, "either_clock"),
    "rate: a refund outlives its record": (_RATE_AMEND, "deleted_record"),
    "rate: a receipt is ignored": (_RATE_AMEND, "counts_once"),
    "rate: a missing receipt is a proof": (_RATE_AMEND, "counts_once"),
    "rate: a retry has a new receipt": (_RATE_AMEND, "late_write"),
    "rate: a surcharge counts from a slow read": (_RATE_AMEND, "slow_read"),
    "rate: a start is settled down twice": (_RATE_SETTLE, "down_once and memory"),
    "rate: a surcharge does not wait": (_RATE_REFUNDS, "outage"),
    "rate: a late crowd is booked at once again": (_RATE_REFUNDS, "batches"),
    "rate: a claim is not withdrawn": (_RATE_REFUNDS, "withdrawn"),
    "rate: a cancelled writer stores nothing": (_RATE_REFUNDS, "asyncio_run"),
    "rate: the record's creation is repeated": (_RATE_IN_TIME, "creation"),
    "rate: nobody looks for a withdrawn claim": (_RATE_REFUNDS, "withdrawn"),
    "rate: a weight of 0 passes an overdrawn window": (_RATE_REFUNDS, "weight_of_0"),
    "rate: a weight of 0 waits behind claims": (_RATE_REFUNDS, "weight_of_0"),
    "rate: the margin outlasts a timeout": (_RATE_MARGIN, "yields"),
    "rate: a try takes the room of the margin": (_RATE_MARGIN, "takes_no_room"),
    "rate: no start moves to a longer window": (_RATE_MARGIN, "long_window"),
    "rate: moved starts merge with new ones": (_RATE_MARGIN, "moved_on"),
    "rate: each pause has a record": (_RATE_IN_TIME, "burst_of_pauses"),
    "rate: an event is polled for each call": (_RATE_IN_TIME, "each_poll"),
    "rate: why advises unreserve": ("tests/recipes/rate_limit/test_commands.py", "each_window and redis"),
    "rate: pause takes any path for a rate limit": (
        "tests/recipes/rate_limit/test_commands.py",
        "another_use and redis",
    ),
    "rate: an idle limit's pause is a reservation's": (
        "tests/recipes/rate_limit/test_commands.py",
        "idle_limit and redis",
    ),
    "reservation: a refusal does not look for its own place": (_PLACES_IN_TIME, "last_turn"),
    "reservation: only the caller's limit counts": (_PLACES, "smallest_number and threads-memory"),
    "reservation: an expired place is free while it is renewed": (_PLACES_IN_TIME, "without_the_line"),
    "reservation: a call queues behind one of its name": (_PLACES_IN_TIME, "about_to_write"),
    "reservation: a late write lands after the release": (_PLACES, "on_its_way and redis"),
    "reservation: a renewal changes the limit": (_PLACES, "renew_extends and threads-memory"),
    "reservation: the first database's block ends the place": (_PLACES_IN_ATOMIC, "all_databases"),
    "reservation: a block's end deletes a later version": (_PLACES_IN_ATOMIC, "taken_again and redis"),
    "reservation: each release waits out the outage": (_PLACES_IN_ATOMIC, "waits_once"),
    "reservation: one outage drops all releases": (_PLACES_IN_ATOMIC, "waits_once"),
    "reservation: a sweep has no count": (_PLACES_IN_TIME, "at_most_64"),
    "reservation: a sweep ignores the timeout": (_PLACES_IN_TIME, "callers_timeout"),
    "reservation: each renewal must write": (_PLACES_IN_TIME, "overtaken"),
    "reservation: any write counts as the renewal": (_PLACES_IN_TIME, "overtaken"),
    "reservation: an unknown time proves a renewal": ("tests/recipes/reservation/test_cost.py", "older_than"),
    "sqlalchemy: unflushed changes keep no lock": (_SQLALCHEMY, "a_change_keeps"),
    "sqlalchemy: a write from before the lock keeps it": (_SQLALCHEMY, "around_a_write"),
    "sqlalchemy: a loss during the last flush is committed": (_SQLALCHEMY, "during_the_flush"),
    "sqlalchemy: the thread's next request does not wait": (_SQLALCHEMY, "next_request and Zk"),
    "sqlalchemy: a migration's session keeps a lock": (_SQLALCHEMY, "of_a_migration"),
    "sqlalchemy: a session is abandoned during a statement": (_SQLALCHEMY, "in_use_after_an_error"),
    "sqlalchemy: a batch's last row count frees the lock": (_SQLALCHEMY, "batch_whose"),
    "sqlalchemy: a text's last row count frees the lock": (_SQLALCHEMY, "batch_whose"),
    "sqlalchemy: a late write to the lock's file commits": (_SQLALCHEMY, "stands_in"),
    "sqlalchemy: a timely write to the lock's file fails": (_SQLALCHEMY, "stands_in"),
    "records: a kept row counts as written": (
        "tests/stores/every_store/test_record_costs.py",
        "again and mariadb",
    ),
    "attempts: a failed flush stays": ("tests/stores/sql/test_failed_attempts.py", "failed_flush"),
    "attempts: a running maker's session is rolled back": (_FAILED("attempts"), "has_made_is_its_own"),
    "attempts: a caller that has made a session protects it": (_FAILED("attempts"), "its_caller_has_made"),
    "connections: an older transaction is rolled back": (_FAILED("connections"), "row_5 and queue"),
    "connections: a job's own begin() costs its retries": (_FAILED("connections"), "own_connection"),
    "connections: an outer job's begin() is rolled back": (_FAILED("connections"), "outer_jobs"),
    "connections: another request's row is rolled back": (_FAILED("connections"), "another_request"),
    "connections: a broken transaction stays": (_FAILED("connections"), "has_broken and job"),
    "connections: the driver's rows are rolled back": (_FAILED("connections"), "drivers_cursor"),
    "late import: a worker beside it loses its rows": (_LATE_IMPORT, "side_by_side"),
    "decorators: only a session that was used counts": (_FAILED("decorators"), "without_a_statement"),
    "decorators: the next slot commits the failure": (_FAILED("decorators"), "after_it"),
    "late import: a half imported ORM counts": (_LATE_IMPORT, "during_the_import"),
    "late import: a seen change frees the lock": (_LATE_IMPORT, "seen_change and later"),
    "late import: any user takes the lock over": (_LATE_IMPORT, "two_threads"),
    "late import: a finished item is rolled back": (_LATE_IMPORT, "finished_item"),
    "late import: any call is refused": (_LATE_IMPORT, "another_thread"),
    "old rows: a refusal is not logged": ("tests/stores/sql/test_old_rows.py", "logged"),
    "old rows: a load is followed by a question": ("tests/stores/sql/test_old_rows.py", "a_load"),
    "refresh: criteria are dropped": ("tests/lock/test_session_rows.py", "loaded_at_once"),
    "words: a backslash ends no string": ("tests/lock/test_writes.py", "doubt"),
    "words: a script's strings are skipped": ("tests/lock/test_writes.py", "doubt"),
    "unique: the sender notes no kind": (_KINDS, "two_kinds"),
    "unique: the routes of a call's own router are usual": (_ROUTES, "own_router"),
    "unique: a call that clears the task's route is a plain one": (
        _ROUTES,
        "without_its_own",
    ),
    "unique: a run serves a fixed time": (_KINDS, "without_eta"),
    "unique: another kind passes a pause": (_KINDS, "a_pause"),
    "unique: priority 0 is none": (_ROUTES, "test"),
    "unique: the usual route is another kind": (_ROUTES, "test"),
    "unique: each route is usual": (_ROUTES, "test"),
    "unique: a task in any queue serves a plain call": (_ROUTES, "named_queue"),
    "unique: the usual queue is not stored": (_ROUTES, "each_region"),
    "login: a refusal is waited out": ("tests/stores/every_store/test_refused_logins.py", "wait_out"),
    "login: a look at a queue is repeated": ("tests/stores/every_store/test_refused_logins.py", "revoke"),
    "unique: a static route comes before the task's own": (_ROUTES, "test"),
    "unique: a router function is skipped": (_ROUTES, "test"),
    "unique: each router is Celery's": (_ROUTES, "test"),
    "unique: a route with an exchange has the default queue": (_ROUTES, "test"),
    "unique: a renewal undoes an unreserve": (_RUNS, "unreserve"),
    "unique: a renewal cuts a retry's place": (_RUNS, "no_renewal_cuts"),
    "unique: a late renewal outlives its run": (_RUNS, "leaves_none"),
    "unique: an error ends the renewals": (_RUNS, "unexpected_error"),
    "unique: a run is not renewed": (_RUNS, "keeps_its_place"),
    "unique: a thread outlives its run": (_RUNS, "has_a_thread"),
    "unique: a release gives up in an outage": (_RUNS, "release"),
    "unique: a retry loses its place": (_RUNS, "a_retry"),
    "unique: a requeued task loses its place": (_RUNS, "requeued"),
    "unique: a run's last seconds are no run": (_REVOKES, "test"),
    "unique: each short place is a run's": (_REVOKES, "test"),
    "unique: each place without a kind is a run's": (_REVOKES, "test"),
    "unique: a revoke is not noted": (_REVOKES, "test"),
    "unique: RabbitMQ needs no confirms": (_CONFIRMS, "test"),
    "unique: a callback needs confirms": (_CONFIRMS, "test"),
    "unique: a retry needs confirms": (_CONFIRMS, "test"),
    "unique: a chord's body needs confirms": (_CONFIRMS, "test"),
    "unique: each broker needs confirms": (_CONFIRMS, "test"),
    "unique: confirms must be on": (_CONFIRMS, "test"),
    "unique: a worker is silent about confirms": (_CONFIRMS, "test"),
    "unique: a killed task keeps its place": (_WORKERS, "redis-end-die"),
    "unreserve: a start is freed": ("tests/recipes/rate_limit/test_commands.py", "no_start and redis"),
    "unreserve: a pause is freed": ("tests/recipes/reservation/test_commands.py", "no_pause"),
    "signals: one that its handler then ignores stops no job": (_SIGNALS, "ancestor and second"),
    "signals: one that the command ignores stops its job": (_SIGNALS, "to_run-ignores-"),
    "signals: each poll lists all threads": ("tests/cli/run/test_processes.py", "test"),
    "signals: many threads are listed first": ("tests/cli/run/test_processes.py", "test"),
    "late: a start just before a planned time is always early": (
        "tests/recipes/jobs/test_late_starts.py",
        "successive",
    ),
    "cron: a quoted no-break space gets a warning": ("tests/cli/cron/test_crontab.py", "outside_quotes"),
    "signals: the terminal is a stranger": (_SIGNALS, "terminal and handles"),
    "signals: a job stops itself": (_SIGNALS, "itself-handles"),
    "signals: a stranger stops a job that may finish": (_SIGNALS, "stranger_to_zkcoord and handles"),
    "signals: the witness counts a sender that has exited": (_SIGNALS, "its_child-handles"),
}


def likely(mutant: Mutant) -> list[str]:
    """Return arguments for pytest; none if there is no guess."""
    if mutant.name in ELSEWHERE:
        file, words = ELSEWHERE[mutant.name]
        return [file, "-k", words]
    if mutant.name.startswith("job: "):
        return [_JOB_LOOP]
    if mutant.name.startswith("task queue: "):
        return ["tests/recipes/jobs/test_task_queues.py"]
    if mutant.name.startswith("local zone: "):
        return ["tests/recipes/jobs/test_local_zone.py"]
    if mutant.name.startswith("short timeout: "):
        return [_JOB_LOOP, "-k", "use_up or leaves_time"]
    if mutant.name.startswith("readings: "):
        return ["tests/recipes/jobs/test_misread_zones.py", "-k", "not alike"]
    if mutant.name.startswith("messages: "):
        return ["tests/stores/sql/test_mysql_rosters.py"]
    if mutant.name.startswith("collections: "):
        return ["tests/cli/test_collections.py"]
    if mutant.name.startswith("core: "):
        return ["tests/lock/test_kept.py", "-k", "Connections"]
    if mutant.name.startswith("old rows: "):
        return ["tests/stores/sql/test_old_rows.py"]
    if mutant.name.startswith("attempts: "):
        return ["tests/stores/sql/test_failed_attempts.py"]
    if mutant.name.startswith("unique: "):
        names = "sending", "kinds", "routes", "runs", "revokes", "confirms"
        return [f"tests/celery/test_{name}.py" for name in names]
    if mutant.name.startswith("first place: "):
        return ["tests/recipes/reservation/test_first_place.py", "-k", "redis"]
    if mutant.name.startswith("late imports: "):
        return ["tests/runtime/test_late_imports.py"]
    if mutant.name == "background: proclaim counts as progress":
        return ["tests/stores/every_store/test_background.py", "-k", "proclaim"]
    if mutant.name.startswith("background: "):
        return ["tests/recipes/test_background.py"]
    if mutant.name.startswith("offers: "):
        return ["tests/recipes/partitioner/test_offers.py"]
    if mutant.name.startswith("groups: "):
        return ["tests/recipes/group/test_on_leases.py"]
    if mutant.name.startswith("shard commands: "):
        return ["tests/stores/every_store/test_shard_commands.py", "-k", "sqlite and not example"]
    if mutant.name.startswith("timer: "):
        return [_EDITS]
    if mutant.edits[0][0].startswith("zkcoord/_stores/leases/shared/"):
        ordered = [
            f"tests/stores/leases/shared/test_{name}.py"
            for name in ("participants", "participation", "over_time")
        ]
        return [*ordered, "-k", "not redis and not postgres and not sqlite"]
    if mutant.edits[0][0].startswith(tuple(f"zkcoord/_stores/{name}/" for name in WITH_LEASES)):
        return ["tests/stores/leases/test_in_virtual_time.py"]
    files = {
        path
        for name, _, _ in mutant.edits
        for path in (ROOT / mirror(name)).glob(f"test_{Path(name).stem.removesuffix('_async')}*.py")
    }
    # Fixed examples first: to shrink a drawn one takes long.
    ordered = sorted(files, key=lambda path: ("hypothesis" in path.read_text("utf-8"), path))
    return [str(path.relative_to(ROOT)) for path in ordered]
