"""The manual's rate-limited task on Debian's RabbitMQ: ``python -m tests.tools.full task-queues -k rabbitmq``."""

import pytest

from tests.celery import paced_orders
from tests.support.servers.databases import Redis
from tests.support.servers.rabbitmq import RabbitMQ

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

#: RabbitMQ's default, from its file ``rabbit.app``.
CONSUMER_TIMEOUT_MS = 1_800_000


class FastRabbitMQ(RabbitMQ):
    def prepare(self):
        super().prepare()
        # A channel checks the timeout only at its ticks, which are a minute apart.
        self.environment["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"] = (
            f"-rabbit consumer_timeout {CONSUMER_TIMEOUT_MS // paced_orders.SPEED} channel_tick_interval 100"
        )


def test_no_retry_outlasts_the_consumer_timeout():
    with FastRabbitMQ() as broker, Redis() as redis_server:
        paced_orders.check_that_each_order_is_sent_once(
            f"amqp://guest:guest@127.0.0.1:{broker.port}//", f"redis://127.0.0.1:{redis_server.port}"
        )
