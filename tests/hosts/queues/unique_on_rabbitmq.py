"""`UniqueTask` on Debian's RabbitMQ, with real workers: ``python -m tests.tools.full task-queues -k rabbitmq``."""

import gc
import threading
from contextlib import contextmanager
from uuid import uuid4

import pytest
from amqp.exceptions import MessageNacked
from kombu.exceptions import OperationalError

from tests.celery import shop
from tests.hosts.queues import rabbitmq_shop
from tests.stores.every_store.conftest import use  # noqa: F401
from tests.support.faults.link import Link
from tests.support.servers.databases import Redis
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord import ConfigError
from zkcoord.recipes import Reservation

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]


class Site:
    """The servers, and the application with one type of queue. Redis is also the store."""

    def __init__(self, broker_port, redis_port, queue_type):
        self.broker_port = broker_port
        self.redis_url = f"redis://127.0.0.1:{redis_port}"
        self.queue_type = queue_type
        self.app = self.make_app(broker_port)

    def make_app(self, port, **options):
        broker_url = f"amqp://guest:guest@127.0.0.1:{port}//"
        return rabbitmq_shop.make_app(broker_url, self.redis_url, self.queue_type, **options)

    def queue(self, purpose):
        return f"{self.queue_type}-{purpose}"

    @contextmanager
    def worker(self, purpose, *arguments, **variables):
        """Run a worker for one queue. The end of the block kills it."""
        arguments = "--queues", self.queue(purpose), "--hostname", uuid4().hex, *arguments
        variables |= {"REDIS_URL": self.redis_url, "QUEUE_TYPE": self.queue_type}
        with shop.worker(self.app, self.redis_url, *arguments, module=rabbitmq_shop.__name__, **variables):
            yield

    def declare_queues(self):
        """A worker binds all queues to its exchanges for countdowns, and fails to if one of them is missing."""
        with self.app.connection_for_write() as connection:
            for queue in self.app.conf.task_queues:
                queue(connection.default_channel).declare()

    def drain(self, purpose):
        """Empty a queue, and return the ids of its tasks."""
        task_ids = []
        with self.app.connection_for_read() as connection:
            queue = self.app.amqp.queues[self.queue(purpose)](connection.default_channel)
            while message := queue.get(no_ack=True):
                task_ids.append(message.headers["id"])
        return task_ids


class Key:
    """A new key of one task."""

    def __init__(self, app, task_name="end"):
        self._notes = app.notes
        self._task = app.tasks[task_name]
        self._name = uuid4().hex
        self._place = Reservation(f"/shop/{self._name}/{task_name}")

    def request(self, **options):
        return self._task.apply_async([self._name], **options)

    def holders(self):
        return [place.holder for place in self._place.holders()]

    def order(self, order):
        self._notes.rpush(f"orders:{self._name}", order)

    def wait_for_runs(self, count):
        """Return the task's id for each run so far."""
        assert wait_until(lambda: self._notes.llen(f"runs:{self._name}") >= count)
        return [task_id.decode() for task_id in self._notes.lrange(f"runs:{self._name}", 0, -1)]

    def finish(self, result):
        """Let a run return, and check that it frees its place."""
        self.order("return")
        assert self._name == result.get(PATIENCE_S)
        assert wait_until(lambda: not self.holders(), 15)  # sooner than the place would expire


@pytest.fixture(scope="module")
def broker():
    with RabbitMQ() as node:
        yield node


@pytest.fixture(scope="module", params=["classic", "quorum"])
def running_site(request, broker):
    with Redis() as redis_server:
        site = Site(broker.port, redis_server.port, request.param)
        site.declare_queues()
        with site.app, site.worker("main"):
            yield site
            gc.collect()  # a result unsubscribes when it is freed


@pytest.fixture
def site(running_site, use):  # noqa: F811
    use(running_site.redis_url)
    return running_site


def test_without_the_setting_a_call_is_refused_and_a_worker_says_so(site, tmp_path):
    log = tmp_path / "worker.log"
    with site.make_app(site.broker_port, has_confirm_setting=False) as app:
        key = Key(app)
        with pytest.raises(ConfigError, match="confirm_publish"):
            key.request(queue=site.queue("parked"))

    assert [] == key.holders()
    assert [] == site.drain("parked")
    with site.worker("killed", "--logfile", str(log), NO_CONFIRM_SETTING="1"):
        assert wait_until(lambda: "{'confirm_publish': True}" in log.read_text())


