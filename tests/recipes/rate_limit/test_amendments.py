"""The rule for refunds and surcharges, without I/O. The long run ``rate-faults`` has more seeds."""

import json
import random
from dataclasses import dataclass

import pytest

from tests.recipes.rate_limit.conftest import each_fleet_and_seed
from zkcoord._lock.records import StoredRecord
from zkcoord._lock.reservation_records import RecordsSnapshot
from zkcoord._runtime.mail import Flag
from zkcoord.recipes._rate_limit.amendments import Amendment, Amendments
from zkcoord.recipes._rate_limit.call import Booking
from zkcoord.recipes._rate_limit.record import RATE_RECORD, Need, Snapshot, WindowRule
from zkcoord.recipes._rate_limit.rule import Plan

WINDOW = WindowRule("main", 500, 10_000)


class Server:
    """One rate record. `true_ms` is also the clock of all hosts, and the server's own is `behind_ms` behind it."""

    def __init__(self):
        self.true_ms = 10**12
        self.behind_ms = 0
        self._token = 0
        self.unreserve()

    def unreserve(self):
        self._token += 1
        self.path = f"/rate{RATE_RECORD}{self._token}"
        data = Snapshot(RecordsSnapshot({}, self._now_ms())).encode([], [], [])
        self.stored = StoredRecord(data, 0, self._now_ms())

    def records(self):
        return RecordsSnapshot({self.path: self.stored}, self._now_ms())

    def put(self, snapshot, data):
        if (snapshot.path, snapshot.stored) != (self.path, self.stored):
            return False
        self.stored = StoredRecord(data, self.stored.version + 1, self._now_ms())
        return True

    def plan(self, amendments):
        """Begin a round with these amendments. Return its snapshot and plan."""
        snapshot = Snapshot(self.records())
        amendments.apply(snapshot, self.true_ms / 1000, self.true_ms / 1000)
        return snapshot, Plan(snapshot, "owner", None)

    def booking(self, snapshot, need, delay_ms):
        """Return the booking of a start whose write is sent now."""
        earliest_at = (self.true_ms + delay_ms) / 1000
        return Booking((need,), 0, 0, snapshot.path, snapshot.now_ms + delay_ms, earliest_at)

    def book(self, weight):
        self.true_ms += 200
        snapshot, plan = self.plan(Amendments())
        need = Need(WINDOW, weight)
        booking = self.booking(snapshot, need, plan.book((need,), latest_ms=0))
        assert self.put(snapshot, plan.data())
        return booking

    def prepare(self, amendments):
        """Return the arguments of `put` for a round without calls."""
        snapshot, plan = self.plan(amendments)
        return snapshot, plan.data()

    def store(self, amendments):
        """Run rounds without faults, until no amendment is left."""
        while amendments:
            snapshot, data = self.prepare(amendments)
            assert data is None or self.put(snapshot, data)
            amendments.confirm()

    def weights(self):
        return [row.weight for row in Snapshot(self.records()).all_rows()]

    def _now_ms(self):
        return self.true_ms - self.behind_ms


def amendments_of(booking, *changes):
    amendments = Amendments()
    amendments.add([Amendment(booking, WINDOW, change, 0) for change in changes])
    return amendments


def drop_receipts(server):
    fields = json.loads(server.stored.data)
    del fields["receipts"]
    assert server.put(server, json.dumps(fields, separators=(",", ":")).encode())


def push_out_receipts(server):
    booking = server.book(40)
    for _ in range(40):
        server.store(amendments_of(booking, -1))


def write_nothing_new(server):
    server.book(0)


def test_a_refund_comes_out_of_its_own_row_and_not_the_oldest():
    server = Server()
    bookings = [server.book(weight) for weight in (10, 60, 30)]
    server.store(amendments_of(bookings[1], -50))

    assert [10, 10, 30] == server.weights()


@pytest.mark.parametrize(
    ("is_stored", "meanwhile", "after_refund", "after_surcharge"),
    [
        (True, write_nothing_new, 80, 120),
        (False, write_nothing_new, 80, 120),
        (False, lambda server: None, 80, 120),
        (True, drop_receipts, 80, 140),
        (False, drop_receipts, 100, 120),
        (True, push_out_receipts, 80, 140),
        (False, push_out_receipts, 100, 120),
    ],
)
def test_a_failed_write_counts_once_or_else_too_much(is_stored, meanwhile, after_refund, after_surcharge):
    def weight_after(change):
        server = Server()
        amendments = amendments_of(server.book(100), change)
        write = server.prepare(amendments)
        if is_stored:
            assert server.put(*write)
        meanwhile(server)
        server.store(amendments)
        return sum(server.weights())

    assert (after_refund, after_surcharge) == (weight_after(-20), weight_after(20))


