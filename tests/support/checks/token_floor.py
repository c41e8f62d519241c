"""The check that tokens keep rising when released rows are deleted."""

import uuid
from contextlib import closing
from functools import partial

from tests.support.servers.stores import Apart
from tests.support.waiting import PATIENCE_S
from zkcoord import Prefixed, SqlLock
from zkcoord._stores.leases.backend import RELEASED_TOKEN_TTL_S

HOUR_US = 3_600_000_000


def run(connect, statement):
    with closing(connect()) as connection:
        cursor = connection.cursor()
        cursor.execute(statement)
        rows = [tuple(row) for row in cursor.fetchall()] if cursor.description else []
        connection.commit()
        return rows


def check_released_rows(connect):
    prefix = f"p{uuid.uuid4().hex[:8]}"
    table, lock = f"{prefix}_zkcoord_locks", partial(SqlLock, timeout=PATIENCE_S, lease=600)
    one, another = (Prefixed(Apart(connect), prefix) for _ in range(2))
    with lock("/held", client=one):
        for name in ("/old", "/young"):
            lock(name, client=one).acquire().release()
        run(
            connect,
            f"UPDATE {table} SET token = token - {2 * RELEASED_TOKEN_TTL_S}000000 WHERE name <> '/young'",
        )
        ((old,),) = run(connect, f"SELECT token FROM {table} WHERE name = '/old'")
        lock("/new", client=another).acquire().release()  # the first new row of a process
        rows = run(connect, f"SELECT name, token FROM {table}")
    tokens = {name.decode() if isinstance(name, bytes) else name: token for name, token in rows}
    assert {"#floor", "/held", "/young", "/new"} == set(tokens)
    assert tokens["#floor"] >= old

    # As if the clock had been set back since.
    run(connect, f"UPDATE {table} SET token = token + {HOUR_US} WHERE name = '#floor'")
    with lock("/old", client=one) as grant:
        assert grant.token > tokens["#floor"] + HOUR_US
    assert () == lock("/old", client=one).queue()
    assert [(0,)] == run(connect, f"SELECT count(*) FROM {table} WHERE token < 0")  # no waiter is left
