"""The default coordinator, which locks without ``client=`` use, and `configure` for its options."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ParamSpec, TypeGuard

from zkcoord._kazoo import environment
from zkcoord._lock.records import needs_zookeeper
from zkcoord._runtime import process
from zkcoord._runtime.checks import optional_seconds
from zkcoord._runtime.late_imports import importing
from zkcoord._runtime.mutex import Mutex
from zkcoord.coordinator._coordinator import _DEFAULTS, HOSTS_VARIABLE, Coordinator, _with_environment
from zkcoord.errors import ConfigError

if TYPE_CHECKING:
    from zkcoord.leases.server import LeaseServer

#: Options that also apply to a test server. The others, such as credentials, belong to the production servers.
_KEPT_IN_TESTS = frozenset({"session_timeout", "release_timeout", "max_ephemeral_bytes"})

P = ParamSpec("P")


def is_url(hosts: object) -> TypeGuard[str]:
    if not isinstance(hosts, str) or "://" not in hosts:
        return False
    with importing:
        from zkcoord.leases.urls import store_of
    return store_of(hosts) is not None


def url_in(options: dict[str, Any]) -> str | None:
    """Return the URL of Redis or a database that the arguments of `configure` lead to; None for ZooKeeper."""
    hosts = options.get("hosts")
    if hosts is None and options.get("kazoo") is None:
        hosts = os.environ.get(HOSTS_VARIABLE)
    return hosts if is_url(hosts) else None


def _server_with(url: str, options: dict[str, Any]) -> LeaseServer:
    for name in sorted(options.keys() - {"hosts", "session_timeout"}):
        if (options[name] or None) != (_DEFAULTS[name] or None):
            raise needs_zookeeper(f"{name}=")
    with importing:
        from zkcoord.leases.server import server_at
    return server_at(url, optional_seconds("session_timeout", options.get("session_timeout")))


def server_of(client: object) -> LeaseServer | None:
    """Return the Redis server or database that a ``client=`` leads to; None for ZooKeeper. For zkcoord itself."""
    if client is None:
        return _current.server()
    if is_url(client):
        return _server_with(client, _current.options if client == url_in(_current.options) else {})
    return None


class _Default:
    """
    The default coordinator.

    Args:
        options: the arguments of `Coordinator`, from `configure`.
        test_hosts: servers to use instead of those in `options`, during a test.
    """

    def __init__(self, options: dict[str, Any], test_hosts: str | None = None) -> None:
        self.options = options
        self.test_hosts = test_hosts
        self.coordinator: Coordinator | None = None
        self.has_used_url = False

    def server(self) -> LeaseServer | None:
        """Return what stands in the coordinator's place if the hosts are a URL."""
        is_open = self.coordinator is not None and not self.coordinator.is_closed
        url = None if is_open or self.test_hosts is not None else url_in(self.options)
        if url is None or threading.current_thread() in _left:  # `get` refuses that thread
            return None
        if not self.has_used_url and self.options.get("hosts") is None:
            environment.warn_ignored(_DEFAULTS | self.options, _DEFAULTS)
        server, self.has_used_url = _server_with(url, self.options), True
        return server

    def get(self) -> Coordinator:
        """
        Return the coordinator, which is made now if necessary.

        Raises:
            ConfigError: the process is exiting, and this is a daemon thread, whose locks would never be released; or a
                test has left this thread running.
        """
        if _left and self.test_hosts is None and threading.current_thread() in _left:
            raise ConfigError(
                "the test that started this thread is over, and the program's own servers are not for it: end it with"
                " the test"
            )
        if self.coordinator is not None and not self.coordinator.is_closed:
            return self.coordinator
        if sys.is_finalizing():
            raise ConfigError(process.SHUTTING_DOWN)
        if process.is_exiting() and threading.current_thread().daemon:
            raise ConfigError(
                "this process is exiting and has released its locks: daemon threads cannot acquire new ones"
            )
        with lock:
            if self.coordinator is None or self.coordinator.is_closed:
                options = self.options
                if self.test_hosts is not None:
                    options = {name: options[name] for name in _KEPT_IN_TESTS & options.keys()}
                    options["hosts"] = self.test_hosts
                self.coordinator = Coordinator(**options)
            return self.coordinator


