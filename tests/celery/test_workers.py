"""Each way in which a unique task is sent and ends, with a real worker on a Redis broker. The rows share it."""

import gc
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import cache
from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery import beat, chain, chord, group, signals

from tests.celery import shop
from tests.support.faults.link import Link
from tests.support.servers.databases import Redis
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import Lock, quote
from zkcoord.recipes import Reservation

pytestmark = pytest.mark.system

EVERYWHERE = "redis", "zookeeper", "postgres"

UNSERVED = {"to": "unserved"}


def on(*kinds):
    return pytest.mark.parametrize("site", kinds, indirect=True)


@pytest.fixture(scope="module")
def site_of(request, hosts_of):
    """A broker and a worker for each store. The worker reaches the store through `link`."""

    @cache
    def start(kind):
        store = request.getfixturevalue("zookeeper").hosts if kind == "zookeeper" else hosts_of(kind)
        port = store.rpartition(":")[2].partition("/")[0]
        link = stack.enter_context(Link(int(port)))
        app = shop.make_app(f"redis://127.0.0.1:{stack.enter_context(Redis()).port}")
        stack.callback(lambda: (gc.collect(), app.close()))  # a result unsubscribes when it is freed
        stack.enter_context(shop.worker(app, store.replace(f":{port}", f":{link.port}")))
        return SimpleNamespace(app=app, store=store, link=link)

    with ExitStack() as stack:
        yield start


@pytest.fixture
def site(request, site_of, use):
    found = site_of(getattr(request, "param", "redis"))
    use(found.store)
    return found


class Key:
    """One key of one task."""

    def __init__(self, site, task="end", argument=None):
        self._site, self._notes, self.task = site, site.app.notes, site.app.tasks[task]
        self.argument = argument or uuid4().hex
        self.name = self.argument[0] if isinstance(self.argument, tuple) else self.argument
        self.place = Reservation(f"/shop/{quote(str(self.argument))}/{task}")

    def other(self):
        return Key(self._site, self.task.name, f"{self.argument}-other")

    def send(self, **options):
        result = self.task.apply_async([self.argument], **options)
        assert result.is_duplicate is False
        return result

    def queue(self, **options):
        """Send a task that no worker sees until `deliver`."""
        return self.send(headers={"to": f"held-{self.name}"}, **options)

    def deliver(self):
        held = f"held-{self.name}"  # a retry goes to the queue that the message names
        self._notes.lpush("celery", self._notes.rpop(held).replace(held.encode(), b"celery"))

    def order(self, *orders):
        self._notes.rpush(f"orders:{self.name}", *orders)

    def runs(self, least=0):
        wait_until(lambda: self._notes.llen(f"runs:{self.name}") >= least)
        return [one.decode() for one in self._notes.lrange(f"runs:{self.name}", 0, -1)]

    def is_left_out_for(self, first):
        second = self.task.apply_async([self.argument], headers=UNSERVED)
        return (second.is_duplicate, second.id) == (True, first.id)

    def comes_free(self, *, runs_out=False):
        """The store says so itself: a result in the backend would hide a place that stays."""

        def is_free():
            found = self.place.holders()
            assert runs_out or all(one.remaining > 1 for one in found), "nobody has given it back"
            return not found

        wait_until(is_free)
        return self.is_left_out_for(self.send(headers=UNSERVED))


@pytest.mark.parametrize(
    ("site", "task", "orders"),
    [
        *(
            (kind, "end", orders)
            for kind in EVERYWHERE
            for orders in ("return", "ignore", "retry,fail", "die")
        ),
        *(("redis", "end", orders) for orders in ("fail", "reject", "requeue", "replace,return")),
        ("redis", "end", "retry,retry,retry,retry"),
        ("redis", "auto", "fail,return"),
        ("redis", "late", "reject"),
        ("redis", "late", "requeue,return"),
        ("redis", "late", "die,return"),
        ("redis", "silent", "return"),
    ],
    indirect=["site"],
)
def test_a_task_has_its_place_until_its_last_run_ends(site, task, orders):
    key = Key(site, task)
    first = key.queue()
    assert key.is_left_out_for(first)
    key.deliver()

    for runs, order in enumerate(orders.split(","), 1):
        assert [first.id] * runs == key.runs(runs)
        assert key.is_left_out_for(first)
        key.order(order)

    assert key.comes_free()


