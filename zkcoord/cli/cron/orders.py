"""Turns the lines of a crontab into what ``zkcoord run --slot`` would be told, through that command's own parser."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import click

from zkcoord.cli.common.options import Settings, duration, show_environment
from zkcoord.cli.cron.crontab import CronJob, Line
from zkcoord.cli.run.command import run, slot_order
from zkcoord.cli.run.loop import Plan, inherited_environment
from zkcoord.cli.run.slots import SlotOptions
from zkcoord.errors import ConfigError

#: Options of `run` that a line has already decided, or that would run it on every host.
_DECIDED = {
    "slot": "the line gives the schedule",
    "slot_name": "the line gives the schedule",
    "again": "each host would run the job",
    "shell": "the line is given to a shell anyway",
    "note_output": "it does not work with a slot",
}


@dataclass(frozen=True, slots=True)
class Order:
    """How one line is run. `variables` are added to the command's environment."""

    settings: Settings
    plan: Plan
    options: SlotOptions
    argv: list[str]
    variables: dict[str, str]
    catch_up: float | None


def comment_parser() -> click.Command:
    """Return a command with the options of `run`, and ``--catch-up``."""
    show_environment(run)
    options: list[click.Parameter] = [one for one in run.params if isinstance(one, click.Option)]
    catch_up = click.Option(["--catch-up"], type=duration)
    return click.Command("run", params=[*options, catch_up], add_help_option=False)


def order_of(
    parser: click.Command, job: CronJob, line: Line, given: Settings, catch_up: float | None
) -> Order:
    """
    Return the order for a line. `given` and `catch_up` are from the command line of ``cron``.

    Raises:
        ConfigError: `run` would refuse the options, or the ``ZKCOORD_…`` variables of the crontab.
    """
    command, written = _native(line.command), {name: _native(text) for name, text in line.variables.items()}
    settings = replace(given, given=dict(given.given))
    try:
        with _environment(written):
            values = parser.make_context("run", list(map(_native, job.options)), obj=settings).params
            inherited = inherited_environment()
        for name, why in _DECIDED.items():
            if values.pop(name):
                raise ConfigError(f"leave out --{name.replace('_', '-')}: {why}")
        own = values.pop("catch_up")
        plan, options = slot_order(settings, job.path, [command], values)
    except click.ClickException as error:
        raise ConfigError(f"{error.format_message()} (`zkcoord run --help` lists the options)") from None
    variables = {
        name: inherited[name]
        for name in line.variables
        if name in inherited and not name.startswith("ZKCOORD_RUN_")
    }
    argv = [_native(line.shell), "-c", command]
    return Order(settings, plan, options, argv, variables, catch_up if own is None else own)


def _native(text: str) -> str:
    """Return a text of the file so that a command gets its bytes, whatever this process's locale is."""
    return os.fsdecode(text.encode())


@contextmanager
def _environment(variables: dict[str, str]) -> Iterator[None]:
    """Set variables for a moment, before there are threads."""
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
