"""`zkcoord resize`: set the limit of a semaphore."""

from contextlib import closing

import click

from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.look import patience
from zkcoord.cli.common.options import Settings, connection_options, path_argument
from zkcoord.cli.common.stores import access_to
from zkcoord.cli.common.views import path_text
from zkcoord.coordinator import DEFAULT_SESSION_TIMEOUT_S
from zkcoord.leases.server import LEASE_S


@click.command()
@path_argument
@click.argument("permits", type=click.IntRange(1, 2**31 - 1))
@connection_options
@click.pass_obj
def resize(settings: Settings, path: str, permits: int) -> int:
    """
    Set the limit of the semaphore at PATH to PERMITS. A semaphore that does not exist yet is created.

    \b
      zkcoord resize /pools/gpu 4

    A larger limit wakes waiters, and a smaller one takes no permits away from holders. Programs that pass
    `permits=None` follow the new limit; those that pass another number get an error from now on.

    Redis and SQL keep the limit until the semaphore has been unused for 400 days.
    """
    access = access_to(settings, session_s=DEFAULT_SESSION_TIMEOUT_S, lease_s=LEASE_S)
    with closing(access), patience(settings) as begin:
        access.connect(settings.timeout)
        begin()
        access.semaphore(path, permits=None).resize(permits, timeout=settings.timeout)
    click.echo(f"{path_text(path)}: {permits} permit{'s' * (permits != 1)}")
    return exit_codes.OK
