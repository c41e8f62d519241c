"""
What `zkcoord.configure` was told. The locks of every store read it, so it lies below all of them.

`_stores.default` checks and sets it, and `zookeeper.coordinator.default` makes the default coordinator from it.
"""

import os
import threading
from dataclasses import dataclass
from typing import Any

from zkcoord._runtime import process
from zkcoord._runtime.mutex import Mutex
from zkcoord.errors import ConfigError

#: Names the servers if ``hosts=`` is not given.
HOSTS_VARIABLE = "ZKCOORD_HOSTS"


@dataclass
class Configuration:
    """
    The default store of this process, or of a test.

    Attributes:
        options: the arguments of `configure`.
        test_hosts: what to use instead of the hosts in `options`, during a test.
        coordinator: the default coordinator, once it is made.
        is_used: whether the default has been used on another store than ZooKeeper.
    """

    options: dict[str, Any]
    test_hosts: object = None
    coordinator: Any = None
    is_used: bool = False

    @property
    def client(self) -> object:
        """What ``client=None`` stands for: hosts, a URL or a client. None is ZooKeeper with its own defaults."""
        if self.coordinator is not None and not self.coordinator.is_closed:
            return None
        return hosts_in(self.options) if self.test_hosts is None else self.test_hosts

    def check_thread(self) -> None:
        """Raise `ConfigError` in a thread that a test has left running."""
        if left_by_tests and self.test_hosts is None and threading.current_thread() in left_by_tests:
            raise ConfigError(
                "the test that started this thread is over, and the program's own servers are not for it: end it with"
                " the test"
            )


def hosts_in(options: dict[str, Any]) -> object:
    """Return the hosts, URL or client that the arguments of `configure` lead to."""
    hosts = options.get("hosts")
    return os.environ.get(HOSTS_VARIABLE) if hosts is None and options.get("kazoo") is None else hosts


current = Configuration({})
lock = Mutex()
left_by_tests: set[threading.Thread] = set()

#: During a test, the `LeaseServer` that takes the place of every Redis server and database.
stand_in: Any = None


def _in_child() -> None:
    """Drop the parent's coordinator, and the lock, which a thread may have held at the fork."""
    global lock, current
    lock = Mutex()
    current = Configuration(current.options, current.test_hosts)


process.in_child(_in_child)
