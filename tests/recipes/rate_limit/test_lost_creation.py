"""The write that creates the rate record is never repeated, also by the drivers and pools of real servers."""

from urllib.parse import urlsplit

import pytest

from tests.recipes.rate_limit.conftest import used
from tests.recipes.reservation.conftest import on
from tests.support.faults.link import Link
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord._stores.redis.records import RedisRecords
from zkcoord._stores.sql.records import SqlRecords
from zkcoord.recipes import RateLimit


@pytest.mark.system
@on("redis", "postgres", "mariadb")
def test_a_connection_that_fails_after_the_creation_forgets_no_start(store, make, path, monkeypatch):
    backend = RedisRecords if store.startswith("redis") else SqlRecords
    plain_write = backend.write
    others = []

    def write_and_lose_the_connection(self, connection, name, **options):
        is_written = plain_write(self, connection, name, **options)
        if not others:
            others.append(in_thread(lambda: RateLimit(path, 100, per=600).acquire(weight=7)))
            others[0].result(PATIENCE_S)
            link.restore()  # closes its connections, so the next request raises the driver's own error
            self.read(connection, name, [path])
        return is_written

    monkeypatch.setattr(backend, "write", write_and_lose_the_connection)
    port = urlsplit(store).port
    with Link(port) as link:
        make(100, per=600, client=store.replace(f":{port}", f":{link.port}")).acquire(timeout=PATIENCE_S)

    assert {"main": 7 + 1} == used(path)