@on(*EVERYWHERE)
def test_with_start_a_request_during_the_run_queues_one_more_and_a_lock_may_share_the_template(site):
    key = Key(site, "locked")
    first = key.send()
    key.runs(1)
    second = key.queue()
    assert key.is_left_out_for(second)

    key.deliver()
    wait_until(lambda: 2 == len(Lock(f"/shop/{key.name}").queue()))
    assert [first.id] == key.runs()
    key.order("return", "return")

    assert [first.id, second.id] == key.runs(2)
    assert key.comes_free()


@pytest.mark.parametrize(("task", "order"), [("end", "retry"), ("start", "retry"), ("end", "replace")])
def test_the_run_that_sends_its_id_again_leaves_it_the_place(site, task, order):
    key, other = Key(site, task), Key(site)
    first = key.send()
    key.runs(1)
    blocker = other.send()  # now both processes are busy, and the first is free only after all its signals
    other.runs(1)
    last = Key(site)
    after = last.send()
    wait_until(lambda: 0 == site.app.notes.llen("celery"))

    key.order(order)
    last.runs(1)

    assert [first.id] == [one.holder for one in key.place.holders()]
    for one in key, other, last:
        one.order("return")
    assert [key.name, other.name, last.name] == [one.get(PATIENCE_S) for one in (first, blocker, after)]


@pytest.mark.parametrize("order", ["retry another", "replace another"])
def test_a_task_that_goes_on_with_another_key_changes_its_place(site, order):
    key = Key(site)
    first, other = key.send(), key.other()
    key.order(order)

    assert [first.id] == other.runs(1)
    assert other.is_left_out_for(first)
    assert key.comes_free()
    other.order("return")
    assert other.comes_free()


@pytest.mark.parametrize("kind", ["uuid", "tuple", "datetime"])
@pytest.mark.parametrize("end", ["return", "die"])
def test_an_argument_that_json_changes_keeps_its_place(site, kind, end):
    key = Key(site, "end", {"uuid": uuid4(), "tuple": (uuid4().hex, 1), "datetime": datetime.now(UTC)}[kind])
    first = key.send()
    key.order("retry")
    key.runs(2)

    assert key.is_left_out_for(first)
    key.order(end)
    assert key.comes_free()


@pytest.mark.parametrize("limit", ["soft_time_limit", "time_limit"])
def test_a_time_limit_frees_the_place(site, limit):
    key = Key(site)
    first = key.send(**{limit: 1})

    assert "TimeLimitExceeded" in repr(first.get(PATIENCE_S, propagate=False))
    assert key.comes_free()


@pytest.mark.parametrize(
    ("site", "when"),
    [*((kind, "queued") for kind in EVERYWHERE), ("redis", "with a countdown"), ("redis", "running")],
    indirect=["site"],
)
def test_a_revoked_task_frees_its_place(site, when):
    key = Key(site, "silent")
    first = key.queue(countdown=2 if when == "with a countdown" else None)
    if when != "queued":
        key.deliver()
    key.runs(when == "running")

    site.app.control.revoke(first.id, terminate=when == "running", reply=True, limit=1, timeout=PATIENCE_S)
    if when == "queued":
        key.deliver()

    key.order("return")  # on a busy machine, the countdown may end first
    assert key.comes_free()


@pytest.mark.parametrize("task", ["start", "silent_start"])
def test_a_request_right_after_a_revoke_runs(site, task):
    key = Key(site, task)
    key.send(countdown=60).revoke()
    key.order("return")

    assert [key.send(countdown=0.1).id] == key.runs(1)


def test_the_revoke_of_another_process_counts_for_a_task_without_results(site):
    key = Key(site, "silent_start")
    first = key.send(countdown=60)
    revoke = {"arguments": {"task_id": first.id}, "reply": True, "limit": 1, "timeout": PATIENCE_S}
    site.app.control.broadcast("revoke", **revoke)
    key.order("return")

    assert [key.send(countdown=0.1).id] == key.runs(1)


@on(*EVERYWHERE)
def test_a_call_of_another_kind_runs_and_retries_at_a_path_of_its_own(site):
    key = Key(site)
    waiting, own = key.queue(countdown=600), Reservation(f"{key.place.path}/%for-now")
    second = key.send()
    key.order("retry")

    assert [second.id] * 2 == key.runs(2)
    assert key.is_left_out_for(second)
    key.order("return")
    wait_until(lambda: not own.holders())
    assert [waiting.id] == [one.holder for one in key.place.holders()]


