"""
Mutants that take a whole guard away: a lock that grants everybody, or a write that checks no version.

Each also removes the checks behind the guard. Otherwise a second holder would get an error at its release, and a test
would fail by that error even if it could not see two holders.
"""

from tests.tools.mutants.faults import Mutant

_QUEUE = "zkcoord/_stores/zookeeper/rules/queue.py"
_LEASE = "zkcoord/_stores/leases/lease.py"
_CONNECTIONS = "zkcoord/_stores/leases/connections.py"
_FINDER = "zkcoord/recipes/_work_queue/finder_async.py"
_ROSTER = "zkcoord/_stores/leases/shared/participants.py"

_ON_ZOOKEEPER = (
    (_QUEUE, "    return ahead\n", "    return []\n"),
    (_QUEUE, "return any(number == oldest_number and", "return any(False and"),
)
_PLAIN_LEASES = (
    (_LEASE, "self.lease_s, data, waits, waiter_entry\n", "self.lease_s, data, False, waiter_entry\n"),
    (
        _LEASE,
        "            self.acquire_request_s = clock.now() - began\n",
        "            if type(self) is Lease and isinstance(reply, BusyReply) and reply.remaining_s:\n"
        '                reply = __import__("time").time_ns() // 1000\n',
    ),
    (_LEASE, "owner=self.id, lease_s=self.lease_s):", "owner=self.id, lease_s=self.lease_s) or True:"),
    (_LEASE, "return was_ours or self._is_released_again", "return True"),
    (_LEASE, "store.fence(connection, name=self.path, owner=self.id, token=token)", "True"),
)
_SHARED_LEASES = (
    (_ROSTER, "if not is_granted:", "if False:"),
    (_ROSTER, "if seen and seen.is_readable and", "if True or seen and seen.is_readable and"),
)
_RECORDS_OF_HOLDERS = (
    ("zkcoord/_stores/memory/records.py", "if not (state.is_held_by(", "if False and (state.is_held_by("),
    ("zkcoord/_stores/redis/records.py", "me == '' and digits(token()) ~= ARGV[2] or me ~= ''", "false"),
    ("zkcoord/_stores/sql/records.py", "AND token = :token AND :owner IN ('', owner)", ""),
)

LOCK = Mutant("locks", (*_ON_ZOOKEEPER, *_PLAIN_LEASES, *_SHARED_LEASES, *_RECORDS_OF_HOLDERS))

#: A writer that becomes a reader keeps its number, and so stays ahead of the waiting writers.
DOWNGRADE = Mutant(
    "downgrades",
    (
        (
            "zkcoord/_stores/zookeeper/rules/contender.py",
            "m.Create(self._prefix, self._paired_sequence), ",
            'm.Create(self._prefix, ""), ',
        ),
    ),
)

#: For tests of kazoo's locks on our server, or with our handler.
KAZOOS_LOCK = Mutant(
    "kazoo",
    (
        (
            "tests/conftest.py",
            "def pytest_configure() -> None:\n",
            """def pytest_configure() -> None:
    from kazoo.recipe.lock import Lock, Semaphore
    Lock._get_predecessor = lambda *_: None
    Semaphore._get_lease = lambda *_: True
""",
        ),
    ),
)

VERSION = Mutant(
    "versions",
    (
        (
            "zkcoord/_stores/zookeeper/znodes/calls_async.py",
            "    version = found.stat.version\n",
            "    version = -1\n",
        ),
        (
            "zkcoord/recipes/optimistic_async.py",
            "set_data(path, data, node.stat.version)",
            "set_data(path, data)",
        ),
    ),
)

#: Callers of one client do not get as far as a race for the version: they take turns in their process.
VERSION_AND_TURNS = Mutant(
    "counters",
    (
        *VERSION.edits,
        (
            "zkcoord/recipes/_counter_queue.py",
            "_queues.setdefault((os.getpid(), *key), UpdateQueue())",
            "UpdateQueue()",
        ),
        (
            "zkcoord/recipes/counter_async.py",
            "self._fetcher = self._fetcher or this_call",
            "self._fetcher = this_call",
        ),
    ),
)

CLAIM = Mutant(
    "claims",
    (
        (
            "zkcoord/recipes/_work_queue/claims_async.py",
            "/claims/{claimed.item_name.name}",
            "/claims/{claimed.claim_data.hex()}",
        ),
        (
            "zkcoord/recipes/_work_queue/items_async.py",
            "not in done and entry.name not in busy",
            "not in done",
        ),
        (_FINDER, "if entry.name in self._claims_listing.names:", "if False:"),
        (_FINDER, "if self._pending_claims.setdefault(entry.name, claimed) is not claimed:", "if False:"),
    ),
)

WORKER_NUMBER = Mutant(
    "worker-ids",
    (
        *_ON_ZOOKEEPER,
        (
            "zkcoord/recipes/worker_id_async.py",
            "taken = await self._read_taken(store, deadline)",
            "taken = ()",
        ),
    ),
)

#: What a process limits by itself. The constants stay, since tests import them.
OWN_LIMITS = Mutant(
    "resources",
    (
        ("zkcoord/_stores/zookeeper/session/budget.py", "if ledger.spend(size) <= self.limit:", "if True:"),
        (
            "zkcoord/_stores/zookeeper/session/join_limit.py",
            "self._max_joining = max_joining",
            "self._max_joining = 10**6",
        ),
        (
            "zkcoord/_stores/leases/local_queue.py",
            "if len(running) >= MAX_ACTIVE + min(self._available, MAX_EXTRA_ACTIVE):",
            "if False:",
        ),
        (_CONNECTIONS, "self.count() < MAX_CONNECTIONS + bool(self.abandoned)", "True"),
        (_CONNECTIONS, "return len(self.checkouts) < SEATS or", "return True or"),
        (_CONNECTIONS, "if checkout.needs_seat and len(", "if False and len("),
        (
            "zkcoord/_stores/leases/pool.py",
            "WorkerGroup.CALLERS: MAX_CALLER_THREADS,",
            "WorkerGroup.CALLERS: 100,",
        ),
        ("zkcoord/recipes/_jobs/pacing.py", "len(self._starting) >= MAX_STARTING or ", ""),
    ),
)
