"""Reads the stats of znodes (their versions, times and other metadata) with few requests, for asyncio."""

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
    """
    Return the current stats in the order of `paths`; None for a znode that does not exist or cannot be read.

    Use this only for small znodes: a multi-read, which reads many znodes with one request, also fetches their data.
    """

    def ask(batch: Sequence[str], kazoo: KazooClient, _: str) -> Any:
        """Send one multi-read for a batch of paths. `read_all` passes the last two arguments."""
        # `full_path` adds the client's chroot, and None means that no watch is set.
        return kazoo_private.send_request(
            kazoo, MultiRead([GetData(full_path(kazoo, path), None) for path in batch])
        )

    batch_starts = range(0, len(paths), MAX_SMALL_READS)
    requests = [
        (paths[start], partial(ask, paths[start : start + MAX_SMALL_READS])) for start in batch_starts
    ]
    deadline = Deadline.of(timeout)
    # `read_all` sends the requests together, retries until the deadline, and returns the replies in order. A reply
    # is None for the errors in its last argument, which by default are those for a missing znode.
    replies = await read_all(requests, client, deadline, (UnimplementedError,))
    if None in replies:  # a server that only resembles ZooKeeper may lack multi-reads
        return await read_all(
            [(path, KazooClient.exists_async) for path in paths], client, deadline, (NoAuthError,)
        )
    # A multi-read's reply has one result for each path: a pair of data and stat, or else an error.
    return [result[1] if isinstance(result, tuple) else None for reply in replies for result in reply]


async def children_and_stat_async(
    path: str, watch: Callable[[], object], *, client: Client, timeout: Timeout = DEFAULT_TIMEOUT_S
) -> tuple[list[str], ZnodeStat] | None:
    """
    Return the names of a znode's children, and its stat of the same moment; None if the znode does not exist.

    If it exists, `watch` is called once, in another thread, when the names may have changed.
    """
    # With `include_data`, kazoo returns the stat together with the names.
    read = partial(KazooClient.get_children_async, watch=KazooWatcher(watch), include_data=True)
    replies: list[tuple[list[str], ZnodeStat] | None] = await read_all([(path, read)], client, timeout)
    return replies[0]
