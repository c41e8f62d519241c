"""Gives a command that reads locks its look at the store. On ZooKeeper, nothing of the other stores is loaded."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from zkcoord._runtime.deadline import Deadline
from zkcoord.cli.common.look import Look, patience, reading
from zkcoord.cli.common.options import Settings

if TYPE_CHECKING:
    from zkcoord.cli.common.lease_locks import LeaseLook


@contextmanager
def looking(settings: Settings) -> Iterator[Look | LeaseLook]:
    """As `reading`, for a command that works on every store."""
    if settings.driver.has_znodes:
        with reading(settings) as look:
            yield look
        return
    from zkcoord.cli.common.lease_locks import LeaseLook
    from zkcoord.cli.common.lease_servers import visiting

    with visiting(settings) as server, patience(settings) as begin:
        yield LeaseLook(settings, server, Deadline(settings.timeout), begin)
