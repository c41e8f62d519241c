"""
`zkcoord dead`: lists, revives and discards the dead letters of a work queue.

A *dead letter* is an item that has failed too often. It is a znode below ``PATH/dead``, and an *entry* (`ItemName`) is
the parsed name of that znode: the item's id, priority and number of attempts. To *revive* a dead letter is to put it
back into the queue.

``--all`` means the ids that were dead when the command began, so an item that fails again is not revived twice. After a
lost reply, a dead letter that another client has removed meanwhile counts as revived or discarded. Like any other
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

#: How many dead letters are read or changed together. Each can have a megabyte of data.
_BATCH_SIZE = 50


def _flag_without_variable(*names: str, help: str) -> OptionDecorator:
    """Return a flag that has no environment variable, because a forgotten variable must not delete anything."""
    return click.option(*names, is_flag=True, allow_from_autoenv=False, help=help)


@click.command()
@click.argument("path")
@click.argument("ids", nargs=-1, metavar="[ID]...")
@_flag_without_variable("--revive", help="Put them back into the queue, for a new first attempt.")
@_flag_without_variable("--discard", help="Delete them.")
@_flag_without_variable("--all", "is_all", help="All dead letters, instead of those with an ID.")
@_flag_without_variable("--yes", "-y", help="Do not ask for confirmation.")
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
    wants_change = revive or discard
    has_limit = click.get_current_context().get_parameter_source("limit") is ParameterSource.COMMANDLINE
    for is_wrong, message in (
        (not path.strip("/"), "name a work queue as PATH: `zkcoord queues` lists them"),
        (revive and discard, "--revive and --discard exclude each other"),
        (ids and is_all, "give either ids or --all"),
        (wants_change and not (ids or is_all), "give the ids of dead letters after PATH, or --all"),
        (has_limit and (wants_change or is_all), "use --limit without --all, --revive and --discard"),
    ):
        if is_wrong:
            raise click.UsageError(message)
    path = normalize(path)
    # The admin has the connection, and a deadline that all requests share until `reset_deadline` renews it.
    with open_zk_admin(settings) as admin:
        dead_letters = _open_dead_letters(admin, path)
        entries = _select_entries(dead_letters.entries(admin.deadline), ids, path)
        if not (wants_change and entries):
            _show_dead_letters(admin, path, entries, len(entries) if is_all else limit)
            return exit_codes.OK
        # Cancel the message that the command is waiting for the server, which would interrupt the question.
        admin.before_output()
        question = f"{'Revive' if revive else 'Discard'} {_count_text(len(entries))} of {path_text(path)}?"
        # Without a terminal, `confirm` ends the command, and advises ``--yes``.
        if not (yes or confirm(question)):
            return exit_codes.FAILED
        return _revive_or_discard(admin, dead_letters, path, {entry.id for entry in entries}, revives=revive)


def _open_dead_letters(admin: ZkAdmin, path: str) -> DeadLetters:
    """
    Return the dead letters of the work queue at a path.

    Raises `ConfigError` if the path is no work queue, since opening it as one would create a queue there.
    """
    node = znodes.get(path, client=admin.coordinator, timeout=admin.deadline)
    if node is None or not is_work_queue(node.data):
        raise ConfigError(f"there is no work queue at {path_text(path)}: `zkcoord queues` lists them")
    # 2 is the version in which this release stores a queue.
    if (record := znodes.Record(path, RECIPE, 2)).is_newer(node.data):
        record.decode(node.data)  # raises the error that asks for an upgrade
    return DeadLetters(QueueLayout(path, admin.coordinator))


def _select_entries(entries: list[ItemName], ids: tuple[str, ...], path: str) -> list[ItemName]:
    """Return the entries with these ids, or all entries if `ids` is empty. An unknown id raises `ConfigError`."""
    wanted_ids = set(ids)
    if unknown_ids := wanted_ids - {entry.id for entry in entries}:
        first_unknown = min(unknown_ids)
        # An argument that does not look like an id may be a secret, which `redact` hides.
        shown_id = (
            repr(first_unknown) if re.fullmatch("[0-9a-f]{1,24}", first_unknown) else redact(first_unknown)
        )
        others_text = f", nor with {len(unknown_ids) - 1} more of the ids" if len(unknown_ids) > 1 else ""
        raise ConfigError(
            f"{path_text(path)} has no dead letter with the id {shown_id}{others_text}: nothing was done"
        )
    return [entry for entry in entries if entry.id in wanted_ids] if ids else entries


def _batches(admin: ZkAdmin, entries: list[ItemName]) -> Iterator[list[ItemName]]:
    """Yield the entries in batches. Each batch gets the whole of ``--timeout``."""
    for start in range(0, len(entries), _BATCH_SIZE):
        admin.reset_deadline()
        yield entries[start : start + _BATCH_SIZE]


def _read_data(admin: ZkAdmin, path: str, entries: list[ItemName]) -> Iterator[tuple[ItemName, bytes | None]]:
    """Yield each dead letter that still exists, with its data. The data is None if this client may not read it."""
    for batch in _batches(admin, entries):
        entry_by_path = {f"{path}/dead/{entry.name}": entry for entry in batch}
        # `read_each` sends the reads together. `reply_of` waits for one, and returns its data and stat.
        for letter_path, reply in read_each(admin.client, get_data, entry_by_path):
            try:
                yield entry_by_path[letter_path], reply_of(reply, admin.deadline)[0]
            except NoNodeError:
                continue
            except NoAuthError:
                # `admin.show` reports these paths on stderr after the table.
                admin.unreadable.append(letter_path)
                yield entry_by_path[letter_path], None


def _show_dead_letters(admin: ZkAdmin, path: str, entries: list[ItemName], limit: int) -> None:
    """Print the first `limit` dead letters, and on stderr how many more there are."""
    admin.show(dead_view(_read_data(admin, path, entries[:limit]), path))
    if len(entries) > limit:
        click.echo(f"{len(entries) - limit} more not shown: use --limit or --all", err=True)


def _revive_or_discard(
    admin: ZkAdmin, dead_letters: DeadLetters, path: str, ids: set[str], *, revives: bool
) -> int:
    """
    Revive or discard the dead letters with these ids, print the outcome, and return the exit code.

    The dead letters are listed again here. Only those in `ids` are changed, since the user has agreed to no others.
    """
    admin.reset_deadline()
    # Unlike `entries`, this first converts dead letters of version 1, which changes their znodes' names.
    entries = [entry for entry in dead_letters.converted_entries(admin.deadline) if entry.id in ids]
    outcome = "revived" if revives else "discarded"
    changed_ids: list[str] = []
    try:
        for batch in _batches(admin, entries):
            # `remove` leaves out the entries that another client has removed or changed.
            changed_ids += [entry.id for entry in dead_letters.remove(batch, admin.deadline, revives=revives)]
    except BaseException:
        say(
            f"stopped after at least {len(changed_ids)} of {len(entries)} were {outcome}: `zkcoord dead` lists the rest"
        )
        raise
    finally:
        # Print only now, so that a closed pipe stops no change.
        admin.show(changes_view(changed_ids, outcome, path))
    vanished_ids = ids - {entry.id for entry in entries}  # removed before this function listed them
    missed_count = len(entries) - len(changed_ids) + len(vanished_ids)
    if missed_count:
        say(f"not {outcome}: {_count_text(missed_count)} that another client has removed or changed")
    return exit_codes.FAILED if missed_count else exit_codes.OK


def _count_text(count: int) -> str:
    return "1 dead letter" if count == 1 else f"{count} dead letters"


def dead_view(letters: Iterable[tuple[ItemName, bytes | None]], path: str) -> View:
    """Return the table of dead letters. Each comes with its data, which is None if it may not be read."""

    def make_row(entry: ItemName, data: bytes | None) -> views.ViewRow:
        # `printable` cuts a text after `MAX_TEXT_LENGTH` characters, and needs one more to notice that it is too long.
        # A character has up to four bytes.
        data_start = (data or b"")[: 4 * (MAX_TEXT_LENGTH + 1)]
        fields: dict[str, Json] = {
            "id": entry.id,
            "priority": entry.priority,
            "attempts": entry.earlier_attempts,
            "data_bytes": None if data is None else len(data),
            "data": None if data is None else printable(data_start.decode("utf-8", "backslashreplace")),
        }
        # A row has its cells by heading, and then its object for the JSON output.
        return views.ViewRow(
            dict(zip((column.heading for column in columns), fields.values(), strict=True)), fields
        )

    # A WHOLE cell is never cut. A USEFUL column may be left out if the terminal is too narrow.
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
        rows=(make_row(entry, data) for entry, data in letters),
        empty_text=f"no dead letters in {path_text(path)}",
    )


def changes_view(ids: Iterable[str], outcome: str, path: str) -> View:
    """Return the table of the ids that were changed. `outcome` is "revived" or "discarded"."""
    return View(
        title=f"dead letters of {path_text(path)}",
        columns=(Column("OUTCOME"), Column("ID", ColumnKind.WHOLE)),
        rows=(
            views.ViewRow({"OUTCOME": outcome, "ID": item_id}, {"outcome": outcome, "id": item_id})
            for item_id in ids
        ),
        empty_text=f"no dead letter is known to be {outcome}",
    )
