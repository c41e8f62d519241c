"""
Checks once whether the installed kazoo has the private names that zkcoord uses, before a real client is touched.

``tests/stores/zookeeper/kazoo/test_compatibility.py`` fails if the code uses a name that is not listed here.
"""

from functools import cache
from operator import attrgetter

from kazoo.client import KazooClient
from kazoo.protocol import connection
from kazoo.version import __version__

from zkcoord._runtime import signals
from zkcoord.errors import ConfigError

#: The release of kazoo that zkcoord is tested with. Any other release must also pass the module `self_test`, which runs
#: a short session over a socket pair, to check that the private names still behave as expected.
TESTED_VERSION = "2.11.0"

#: The private names that every session needs, as attribute paths from a `KazooClient`.
REQUIRED_NAMES = """
    _call _child_watchers _connection _data_watchers _live _pending _queue _session_id _session_timeout _stopped
    _connection._connect _connection._connection_routine _connection._expand_client_hosts _connection._read_header
    _connection._read_sock _connection._send_request _connection._socket _connection._write_sock handler._workers
    _connection.sasl_options
""".split()

#: The further names that `session.owned` needs to run zkcoord's own loop on kazoo's connection thread. Without them,
#: kazoo's loop serves the connection.
FOR_OWN_LOOP = """
    _session_callback _state _connection._connect_attempt _connection._read_response _connection._read_watch_event
    _connection.connection_closed _connection.zk_loop
""".split()


@cache
def _missing_names() -> frozenset[str]:
    """Return the required and optional private names that the installed kazoo lacks."""
    client = KazooClient()  # never started
    # These two constants of kazoo's module are required, too.
    missing = {name for name in ("AUTH_XID", "WATCH_XID") if not hasattr(connection, name)}
    for name in (*REQUIRED_NAMES, *FOR_OWN_LOOP):
        try:
            attrgetter(name)(client)
        except AttributeError:
            missing.add(name)
    return frozenset(missing)


@cache
def check() -> None:
    """Raise `ConfigError` if locks cannot work with this kazoo."""
    if missing := _missing_names().difference(FOR_OWN_LOOP):
        raise _incompatible_error(f"it has no {', '.join(sorted(missing))}")
    if __version__ != TESTED_VERSION:
        from zkcoord._stores.zookeeper.kazoo.self_test import run_self_test

        try:
            run_self_test()
        except OSError:  # too many open files, which is not kazoo's fault
            raise
        except Exception as error:
            # An exception that a signal handler of the program has raised is not kazoo's fault either.
            signals.reraise_if_from_handler(error)
            raise _incompatible_error(f"its connection works in another way: {error!r}") from error


def _incompatible_error(reason: str) -> ConfigError:
    """Return the error that says why zkcoord cannot use the installed kazoo, and what to install."""
    return ConfigError(
        f"zkcoord cannot use kazoo {__version__} ({reason}): pip install kazoo=={TESTED_VERSION}, or upgrade zkcoord"
    )


def allows_own_loop() -> bool:
    """
    Return whether zkcoord may replace the loop of kazoo's connection thread.

    That is only allowed with the tested release, because `self_test` does not cover it.
    """
    return __version__ == TESTED_VERSION and not _missing_names()
