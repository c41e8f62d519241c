"""
`zkcoord unreserve --all`: frees the places that the operator has seen, and no later ones.

A *place* is one name's hold on a reservation. It is stored as a *record* below the reservation's path, and lasts until
it is released or expires. Pauses and the starts of rate limits are stored there too, but are not freed.

A *reservation* is a lock or semaphore that is held under a name, and does not depend on a running process. A *pause*
keeps new holders out for a time. A *start* is the record of one call that a rate limit has let through.
"""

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
from zkcoord.recipes._reservation.places import PlaceRecord, process_of_start_holder, unexpired_places

_COLUMNS = Column("OUTCOME", ColumnKind.WHOLE), Column("PATH", ColumnKind.PATH), Column("HOLDER")


def free_all(settings: CliSettings, root: str, *, is_agreed: bool) -> int:
    """
    List the places at and below `root`, ask for confirmation unless `is_agreed`, and free them. Return the exit code.

    The output has each place that was freed, even after an error.
    """
    # `admin` is the command's access to the store.
    with open_for_action(settings) as admin:
        places = _places_under(admin, root)
        if places and not is_agreed:
            for place in places:
                click.echo(f"{path_text(parent(place.path))}: {place.holder}", err=True)
            if not confirm(
                f"Free these places, {len(places)} in all? Their holders are not notified, and may still run."
            ):
                return exit_codes.FAILED
        freed_rows: list[ViewRow] = []
        # The view refers to the list `freed_rows`, so it shows the rows that are added below.
        view = View(f"places under {path_text(root)}", _COLUMNS, freed_rows, empty_text="no place was freed")
        try:
            for path, places_of_path in groupby(places, lambda place: parent(place.path)):
                freed_rows.extend(map(_freed_row, _free_places(admin, path, list(places_of_path))))
        except BaseException:
            say(f"freed {len(freed_rows)} of {len(places)} places: repeat this command")
            raise
        finally:
            render.show(view, settings.output)
        # Name on stderr the znodes that these credentials may not read.
        admin.report_unreadable()
        # `report_partial` returns 0, unless the time ran out before all was read. Then it says so, and returns an exit
        # code.
        return admin.report_partial() or (
            exit_codes.FAILED if admin.unreadable or admin.unreadable_znodes else exit_codes.OK
        )


def _places_under(admin: BaseAdmin, root: str) -> list[PlaceRecord]:
    """
    Return the unexpired places at and below `root`, grouped by reservation.

    A listing may use this host's clock, so each reservation is read again with the server's time.
    """
    # On ZooKeeper, `read_reservations` returns only what a finished walk through the locks has seen. The empty `deque`
    # runs that walk to its end, and discards its results.
    deque(admin.locks(root, with_waiters=False), maxlen=0)
    # This raises if these credentials may not list `root` itself.
    admin.check_readable(root)
    places: list[PlaceRecord] = []
    for path in sorted(set(map(parent, admin.read_reservations(root).records))):
        # The read of each reservation gets the whole of ``--timeout``.
        admin.reset_deadline()
        # A read for the purpose "renew" renews nothing. It returns the newest records with the server's time.
        snapshot = reservation_store_for(admin.store, path).read_records("renew", admin.deadline)
        # A rate limit's own record is never freed, so it must not stop this command if it is damaged.
        records = {
            record: stored for record, stored in snapshot.records.items() if not is_rate_record(record)
        }
        places += unexpired_places(RecordsSnapshot(records, snapshot.now_ms))
    # Leave out pauses and starts. A start is recognized by its holder, a name that the rate limit has made up.
    return [place for place in places if not place.is_pause and not process_of_start_holder(place.holder)]


def _free_places(admin: BaseAdmin, path: str, places: list[PlaceRecord]) -> Iterator[PlaceRecord]:
    """
    Delete these places of the reservation at `path`, and yield each place that was deleted before it expired.

    The confirmation may have taken long, so the records are read again. A place that is gone is skipped, and one that
    is renewed between that read and its delete is tried again. This frees no later place: a renewal keeps the record's
    name, but each new place gets another one.
    """
    store = reservation_store_for(admin.store, path)
    while places:
        admin.reset_deadline()
        snapshot = store.read_records("renew", admin.deadline)
        changed_places = []
        for place in places:
            if (stored := snapshot.records.get(place.path)) is not None:
                admin.reset_deadline()
                # `remove` returns None if the record has changed since it was read. Otherwise it returns the server's
                # time in ms, or 0 on a store whose snapshots always have that time.
                if (now_ms := store.remove(place.path, stored, admin.deadline)) is None:
                    changed_places.append(place)
                elif not is_expired(stored, max(now_ms, snapshot.now_ms)):
                    yield place
        places = changed_places


def _freed_row(place: PlaceRecord) -> ViewRow:
    path = parent(place.path)
    cells = {"OUTCOME": "given back", "PATH": path_text(path), "HOLDER": place.holder}
    # The cells are for the table, and the second argument is the row's JSON object.
    return ViewRow(cells, {"outcome": "given back", "path": path, "holder": place.holder, "token": None})
