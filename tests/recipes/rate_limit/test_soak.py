"""With waiters that come and go, what a store keeps levels off. The long run ``rate-soak`` has more starts."""

import os
from contextlib import suppress

import pytest
import redis
import sqlalchemy

from tests.recipes.reservation.conftest import on
from tests.support.waiting import PATIENCE_S, in_thread
from zkcoord import znodes
from zkcoord._core.paths import parent
from zkcoord.recipes import RateLimit, RateLimitError

STARTS = int(os.environ.get("ZKCOORD_RATE_STARTS", "120"))
COUNT, WAITERS = 3, 6


def kept(store, root):
    """Return how many znodes, keys and their fields, or rows the store has for a root."""
    if "://" not in store:
        return 1 + sum(kept(store, f"{root}/{name}") for name in znodes.children(root) or ())
    if store.startswith("redis"):
        with redis.Redis.from_url(store) as client:
            sizes = {b"hash": client.hlen, b"zset": client.zcard}
            return sum(sizes.get(client.type(key), bool)(key) for key in client.scan_iter(f"*{root}*"))
    url = store.replace("postgres://", "postgresql+psycopg://").replace("mysql://", "mysql+pymysql://")
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).connect() as connection:
        tables = [
            one for one in sqlalchemy.inspect(connection).get_table_names() if one.startswith("zkcoord")
        ]
        return sum(connection.scalar(sqlalchemy.text(f"SELECT count(*) FROM {one}")) for one in tables)


@pytest.mark.slow
@pytest.mark.timeout(240 + STARTS // 2)
@on("zookeeper", "redis", "postgres", "sqlite", pytest.param("mariadb", marks=pytest.mark.system))
def test_what_a_store_keeps_levels_off(store, path):
    def call(starts):
        for _ in range(starts):
            with suppress(RateLimitError):
                limit.acquire(timeout=0.01)
                continue
            limit.acquire(timeout=PATIENCE_S)

    limit, sizes = RateLimit(path, COUNT, per=0.05), []
    for _ in range(5):
        for one in [in_thread(call, STARTS // 5 // WAITERS) for _ in range(WAITERS)]:
            one.result(PATIENCE_S + STARTS)
        sizes.append(kept(store, parent(path)))

    assert 0 < max(sizes) <= sizes[0] + 2, sizes
