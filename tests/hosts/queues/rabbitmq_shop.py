"""The application of `tests.celery.shop` on RabbitMQ, and its worker. Redis has the results, runs and orders."""

import os
import sys

from kombu import Exchange, Queue

from tests.celery import shop


def make_app(broker_url, redis_url, queue_type, *, has_confirm_setting=True):
    """
    Make the application, whose queues have the names ``TYPE-PURPOSE``.

    ``main`` is the default queue. No worker reads ``parked``, or ``small``, which refuses messages when it has one.
    ``killed`` is for a test's own workers.
    """
    app = shop.make_app(redis_url)
    app.conf.broker_url = broker_url
    app.conf.task_routes = None  # with the shop's router function, no queue would be known as the usual one
    if has_confirm_setting:
        app.conf.broker_transport_options = {"confirm_publish": True}
    exchange = Exchange(queue_type, "topic")  # on quorum queues, a countdown needs a topic exchange
    queues = []
    for purpose in "main", "parked", "small", "killed":
        name = f"{queue_type}-{purpose}"
        arguments = {"x-queue-type": queue_type}
        if purpose == "small":
            arguments |= {"x-max-length": 1, "x-overflow": "reject-publish"}
        queues.append(Queue(name, exchange, routing_key=name, queue_arguments=arguments))
    app.conf.task_queues = queues
    app.conf.task_default_queue = f"{queue_type}-main"
    return app


if __name__ == "__main__":
    worker_app = make_app(
        sys.argv[1],
        os.environ["REDIS_URL"],
        os.environ["QUEUE_TYPE"],
        has_confirm_setting="NO_CONFIRM_SETTING" not in os.environ,
    )
    shop.serve(worker_app)