lock = Mutex()
_current = _Default({})

#: Threads that a test has left running.
_left: set[threading.Thread] = set()


def _as_for(_: Callable[P, Coordinator]) -> Callable[[Callable[..., None]], Callable[P, None]]:
    """Tell type checkers that a function has the parameters of `Coordinator`."""
    return lambda function: function


@_as_for(Coordinator)
def configure(hosts: str | None = None, **options: Any) -> None:
    """
    Set the options of the default coordinator, which locks without ``client=`` use. Call this before the first of them.

        configure(hosts="zk1:2181,zk2:2181,zk3:2181")

    This does not connect. Forked children inherit the options. Those that `multiprocessing` starts by "spawn" or
    "forkserver" do not, which are the default on macOS, and on Linux from Python 3.14 on: call this at module level for
    them, not below ``if __name__ == "__main__":``, or set ``ZKCOORD_HOSTS``.

    Args:
        hosts, options: the arguments of `Coordinator`. For jobs, elections and `locked`, `hosts` can also be the URL
            of Redis or a database. The only option then is `session_timeout`, which sets the lease.

    Raises:
        ConfigError: an option is unknown or wrong, or the default coordinator is already in use with others.
    """
    wanted = {"hosts": hosts, **options}
    with lock:
        is_in_use = _current.coordinator is not None or _current.has_used_url
        if is_in_use and wanted != _current.options:  # a notebook may run it again
            raise ConfigError("call configure() before the first use of a lock without client=")
        unknown = options.keys() - _DEFAULTS.keys()
        if unknown:
            raise ConfigError(f"configure() does not know {', '.join(sorted(unknown))}")
        if url := url_in(wanted):
            _server_with(url, wanted)
        else:
            Coordinator(hosts, **options).close()  # checks the values without connecting
        _current.options = wanted


@_as_for(Coordinator)
def configure_from_env(hosts: str | None = None, **options: Any) -> None:
    """
    Like `configure`, but obey the same variables as the commands: for hosts, credentials, ACL and TLS.

    Without this call, the library takes only its hosts from them, and logs a warning if others are set.

    Args:
        hosts, options: arguments of `Coordinator`. Each wins over its variable.

    Raises:
        ConfigError: a variable or an option is wrong, or the default coordinator is already in use with others.
    """
    configure(**_with_environment(hosts, options))


@contextmanager
def redirected(hosts: str) -> Iterator[None]:
    """
    Use another default coordinator, connected to `hosts`, until the block ends. For tests.

    Inside the block, `configure` can be called again, but ``hosts=`` has no effect. At the end, the block's coordinator
    is closed, and the previous one and its options are restored.
    """
    global _current
    before, _current = _current, _Default(_current.options, hosts)
    used, threads = _current, {*threading.enumerate()}
    try:
        yield
    finally:
        _left.update(
            one for one in threading.enumerate() if one not in threads and not one.name.startswith("zkcoord")
        )
        _current = before
        if used.coordinator is not None:
            used.coordinator.close()


def coordinator() -> Coordinator:
    """Return the default coordinator, which is made now if necessary."""
    return _current.get()


def reset() -> None:
    """Close the default coordinator, and forget the options of `configure`. For zkcoord's own tests."""
    global _current
    before, _current = _current, _Default({})
    if before.coordinator is not None:
        before.coordinator.close()


def _forget() -> None:
    """In a forked child: drop the parent's coordinators, and the lock, which a thread may have held at the fork."""
    global lock, _current
    lock = Mutex()
    _current = _Default(_current.options, _current.test_hosts)


process.in_child(_forget)
