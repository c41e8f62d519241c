"""`zkcoord resize`: set the limit of a semaphore."""

import click

from zkcoord._zk_locks.semaphore import ZkSemaphore
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.connect import make_server
from zkcoord.cli.common.look import acting, patience
from zkcoord.cli.common.options import Settings, connection_options, path_argument
from zkcoord.cli.common.views import path_text
from zkcoord.leases.shared.on_server import ServerSemaphore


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
    if settings.driver.has_znodes:
        with acting(settings) as coordinator:
            ZkSemaphore(path, permits=None, client=coordinator).resize(permits, timeout=settings.timeout)
    else:
        with patience(settings):
            semaphore = ServerSemaphore(path, permits=None, client=make_server(settings))
            semaphore.resize(permits, timeout=settings.timeout)
    click.echo(f"{path_text(path)}: {permits} permit{'s' * (permits != 1)}")
    return exit_codes.OK