def test_a_queued_task_serves_its_duplicates(site):
    key = Key(site.app)

    results = [key.request(queue=site.queue("parked")) for _ in range(3)]

    assert [False, True, True] == [result.is_duplicate for result in results]
    assert [results[0].id] == site.drain("parked")


@pytest.mark.parametrize("options", [{}, {"countdown": 2}], ids=["now", "countdown"])
def test_a_task_runs_once_for_all_its_requests(site, options):
    key = Key(site.app)
    first = key.request(**options)

    assert first.id == key.request(queue=site.queue("main"), **options).id
    key.wait_for_runs(1)
    assert first.id == key.request(**options).id
    key.finish(first)
    assert [first.id] == key.wait_for_runs(1)


@pytest.mark.parametrize("order", ["retry", "retry later"])
def test_a_retry_keeps_the_place(site, order):
    key = Key(site.app)
    first = key.request()

    key.order(order)
    assert wait_until(lambda: first.state == "RETRY")

    assert first.id == key.request().id
    assert [first.id] * 2 == key.wait_for_runs(2)
    assert first.id == key.request().id
    key.finish(first)


def test_a_request_after_the_revoke_of_a_queued_task_is_sent(site):
    key = Key(site.app)
    revoked = key.request(countdown=5)
    revoked.revoke()

    second = key.request(countdown=5)

    assert [second.id] == key.wait_for_runs(1)
    assert wait_until(lambda: revoked.state == "REVOKED")
    assert [second.id] == key.holders()
    key.finish(second)


def test_a_revoked_run_keeps_its_place_until_it_is_terminated(site):
    key = Key(site.app)
    first = key.request()
    key.wait_for_runs(1)

    first.revoke()
    assert first.id == key.request().id
    first.revoke(terminate=True, signal="KILL")

    assert wait_until(lambda: not key.holders(), 15)


def test_a_full_queue_blocks_no_key(site):
    def request_unless_refused(key):
        try:
            return key.request(queue=small)
        except OperationalError as error:
            if not isinstance(error.__cause__, MessageNacked):
                raise
            return None

    small = site.queue("small")
    keys = (Key(site.app) for _ in range(100))  # a quorum queue may take a few messages beyond its limit
    refused = next(key for key in keys if request_unless_refused(key) is None)

    assert [] == refused.holders()
    assert site.drain("small")

    second = wait_until(
        lambda: request_unless_refused(refused)
    )  # a quorum queue reports its room a moment later
    assert second.id == refused.request(queue=small).id
    assert [second.id] == site.drain("small")


def test_a_message_that_a_link_loses_is_sent_again(site):
    parked = site.queue("parked")
    with Link(site.broker_port) as link, site.make_app(link.port) as app:
        Key(app).request(queue=parked)  # it opens the connection, and declares the queue
        site.drain("parked")
        key = Key(app)
        link.black_hole()
        repair = threading.Timer(2, link.restore)
        repair.start()

        first = key.request(queue=parked)
        repair.join()

        assert first.id == key.request(queue=parked).id
    assert [first.id] == site.drain("parked")


def test_a_killed_worker_blocks_no_key(site):
    killed = site.queue("killed")
    acknowledged = Key(site.app)
    unacknowledged = Key(site.app, "late")
    with site.worker("killed"):
        lost = acknowledged.request(queue=killed)
        redelivered = unacknowledged.request(queue=killed)
        acknowledged.wait_for_runs(1)
        unacknowledged.wait_for_runs(1)

    with site.worker("killed"):
        assert [redelivered.id] * 2 == unacknowledged.wait_for_runs(2)
        assert redelivered.id == unacknowledged.request(queue=killed).id
        unacknowledged.finish(redelivered)

        assert wait_until(lambda: not acknowledged.holders(), 30 + PATIENCE_S)
        second = acknowledged.request(queue=killed)
        assert [lost.id, second.id] == acknowledged.wait_for_runs(2)
        acknowledged.finish(second)
