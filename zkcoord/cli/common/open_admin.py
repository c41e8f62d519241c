"""Gives a command that reads locks its look at the store. On ZooKeeper, nothing of the other stores is loaded."""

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
    """As `open_zk_admin`, for a command that works on every store. A missing SQLite file is an error unless
    `may_create`."""
    if settings.driver.has_znodes:
        with open_zk_admin(settings) as look:
            yield look
        return
    with (
        reporting_slow_wait(settings) as begin,
        closing(
            LeaseAdmin(
                settings, make_server(settings, has_one_lock=has_one_lock), begin, may_create=may_create
            )
        ) as leases,
    ):
        leases.connect()
        with leases.explaining_timeout():
            yield leases


@contextmanager
def open_for_action(
    settings: CliSettings, *, may_create: bool = False, has_one_lock: bool = False
) -> Iterator[BaseAdmin]:
    """As `open_for_reading`, for a command that may ask or print at any time. Connecting does not shorten its
    deadline."""
    with open_for_reading(settings, may_create=may_create, has_one_lock=has_one_lock) as look:
        look.before_output()
        look.reset_deadline()
        yield look


@contextmanager
def open_for_monitoring(settings: CliSettings, session_s: float) -> Iterator[BaseAdmin]:
    """Yield a `BaseAdmin` that counts its requests and is not connected yet, for a command that outlasts outages."""
    if settings.driver.has_znodes:
        with make_coordinator(settings, session_timeout=session_s) as coordinator:
            look = ZkAdmin(settings, coordinator)
            look.count_requests()
            yield look
        return
    with closing(LeaseAdmin(settings, make_server(settings))) as leases:
        yield leases
