"""`zkcoord resize`: set or remove the limit of a semaphore."""

import shlex

import click

from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.look import BaseLook
from zkcoord.cli.common.looking import acting
from zkcoord.cli.common.options import Settings, connection_options, path_argument
from zkcoord.cli.common.stderr import say
from zkcoord.cli.common.views import path_text, permits_text


@click.command()
@path_argument
@click.argument("permits", type=click.IntRange(1, 2**31 - 1), required=False)
@click.option(
    "--remove", is_flag=True, help="Delete the stored limit, so that PATH is no longer a semaphore."
)
@connection_options
@click.pass_obj
def resize(settings: Settings, path: str, permits: int | None, remove: bool) -> int:
    """
    Set or remove the limit of the semaphore at PATH.

    \b
      zkcoord resize /pools/gpu 4
      zkcoord resize /pools/gpu --remove

    A semaphore that does not exist yet is created. The new limit is printed to stdout, and the old one to stderr.

    A larger limit wakes waiters, and a smaller one takes no permits away from holders. Programs that pass
    `permits=None` follow the new limit; those that pass another number get an error from now on.

    Redis and SQL keep the limit until the semaphore has been unused for 400 days, and refuse other kinds of lock at
    PATH until then.

    With --remove, the exit code is 1 if PATH has no limit, or has holders or waiters. Stop programs that pass
    `permits=None` first: they restore a limit that they have seen.
    """
    if remove == (permits is not None):
        raise click.UsageError("give either PERMITS or --remove")
    with acting(settings, may_create=not remove) as look:
        old = look.limit_of(path)
        if permits is None:
            return _remove(look, path, old)
        look.semaphore(path).resize(permits, timeout=settings.timeout)
    click.echo(f"{path_text(path)}: {permits_text(permits)}")
    if old is None:
        undo = f"zkcoord resize --remove {shlex.quote(path_text(path))}"
        say(f"created a new semaphore, since {path_text(path)} had no limit; to undo that: {undo}")
    else:
        say(f"the limit was {old}, and is {'still' if old == permits else 'now'} {permits}")
    return exit_codes.OK


def _remove(look: BaseLook, path: str, old: int | None) -> int:
    shown = path_text(path)
    if old is None:
        say(f"nothing was removed: {shown} has no limit")
        return exit_codes.FAILED
    if not look.remove_limit(path):
        say(f"nothing was removed: {shown} is in use, see `zkcoord holders {shlex.quote(shown)}`")
        return exit_codes.FAILED
    click.echo(f"{shown}: removed the limit of {permits_text(old)}")
    return exit_codes.OK
