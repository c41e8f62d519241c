"""A unique task on each store without a worker, and what it costs on Redis."""

from unittest.mock import patch
from uuid import uuid4

import pytest

from tests.celery import shop
from tests.support.servers.databases import Redis
from zkcoord.recipes import Reservation
from zkcoord.recipes._reservation import acquire


@pytest.mark.system
@pytest.mark.parametrize("kind", ["zookeeper", "sqlite", "mariadb", "cluster"])
def test_a_duplicate_is_left_out_on_each_store(hosts_of, use, kind):
    use(hosts_of(kind))
    app, key = shop.make_app(hosts_of("redis")), uuid4().hex
    with app:
        queues = [key, f"{key}-block-1767225600", f"{key}-third"]  # the second ends like a member of a lock
        results = [app.tasks["silent"].apply_async([key], queue=one) for one in queues * 2]
        Reservation(f"/shop/{key}/silent").release(results[0].id)
        results.append(app.tasks["silent"].apply_async([key], queue=key))

    assert [False] * 3 + [True] * 3 + [False] == [one.is_duplicate for one in results]
    assert [2, 1, 1] == [app.notes.llen(one) for one in queues]


@pytest.mark.system
def test_a_new_task_takes_three_requests_to_redis_and_a_duplicate_two(use):
    def requests(key):
        """Those to the store, the broker and the backend. A script or a transaction is one."""
        with server.client().monitor() as monitor:
            results.append(task.delay(key))
            app.notes.echo("done")
            found = []
            while (one := monitor.next_command())["command"] != "ECHO done":
                found += [one["command"].split()[0]] * (one["client_type"] != "lua")
        return [name for name in found if name != "SUBSCRIBE"]  # Celery does not wait for its answer

    no_sweep = patch.object(acquire._random, "randrange", return_value=1)
    with Redis() as server, no_sweep, shop.make_app(use(f"redis://127.0.0.1:{server.port}")) as app:
        task = app.tasks["end"]
        results = [task.delay("first"), task.delay("first"), app.notes.ping()]

        new, duplicate = requests("a"), requests("a")
        results.clear()

    assert 3 == len(new), new
    assert 2 == len(duplicate), duplicate
