"""
Checks the ``client=`` argument of the functions in `zkcoord.znodes`, and whether that client is still running.

A `Coordinator` is zkcoord's client for ZooKeeper. The argument is one of them, a kazoo client of the program, which a
coordinator then *borrows*, or None for the process's default coordinator.
"""

import threading

lazy from kazoo.client import KazooClient

from zkcoord._runtime import process
from zkcoord._stores.zookeeper.coordinator.coordinator import Coordinator
from zkcoord._stores.zookeeper.kazoo import private as kazoo_private
from zkcoord._stores.zookeeper.kazoo.client import KazooClientLike
from zkcoord.errors import ConfigError

#: The ``client=`` of every recipe and lock on ZooKeeper.
Client = Coordinator | KazooClientLike | None


def check_client(client: Client) -> Client:
    """Return `client`. Raises `ConfigError` if it cannot be used as one."""
    if client is not None:
        # `of` returns the coordinator for a client, and creates it if necessary. It raises if the client cannot be
        # used.
        Coordinator.of(client)
    return client


def has_ended(client: Client) -> bool:
    """Return whether `client` is closed or permanently stopped, or the process exits."""
    if process.is_exiting() and threading.current_thread().daemon:
        return True  # coordinators are being closed, and a background thread must not open new ones
    try:
        return is_closed_or_stopped(Coordinator.of(client))
    except ConfigError:
        return True


def is_closed_or_stopped(coordinator: Coordinator) -> bool:
    """Return whether the coordinator is closed, or the program has stopped the kazoo client that it borrows."""
    return coordinator.is_closed or (coordinator.is_borrowed and is_stopped(coordinator.client))


def is_stopped(client: KazooClient) -> bool:
    """Return whether `client` is not started, or its `stop` has begun. kazoo's state changes only when that ends."""
    return kazoo_private.is_stopped(client)
