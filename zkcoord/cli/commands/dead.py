"""
`zkcoord dead`: lists, revives and discards the dead letters of a work queue.

``--all`` means the ids that were dead when the command began, so an item that fails again is not revived twice. After
a lost reply, a dead letter that another client has removed meanwhile counts as revived or discarded. Like any other
client, ``--revive`` and ``--discard`` convert a queue that is stored in version 1.
"""

import re
from collections.abc import Iterable, Iterator

import click
from click.core import ParameterSource
from kazoo.exceptions import NoAuthError, NoNodeError

from zkcoord import znodes
from zkcoord._core.paths import normalize
from zkcoord._lock.members import MAX_TEXT_LENGTH, printable
from zkcoord._runtime.settings import redact
from zkcoord._stores.zookeeper.monitoring.requests import get_data, read_each, reply_of
from zkcoord._stores.zookeeper.monitoring.work_queues import RECIPE, is_work_queue
from zkcoord.cli.common import exit_codes, views
from zkcoord.cli.common.admin import ZkAdmin, open_zk_admin
from zkcoord.cli.common.columns import Column, ColumnKind, ColumnPriority
from zkcoord.cli.common.confirm import confirm
from zkcoord.cli.common.options import CliSettings, OptionDecorator, common_options
from zkcoord.cli.common.stderr import say
from zkcoord.cli.common.views import Json, View, path_text
from zkcoord.errors import ConfigError
from zkcoord.recipes._work_queue.dead import DeadLetters
from zkcoord.recipes._work_queue.items import ItemName
from zkcoord.recipes._work_queue.layout import QueueLayout

#: So many dead letters are read or changed together. Each can have a megabyte.
_BATCH = 50


def _flag(*names: str, help: str) -> OptionDecorator:
    """Return a flag without an environment variable: a forgotten one must not delete anything."""
    return click.option(*names, is_flag=True, allow_from_autoenv=False, help=help)


@click.command()
@click.argument("path")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@_flag("--revive", help="Put them back into the queue, for a new first attempt.")
@_flag("--discard", help="Delete them.")
@_flag("--all", "is_all", help="All dead letters, instead of those with an ID.")
@_flag("--yes", "-y", help="Do not ask for confirmation.")
@click.option(
    "--limit", type=click.IntRange(min=1), default=100, metavar="N", help="List at most N.  [default: 100]"
)
@common_options
@click.pass_obj
def dead(
    settings: CliSettings,
    /,
    path: str,
    ids: tuple[str, ...],
    revive: bool,
    discard: bool,
    is_all: bool,
    yes: bool,
    limit: int,
) -> int:
    """
    List, revive or discard the dead letters of the queue at PATH.

    \b
      zkcoord dead /app/mail
      zkcoord dead /app/mail --discard 42ddedaa97a54d649ca19369
      zkcoord dead /app/mail --revive --all

    A dead letter is an item of a work queue that has failed too often. DATA is the start of its data, and BYTES the
    whole length.

    If one of the IDs is unknown, nothing is changed. If the command is interrupted, nothing is lost: the remaining dead
    letters stay where they are.

    The list is sorted by priority, then oldest first. Revived items keep their ids, and go to the end of their
    priority. They get this command's --acl, so give it that of your producers. An item that you may not read can be
    discarded, but stops --revive. The ID of an item that was added twice stands for both copies. --timeout applies to
    each batch of 50.

    The exit code is 64 if PATH is no work queue or an ID is unknown. It is 1 if you answer no, or if another client
    has removed one of the dead letters first.
    """
    changes = revive or discard
    has_limit = click.get_current_context().get_parameter_source("limit") is ParameterSource.COMMANDLINE
    for is_wrong, text in (
        (not path.strip("/"), "name a work queue as PATH: `zkcoord queues` lists them"),
        (revive and discard, "--revive and --discard exclude each other"),
        (ids and is_all, "give either ids or --all"),
        (changes and not (ids or is_all), "give the ids of dead letters after PATH, or --all"),
        (has_limit and (changes or is_all), "use --limit without --all, --revive and --discard"),
    ):
        if is_wrong:
            raise click.UsageError(text)
    path = normalize(path)
    with open_zk_admin(settings) as look:
        letters = _open(look, path)
        entries = _chosen(letters.entries(look.deadline), ids, path)
        if not (changes and entries):
            _list(look, path, entries, len(entries) if is_all else limit)
            return exit_codes.OK
        look.before_output()
        question = f"{'Revive' if revive else 'Discard'} {_counted(len(entries))} of {path_text(path)}?"
        if not (yes or confirm(question)):
            return exit_codes.FAILED
        return _change(look, letters, path, {entry.id for entry in entries}, revives=revive)


