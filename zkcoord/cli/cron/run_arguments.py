"""
Turns a line of a crontab into the arguments with which ``zkcoord run --slot`` would run it.

``zkcoord cron`` runs one crontab on many hosts. A *job* is the lines that have the same path in the comment
``# job: PATH [OPTIONS]`` above them. A *slot* is one planned time of a job, which only one host runs, under the job's
lock in the *store*: ZooKeeper, Redis or SQL.

The options come from that comment, and from the crontab's ``ZKCOORD_…`` variables. They go through the parser of
``zkcoord run`` itself, so they mean the same as there. `DIRECTORY_VARIABLE` is the variable that says in which
directory the commands start.
"""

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

#: The options of `run` that a job's comment may not have, each with the reason.
_REFUSED_OPTIONS = {
    "slot": "the line gives the schedule",
    "slot_name": "the line gives the schedule",
    "again": "each host would run the job",
    "shell": "the line is given to a shell anyway",
    "note_output": "it does not work with a slot",
}


@dataclass(frozen=True, slots=True)
class RunArguments:
    """
    How one line of a crontab is run.

    Attributes:
        settings: how to connect to the store.
        lock_options: the job's lock, and how the command is run under it.
        options: what happens to a slot, such as its retries.
        argv: the shell, ``-c`` and the line's command.
        catch_up: for how many seconds after its planned time a missed run is still made; None = until the next one is
            due.
        crontab_variables: the variables that are set above the line.
        redacted_variables: those of them that zkcoord reads itself, with the values that the command gets. These have
            no secrets; None = the command does not get the variable.
    """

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
        # Variables that begin with ``ZKCOORD_RUN_`` are this job's options, and not meant for a `run` in its command.
        return {
            name: text
            for name, text in values.items()
            if text is not None and name != DIRECTORY_VARIABLE and not name.startswith("ZKCOORD_RUN_")
        }


def comment_parser() -> click.Command:
    """Return a click command that parses a ``# job:`` comment. It has the options of `run`, and ``--catch-up``."""
    # Gives the options of `run` their environment variables, such as ``ZKCOORD_RUN_WAIT``.
    show_environment(run)
    options: list[click.Parameter] = [
        parameter for parameter in run.params if isinstance(parameter, click.Option)
    ]
    catch_up = click.Option(["--catch-up"], type=duration)
    return click.Command("run", params=[*options, catch_up], add_help_option=False)


def run_arguments_for(
    parser: click.Command,
    job: CronJob,
    line: CrontabLine,
    cron_settings: CliSettings,
    catch_up: float | None = None,
    let_finish: bool = False,
) -> RunArguments:
    """
    Return how to run one line of a job.

    1. Parse the job's comment. click reads variables only from the process's environment, so those of the crontab that
       affect an option are put there meanwhile. The values without secrets and the ``~`` of the directory depend on
       them too, and are computed in the same block.
    2. Unless a command line names the servers, refuse a misspelt or empty ``ZKCOORD_HOSTS``. It would be ignored, and
       the job would lock on other servers than the user means.
    3. Refuse the options that make no sense in a crontab, and have `run` check the others.

    Args:
        parser: the result of `comment_parser`.
        cron_settings: the connection's options of ``zkcoord cron`` itself. They are not changed.
        catch_up: its ``--catch-up``, which the job's comment can override.
        let_finish: its ``--let-finish``, with which a stop of zkcoord lets running commands finish. The job's comment
            can also turn that on.

    Raises:
        ConfigError: `run` would refuse the options, or the ``ZKCOORD_…`` variables of the crontab.
    """
    command = _native(line.command)
    option_variables = {
        name: _native(line.variables[name]) for name in _variables_read_by(parser) if name in line.variables
    }
    # Parsing stores the connection's options in `settings`, and marks those from a command line in
    # `is_from_command_line`. So each line needs its own copy of both.
    settings = replace(cron_settings, is_from_command_line=dict(cron_settings.is_from_command_line))
    try:
        with _environment(option_variables):
            values = parser.make_context("run", list(map(_native, job.options)), obj=settings).params
            environment_without_secrets = inherited_environment()
            directory = os.path.expanduser(_native(line.variables.get(DIRECTORY_VARIABLE, ""))) or None
        if not settings.is_from_command_line.get("hosts"):
            check_spelling(line.variables)
            if option_variables.get(HOSTS_VARIABLE) == "":  # click treats an empty variable as unset
                raise ConfigError(f"{HOSTS_VARIABLE} is empty: name the servers, or delete that line")
        for name, reason in _REFUSED_OPTIONS.items():
            if values.pop(name):
                raise ConfigError(f"leave out --{name.replace('_', '-')}: {reason}")
        job_catch_up = values.pop("catch_up")
        values["let_finish"] |= let_finish
        lock_options, options = check_slot_arguments(settings, job.path, [command], values)
    except click.ClickException as error:
        text = error.format_message()
        # click's message repeats the extra words, which may be a command. This one does not.
        if text.startswith("Got unexpected extra argument"):
            text = "this comment has a word that belongs to no option: put quotes around a value with spaces"
        raise ConfigError(f"{text} (`zkcoord run --help` lists the options)") from None
    redacted = {name: environment_without_secrets.get(name) for name in option_variables}
    argv = [_native(line.shell), "-c", command]
    catch_up = catch_up if job_catch_up is None else job_catch_up
    return RunArguments(
        settings,
        replace(lock_options, directory=directory),
        options,
        argv,
        catch_up,
        line.variables,
        redacted,
    )


def _variables_read_by(parser: click.Command) -> set[str]:
    """Return the names of the environment variables that can affect the options of `parser`, or contain secrets."""
    names = {"HOME", *SECRET_VARIABLES}  # HOME is for a ~ in the name of a file.
    for option in parser.params:
        names.update([option.envvar] if isinstance(option.envvar, str) else option.envvar or ())
    return names


def _native(text: str) -> str:
    """Convert a string from the crontab, which is UTF-8, so that a command gets the file's bytes in any locale."""
    return os.fsdecode(text.encode())


@contextmanager
def _environment(variables: dict[str, str]) -> Iterator[None]:
    """Set environment variables during the ``with`` block. Use this only before other threads have started."""
    old_values = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in old_values.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