@pytest.mark.parametrize("kind", ["seconds", "datetime"])
def test_a_task_that_expires_in_the_queue_frees_its_place_without_a_worker(site, kind):
    key = Key(site)
    key.queue(expires=0.5 if kind == "seconds" else datetime.now(UTC) + timedelta(seconds=0.5))

    assert key.comes_free(runs_out=True)


@on(*EVERYWHERE)
def test_the_sender_leaves_the_place_of_a_task_that_has_started_before_it_returns(site):
    def be_slow(**_):
        key.runs(1)

    key = Key(site)
    signals.after_task_publish.connect(be_slow)
    try:
        key.send(expires=100)
    finally:
        signals.after_task_publish.disconnect(be_slow)

    assert key.place.holders()[0].remaining <= 30.125
    key.order("return")
    assert key.comes_free()


def test_a_countdown_adds_to_the_ttl_and_the_start_shortens_it(site):
    key, soon = Key(site), Key(site)
    key.queue(countdown=1000)
    soon.send(expires=100)
    soon.runs(1)

    assert 1500 < key.place.holders()[0].remaining <= 1600
    assert soon.place.holders()[0].remaining <= 30.125
    soon.order("return")


CANVASES = {
    "chain": chain,
    "end of a chain": lambda one, plain: chain(plain, one),
    "group": group,
    "chord": lambda one, plain: chord([one, plain], plain.clone()),
    "body of a chord": lambda one, plain: chord([plain, plain.clone()], one),
    "link": lambda one, plain: one.set(link=plain),
    "link_error": lambda one, plain: one.set(link_error=plain),
    "task_id": lambda one, plain: one.set(task_id=str(uuid4())),
}


@pytest.mark.parametrize("canvas", CANVASES)
def test_a_task_that_something_waits_for_is_always_sent(site, canvas):
    key, plain = Key(site), Key(site, "plain")
    holder = key.queue()
    key.order("return")
    plain.order("return", "return")

    assert CANVASES[canvas](key.task.si(key.name), plain.task.si(plain.name)).delay().get(PATIENCE_S)

    assert holder.id not in key.runs(1)
    assert key.is_left_out_for(holder)


def test_a_part_of_a_group_takes_a_free_place(site):
    key = Key(site)
    (part,) = group([key.task.si(key.name).set(headers=UNSERVED)]).delay().results

    assert key.is_left_out_for(part)


@pytest.mark.parametrize("task", ["end", "start"])
def test_send_task_is_always_sent_and_takes_its_place_at_the_start(site, task):
    key = Key(site, task)
    first = site.app.send_task(task, [key.name])
    key.runs(1)

    assert [first.id] * (task == "end") == [one.holder for one in key.place.holders()]
    second = site.app.send_task(task, kwargs={"key": key.name})
    assert [first.id, second.id] == key.runs(2)
    key.order("return", "return")
    assert key.comes_free()


def test_beat_sends_no_duplicate(site):
    key, scheduler = Key(site), beat.Scheduler(site.app, lazy=True)
    entry = beat.ScheduleEntry("often", "end", schedule=1, args=[key.name], app=site.app)

    first, second = (scheduler.apply_async(entry, advance=False) for _ in range(2))
    key.order("return")

    assert (first.id, key.name) == (second.id, second.get(PATIENCE_S))
    assert key.comes_free()


def test_with_end_a_request_of_a_task_for_itself_is_a_duplicate(site):
    key = Key(site)
    key.order("ask")

    assert key.send().get(PATIENCE_S) is True


@on(*EVERYWHERE)
def test_a_request_right_after_the_result_is_sent(site):
    key = Key(site)
    key.order(*["return"] * 10)

    assert [key.name] * 10 == [key.send().get(PATIENCE_S, interval=0.01) for _ in range(10)]


def test_an_outage_fails_no_task_and_the_place_ends_after_it(site):
    key = Key(site, "silent")
    key.send()
    key.runs(1)
    others = [Key(site, "plain") for _ in range(2)]

    with site.link.black_holed():
        key.order("return")
        for one in others:  # both processes are free only when the release has timed out
            one.send()
            one.runs(1)
        assert key.place.holders()

    for one in others:
        one.order("return")
    assert key.comes_free()


@pytest.mark.parametrize("task", ["start", "silent_start"])
def test_a_task_that_starts_in_an_outage_swallows_no_request_during_its_run(site, task):
    key = Key(site, task)
    key.queue()

    with site.link.black_holed():
        key.deliver()
        key.runs(1)
        if task == "start":  # the backend tells
            key.send(headers=UNSERVED)

    assert task == "start" or key.comes_free()
    key.order("return")