def _open(look: ZkAdmin, path: str) -> DeadLetters:
    """Refuse a path that is no work queue: the recipe would create one there."""
    node = znodes.get(path, client=look.coordinator, timeout=look.deadline)
    if node is None or not is_work_queue(node.data):
        raise ConfigError(f"there is no work queue at {path_text(path)}: `zkcoord queues` lists them")
    if (record := znodes.Record(path, RECIPE, 2)).is_newer(node.data):
        record.decode(node.data)  # raises the error that asks for an upgrade
    return DeadLetters(QueueLayout(path, look.coordinator))


def _chosen(entries: list[ItemName], ids: tuple[str, ...], path: str) -> list[ItemName]:
    """Return the entries with these ids; without ids, all."""
    wanted = set(ids)
    if unknown := wanted - {entry.id for entry in entries}:
        first = min(unknown)
        named = repr(first) if re.fullmatch("[0-9a-f]{1,24}", first) else redact(first)  # which hides secrets
        more = f", nor with {len(unknown) - 1} more of the ids" * (len(unknown) > 1)
        raise ConfigError(f"{path_text(path)} has no dead letter with the id {named}{more}: nothing was done")
    return [entry for entry in entries if entry.id in wanted] if ids else entries


def _batches(look: ZkAdmin, entries: list[ItemName]) -> Iterator[list[ItemName]]:
    """Yield the entries in batches, and give each the whole of ``--timeout``."""
    for first in range(0, len(entries), _BATCH):
        look.reset_deadline()
        yield entries[first : first + _BATCH]


def _with_data(look: ZkAdmin, path: str, entries: list[ItemName]) -> Iterator[tuple[ItemName, bytes | None]]:
    """Yield the dead letters that are still there, with their data; None if these credentials may not read it."""
    for some in _batches(look, entries):
        by_path = {f"{path}/dead/{entry.name}": entry for entry in some}
        for letter, answer in read_each(look.client, get_data, by_path):
            try:
                yield by_path[letter], reply_of(answer, look.deadline)[0]
            except NoNodeError:
                continue
            except NoAuthError:
                look.unreadable.append(letter)
                yield by_path[letter], None


def _list(look: ZkAdmin, path: str, entries: list[ItemName], limit: int) -> None:
    look.show(dead_view(_with_data(look, path, entries[:limit]), path))
    if len(entries) > limit:
        click.echo(f"{len(entries) - limit} more not shown: use --limit or --all", err=True)


def _change(look: ZkAdmin, letters: DeadLetters, path: str, ids: set[str], *, revives: bool) -> int:
    """Revive or discard the dead letters with these ids, and so none that the user was not asked about."""
    look.reset_deadline()
    entries = [entry for entry in letters.converted_entries(look.deadline) if entry.id in ids]
    outcome = "revived" if revives else "discarded"
    done: list[str] = []
    try:
        for some in _batches(look, entries):
            done += [entry.id for entry in letters.remove(some, look.deadline, revives=revives)]
    except BaseException:
        say(
            f"stopped after at least {len(done)} of {len(entries)} were {outcome}: `zkcoord dead` lists the rest"
        )
        raise
    finally:
        look.show(changes_view(done, outcome, path))  # only now, so that a closed pipe stops no change
    if missed := len(entries) - len(done) + len(ids - {entry.id for entry in entries}):
        say(f"not {outcome}: {_counted(missed)} that another client has removed or changed")
    return exit_codes.FAILED if missed else exit_codes.OK


def _counted(count: int) -> str:
    return f"{count} dead letter{'s' * (count != 1)}"


def dead_view(letters: Iterable[tuple[ItemName, bytes | None]], path: str) -> View:
    def line(entry: ItemName, data: bytes | None) -> views.ViewRow:
        start = (data or b"")[: 4 * (MAX_TEXT_LENGTH + 1)]  # a character has up to four bytes
        fields: dict[str, Json] = {
            "id": entry.id,
            "priority": entry.priority,
            "attempts": entry.earlier_attempts,
            "data_bytes": None if data is None else len(data),
            "data": None if data is None else printable(start.decode("utf-8", "backslashreplace")),
        }
        return views.ViewRow(
            dict(zip((one.heading for one in columns), fields.values(), strict=True)), fields
        )

    columns = (
        Column("ID", ColumnKind.WHOLE),
        Column("PRIORITY", ColumnKind.WHOLE, ColumnPriority.USEFUL),
        Column("ATTEMPTS", ColumnKind.WHOLE),
        Column("BYTES", ColumnKind.WHOLE, ColumnPriority.USEFUL),
        Column("DATA"),
    )
    return View(
        title=f"dead letters of {path_text(path)}",
        columns=columns,
        rows=(line(*each) for each in letters),
        empty_text=f"no dead letters in {path_text(path)}",
    )


def changes_view(ids: Iterable[str], outcome: str, path: str) -> View:
    return View(
        title=f"dead letters of {path_text(path)}",
        columns=(Column("OUTCOME"), Column("ID", ColumnKind.WHOLE)),
        rows=(views.ViewRow({"OUTCOME": outcome, "ID": one}, {"outcome": outcome, "id": one}) for one in ids),
        empty_text=f"no dead letter is known to be {outcome}",
    )
