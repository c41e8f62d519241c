"""
Opens the `BaseAdmin` through which a command inspects its store: ZooKeeper, or else Redis or a database.

An *admin* has a command's connection and deadline, reads the store, and prints the results. `ZkAdmin` is the one for
ZooKeeper, and `LeaseAdmin` the one for the other stores. On ZooKeeper, the code for the other stores is not loaded.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from zkcoord.cli.common.access import make_server
from zkcoord.cli.common.admin import BaseAdmin, ZkAdmin, open_zk_admin, reporting_slow_wait
from zkcoord.cli.common.connect import make_coordinator
from zkcoord.cli.common.options import CliSettings
lazy from zkcoord.cli.common.lease_admin import LeaseAdmin


@contextmanager
def open_for_reading(
    settings: CliSettings, *, may_create: bool = False, has_one_lock: bool = False
) -> Iterator[BaseAdmin]:
    """
    Connect to the store, yield its `BaseAdmin`, and close it afterwards.

    If the command is slow to print anything, a message on the terminal says what it waits for.

    Args:
        settings: the shared options.
        may_create: whether a missing SQLite file may be created. Otherwise it is an error.
        has_one_lock: whether the command uses only one lock, which lets it save database connections.
    """
    if settings.driver.has_znodes:
        with open_zk_admin(settings) as admin:
            yield admin
        return
    # `before_output` is a function that cancels the message about a slow wait.
    with (
        reporting_slow_wait(settings) as before_output,
        closing(
            LeaseAdmin(
                settings,
                make_server(settings, has_one_lock=has_one_lock),
                before_output,
                may_create=may_create,
            )
        ) as lease_admin,
    ):
        lease_admin.connect()
        # If the time runs out although the server replies, this makes the error advise a longer ``--timeout``.
        with lease_admin.explaining_timeout():
            yield lease_admin


@contextmanager
def open_for_action(
    settings: CliSettings, *, may_create: bool = False, has_one_lock: bool = False
) -> Iterator[BaseAdmin]:
    """
    Connect to the store, and yield its `BaseAdmin`, for a command that may prompt or print at any time.

    It takes the arguments of `open_for_reading`. Once connected, it cancels the message about a slow wait, and gives
    the command the whole of ``--timeout`` again.
    """
    with open_for_reading(settings, may_create=may_create, has_one_lock=has_one_lock) as admin:
        admin.before_output()
        admin.reset_deadline()
        yield admin


@contextmanager
def open_for_monitoring(settings: CliSettings, session_s: float) -> Iterator[BaseAdmin]:
    """
    Yield a `BaseAdmin` that counts its requests and is not connected yet, for a command that outlasts outages.

    `session_s` is ZooKeeper's session timeout, unless the user gave ``--session-timeout``.
    """
    if settings.driver.has_znodes:
        with make_coordinator(settings, session_timeout=session_s) as coordinator:
            admin = ZkAdmin(settings, coordinator)
            admin.count_requests()
            yield admin
        return
    # A `LeaseAdmin` always counts its requests.
    with closing(LeaseAdmin(settings, make_server(settings))) as lease_admin:
        yield lease_admin
