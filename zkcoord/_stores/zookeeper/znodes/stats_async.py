"""Reads the stats of znodes with few requests, for asyncio."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError, UnimplementedError
from kazoo.protocol.serialization import GetData
from kazoo.protocol.states import ZnodeStat

from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.kazoo.records import full_path
from zkcoord._stores.zookeeper.monitoring.requests import MAX_SMALL_READS, MultiRead
from zkcoord._stores.zookeeper.session.watches import KazooWatcher
from zkcoord._stores.zookeeper.znodes.calls_async import read_all
from zkcoord._stores.zookeeper.znodes.clients import Client
from zkcoord._stores.zookeeper.znodes.values import DEFAULT_TIMEOUT_S, Deadline, Timeout


async def stats_async(paths: Sequence[str], *, client: Client, timeout: Timeout) -> list[ZnodeStat | None]:
    """Return the stats in the order of `paths`, by a fresh read; None for a znode that cannot be read."""

    def ask(some: Sequence[str], kazoo: KazooClient, _: str) -> Any:
        return kazoo_private.send_request(
            kazoo, MultiRead([GetData(full_path(kazoo, path), None) for path in some])
        )

    firsts = range(0, len(paths), MAX_SMALL_READS)
    requests = [(paths[first], partial(ask, paths[first : first + MAX_SMALL_READS])) for first in firsts]
    deadline = Deadline.of(timeout)
    answers = await read_all(requests, client, deadline, (UnimplementedError,))
    if None in answers:  # a server that only resembles ZooKeeper may lack multi-reads
        return await read_all(
            [(path, KazooClient.exists_async) for path in paths], client, deadline, (NoAuthError,)
        )
    return [one[1] if isinstance(one, tuple) else None for answer in answers for one in answer]


async def children_and_stat_async(
    path: str, watch: Callable[[], object], *, client: Client, timeout: Timeout = DEFAULT_TIMEOUT_S
) -> tuple[list[str], ZnodeStat] | None:
    """As `children_async`, with the znode's stat of the same moment."""
    read = partial(KazooClient.get_children_async, watch=KazooWatcher(watch), include_data=True)
    found: list[tuple[list[str], ZnodeStat] | None] = await read_all([(path, read)], client, timeout)
    return found[0]