def test_a_surcharge_that_comes_during_a_slow_read_counts_from_then():
    server = Server()
    booking = server.book(0)
    snapshot = Snapshot(server.records())
    amendments = Amendments()
    amendments.add([Amendment(booking, WINDOW, 5, due_at=103)])
    amendments.apply(snapshot, asked_at=100, read_at=104)

    assert [(3000, 5)] == [(row.at_ms, row.weight) for row in snapshot.rows]


def test_a_receipt_confirms_a_surcharge_to_its_caller():
    server = Server()
    stored = Flag()
    amendments = Amendments()
    amendments.add([Amendment(server.book(1), WINDOW, 5, 0, stored)])
    assert server.put(*server.prepare(amendments))

    assert not stored.is_set()
    assert server.prepare(amendments)[1] is None
    assert stored.is_set()


@pytest.mark.parametrize("winner", [0, 1], ids=["late-write", "retry"])
def test_a_late_write_beside_its_retry_counts_once(winner):
    server = Server()
    booking = server.book(100)
    amendments = amendments_of(booking, -20)
    writes = [server.prepare(amendments)]
    amendments.add([Amendment(booking, WINDOW, -3, 0)])
    writes.append(server.prepare(amendments))
    assert server.put(*writes[winner])
    server.store(amendments)

    assert [77] == server.weights()


@pytest.mark.parametrize("slow_clock", ["server", "host"])
def test_a_start_that_has_left_by_either_clock_gives_nothing_back(slow_clock):
    server = Server()
    booking = server.book(100)
    server.true_ms += 11_000
    server.book(0)
    if slow_clock == "server":
        server.behind_ms = 9_000
    else:
        booking = booking._replace(earliest_at=booking.earliest_at + 9)
    server.book(200)
    server.book(300)
    server.store(amendments_of(booking, -100))

    assert 500 == sum(server.weights())


def test_a_start_of_a_deleted_record_gives_nothing_back():
    server = Server()
    booking = server.book(100)
    server.unreserve()
    server.book(500)
    server.store(amendments_of(booking, -100))

    assert [500] == server.weights()


@dataclass
class TrueStart:
    """What the record must count: a settled weight from a true time on, in the rows of this length."""

    at_ms: int
    length_ms: int
    weight: int


