"""Turns the lines of a crontab into what ``zkcoord run --slot`` would be told, through that command's own parser."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace

import click

from zkcoord._runtime.configured import HOSTS_VARIABLE
from zkcoord._stores.zookeeper.kazoo.environment import check_spelling
from zkcoord.cli.common.options import CliSettings, duration, show_environment
from zkcoord.cli.cron.crontab import CronJob, CrontabLine
from zkcoord.cli.cron.pitfalls import DIRECTORY_VARIABLE
from zkcoord.cli.run.command import check_slot_arguments, run
from zkcoord.cli.run.loop import SECRET_VARIABLES, LockOptions, inherited_environment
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
class RunArguments:
    """How one line is run. `redacted_variables` has the variables that the command gets without their secrets, or not
    at all."""

    settings: CliSettings
    lock_options: LockOptions
    options: SlotOptions
    argv: list[str]
    catch_up: float | None
    crontab_variables: Mapping[str, str]
    redacted_variables: dict[str, str | None]

    @property
    def variables(self) -> dict[str, str]:
        """The variables that are added to the command's environment."""
        values = {
            name: _native(text) for name, text in self.crontab_variables.items()
        } | self.redacted_variables
        return {
            name: text
            for name, text in values.items()
            if text is not None and name != DIRECTORY_VARIABLE and not name.startswith("ZKCOORD_RUN_")
        }


def comment_parser() -> click.Command:
    """Return a command with the options of `run`, and ``--catch-up``."""
    show_environment(run)
    options: list[click.Parameter] = [one for one in run.params if isinstance(one, click.Option)]
    catch_up = click.Option(["--catch-up"], type=duration)
    return click.Command("run", params=[*options, catch_up], add_help_option=False)


def run_arguments_for(
    parser: click.Command,
    job: CronJob,
    line: CrontabLine,
    given: CliSettings,
    catch_up: float | None = None,
    let_finish: bool = False,
) -> RunArguments:
    """
    Return the order for a line. The last three arguments are from the command line of ``cron``.

    Raises:
        ConfigError: `run` would refuse the options, or the ``ZKCOORD_…`` variables of the crontab.
    """
    command = _native(line.command)
    read = {
        name: _native(line.variables[name]) for name in _variables_read_by(parser) if name in line.variables
    }
    settings = replace(given, given=dict(given.given))
    try:
        with _environment(read):
            values = parser.make_context("run", list(map(_native, job.options)), obj=settings).params
            inherited = inherited_environment()
            directory = os.path.expanduser(_native(line.variables.get(DIRECTORY_VARIABLE, ""))) or None
        if not settings.given.get("hosts"):  # not typed
            check_spelling(line.variables)
            if read.get(HOSTS_VARIABLE) == "":  # click takes it for none
                raise ConfigError(f"{HOSTS_VARIABLE} is empty: name the servers, or delete that line")
        for name, why in _DECIDED.items():
            if values.pop(name):
                raise ConfigError(f"leave out --{name.replace('_', '-')}: {why}")
        own = values.pop("catch_up")
        values["let_finish"] |= let_finish
        plan, options = check_slot_arguments(settings, job.path, [command], values)
    except click.ClickException as error:
        text = error.format_message()
        if text.startswith("Got unexpected extra argument"):  # it repeats them, and they may be a command
            text = "this comment has a word that belongs to no option: put quotes around a value with spaces"
        raise ConfigError(f"{text} (`zkcoord run --help` lists the options)") from None
    replaced = {name: inherited.get(name) for name in read}
    argv = [_native(line.shell), "-c", command]
    catch_up = catch_up if own is None else own
    return RunArguments(
        settings, replace(plan, directory=directory), options, argv, catch_up, line.variables, replaced
    )


def _variables_read_by(parser: click.Command) -> set[str]:
    names = {"HOME", *SECRET_VARIABLES}  # HOME is for a ~ in the name of a file.
    for option in parser.params:
        names.update([option.envvar] if isinstance(option.envvar, str) else option.envvar or ())
    return names


def _native(text: str) -> str:
    """Convert a string from the file so that a command gets its bytes, whatever this process's locale is."""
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
