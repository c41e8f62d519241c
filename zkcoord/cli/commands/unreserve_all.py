"""`zkcoord unreserve --all`: frees the places that the operator has seen, and no later ones."""

from collections import deque
from collections.abc import Iterator
from itertools import groupby

import click

from zkcoord._core.paths import parent
from zkcoord._lock.reservation_records import RecordsSnapshot, is_expired
from zkcoord._stores.choose import reservation_store_for
from zkcoord.cli.common import exit_codes, render
from zkcoord.cli.common.admin import BaseAdmin
from zkcoord.cli.common.columns import Column, ColumnKind
from zkcoord.cli.common.confirm import confirm
from zkcoord.cli.common.open_admin import open_for_action
from zkcoord.cli.common.options import CliSettings
from zkcoord.cli.common.stderr import say
from zkcoord.cli.common.views import View, ViewRow, path_text
from zkcoord.recipes._rate_limit.record import is_rate_record
from zkcoord.recipes._reservation.places import PlaceRecord, starter_of, unexpired_places

_COLUMNS = Column("OUTCOME", ColumnKind.WHOLE), Column("PATH", ColumnKind.PATH), Column("HOLDER")


def free_all(settings: CliSettings, root: str, *, is_agreed: bool) -> int:
    """Return the exit code. Also after an error, the output has each place that was freed."""
    with open_for_action(settings) as look:
        places = _places_under(look, root)
        if places and not is_agreed:
            for one in places:
                click.echo(f"{path_text(parent(one.path))}: {one.holder}", err=True)
            if not confirm(
                f"Free these places, {len(places)} in all? Their holders are not told, and may still run."
            ):
                return exit_codes.FAILED
        freed: list[ViewRow] = []
        view = View(f"places under {path_text(root)}", _COLUMNS, freed, empty_text="no place was freed")
        try:
            for path, of_path in groupby(places, lambda one: parent(one.path)):
                freed.extend(map(_entry, _free(look, path, list(of_path))))
        except BaseException:
            say(f"freed {len(freed)} of {len(places)} places: repeat this command")
            raise
        finally:
            render.show(view, settings.output)
        look.report_unreadable()
        return look.report_partial() or (
            exit_codes.FAILED if look.unreadable or look.unreadable_znodes else exit_codes.OK
        )


def _places_under(look: BaseAdmin, root: str) -> list[PlaceRecord]:
    """A listing may judge by this host's clock, so ask the server which places still count."""
    deque(look.locks(root, with_waiters=False), maxlen=0)
    look.check_readable(root)
    found: list[PlaceRecord] = []
    for path in sorted(set(map(parent, look.read_reservations(root).records))):
        look.reset_deadline()
        survey = reservation_store_for(look.store, path).read_records("renew", look.deadline)
        # The record of a rate limit stays, so it must not stop this command if it is damaged.
        records = {record: stored for record, stored in survey.records.items() if not is_rate_record(record)}
        found += unexpired_places(RecordsSnapshot(records, survey.now_ms))
    return [one for one in found if not one.is_pause and not starter_of(one.holder)]


def _free(look: BaseAdmin, path: str, places: list[PlaceRecord]) -> Iterator[PlaceRecord]:
    """Yield those of one path that this call has ended. A renewal keeps a record's name, which no later place has."""
    store = reservation_store_for(look.store, path)
    while places:
        look.reset_deadline()
        survey = store.read_records("renew", look.deadline)
        changed = []
        for one in places:
            if (stored := survey.records.get(one.path)) is not None:
                look.reset_deadline()
                if (now_ms := store.remove(one.path, stored, look.deadline)) is None:
                    changed.append(one)
                elif not is_expired(stored, max(now_ms, survey.now_ms)):
                    yield one
        places = changed


def _entry(place: PlaceRecord) -> ViewRow:
    path = parent(place.path)
    cells = {"OUTCOME": "given back", "PATH": path_text(path), "HOLDER": place.holder}
    return ViewRow(cells, {"outcome": "given back", "path": path, "holder": place.holder, "token": None})