class World:
    """
    Writers that book and settle at random, with a long and a short `per` on one window.

    Writes are lost, late, or stored but reported as lost races. Writers are killed, the server's clock steps back, and
    the record is deleted. With `old_release`, its hosts write too.
    """

    def __init__(self, seed, old_release):
        self.refunded = 0
        self._draw = random.Random(seed)
        self._old_release = old_release
        self._long = WindowRule("main", 500, self._draw.choice([300, 3000]))
        self._short = self._long._replace(per_ms=self._long.per_ms // 3)
        self._server = Server()
        self._amendments = {owner: Amendments() for owner in "abc"}
        self._rounds = {}
        self._late_writes = []
        self._unsettled = []
        self._starts = []
        self._surcharges = []  # not yet confirmed
        # The long window has been in use without a gap between these times.
        self._long_since_ms = self._long_until_ms = 0

    def step(self):
        self._pass_time()
        owner = self._draw.choice("abc")
        chance = self._draw.random()
        if chance < 0.002:
            self._server.unreserve()
            self._starts = []
            self._surcharges = []
            self._long_until_ms = 0
        elif chance < 0.006:
            self._kill(owner)
        elif chance < 0.03 and self._old_release:
            self._write_as_old_host()
        elif chance < 0.06 and self._late_writes:
            self._write(*self._late_writes.pop())
        elif chance < 0.2 and self._unsettled:
            self._settle(*self._unsettled.pop(self._draw.randrange(-min(8, len(self._unsettled)), 1)))
        elif owner in self._rounds:
            self._end_round(owner)
        else:
            self._begin_round(owner)

    def _pass_time(self):
        self._server.true_ms += self._draw.choice([0, 1, 5, 40])
        if self._draw.random() < 0.004:
            self._server.behind_ms += self._draw.choice([50, 1000, 10_000])

    def _kill(self, owner):
        self._amendments[owner] = Amendments()
        if write := self._rounds.pop(owner, None):
            self._late_writes.append(write)

    def _settle(self, owner, booking, start):
        ((window, booked),) = booking.needs
        change = self._draw.randint(-booked, 15)
        stored = Flag()
        if change < 0:
            start.weight += change
            self.refunded -= change
        else:
            self._surcharges.append((stored, TrueStart(self._server.true_ms, window.kept_ms, change)))
        if change:
            self._amendments[owner].add([Amendment(booking, window, change, 0, stored)])

    def _begin_round(self, owner):
        asked_at = self._server.true_ms / 1000
        snapshot = Snapshot(self._server.records())
        self._pass_time()
        self._amendments[owner].apply(snapshot, asked_at, self._server.true_ms / 1000)
        plan = Plan(snapshot, owner, None)
        booked = []
        for _ in range(self._draw.randrange(3)):
            need = Need(self._draw.choice([self._long, self._short]), self._draw.randrange(60))
            if (delay_ms := plan.book((need,), latest_ms=499)) is not None:
                start = TrueStart(delay_ms, need.window.kept_ms, need.weight)
                booked.append((start, self._server.booking(snapshot, need, delay_ms)))
        self._rounds[owner] = (snapshot, plan.data(), booked, self._server.true_ms)

    def _end_round(self, owner):
        write = self._rounds.pop(owner)
        if self._draw.random() < 0.1:
            self._late_writes.append(write)
        elif self._write(*write) and self._draw.random() > 0.15:
            self._amendments[owner].confirm()
            self._unsettled += [(owner, booking, start) for start, booking in write[2]]

    def _write_as_old_host(self):
        old = self._old_release
        snapshot = old.Snapshot(self._server.records())
        plan = old.Plan(snapshot, "old", None)
        need = old.Need(old.WindowRule(*self._long), self._draw.randint(1, 60))
        if (delay_ms := plan.book((need,), latest_ms=499)) is not None:
            self._long_until_ms = 0  # it drops the windows in use
            start = TrueStart(delay_ms, self._long.per_ms, need.weight)
            self._write(snapshot, plan.data(), [(start, None)], self._server.true_ms)

    def _write(self, snapshot, data, booked, sent_ms):
        """Return False if the race is lost. The time of each booked start is a delay until it is stored."""
        if data is None:
            return True
        if not self._server.put(snapshot, data):
            return False
        now_ms = self._server.true_ms
        for start, _ in booked:
            start.at_ms += now_ms
            self._starts.append(start)
            if start.length_ms == self._long.kept_ms:
                if self._long_until_ms < now_ms:
                    self._long_since_ms = now_ms
                self._long_until_ms = sent_ms + self._long.per_ms
        self._starts += [start for stored, start in self._surcharges if stored.is_set()]
        self._surcharges = [(stored, start) for stored, start in self._surcharges if not stored.is_set()]
        self._starts = [start for start in self._starts if start.at_ms + self._long.per_ms > now_ms]
        self._check()
        return True

    def _check(self):
        now_ms = self._server.true_ms
        rows = Snapshot(self._server.records()).rows
        for length_ms in {start.length_ms for start in self._starts}:
            starts = [start for start in self._starts if start.length_ms == length_ms]
            own_rows = [row for row in rows if row.per_ms == length_ms]
            self._check_counted([start for start in starts if start.at_ms + length_ms > now_ms], own_rows)
        if now_ms <= self._long_until_ms:
            self._check_counted([start for start in self._starts if start.at_ms >= self._long_since_ms], rows)
        if self._old_release:
            self._old_release.Snapshot(self._server.records())  # raises if it finds the record damaged

    def _check_counted(self, starts, rows):
        """From the time of any start on, the rows must have at least the weight of the starts."""
        for since_ms in {start.at_ms for start in starts}:
            counted = sum(row.weight for row in rows if self._server.true_ms + row.at_ms >= since_ms)
            assert counted >= sum(start.weight for start in starts if start.at_ms >= since_ms)


@pytest.mark.slow
@each_fleet_and_seed
def test_no_amendment_frees_another_start(old_release, seed):
    world = World(seed, old_release)
    for _ in range(1500):
        world.step()

    assert world.refunded > 0
