"""`zkcoord unreserve --all`: frees the places that the operator has seen, and no later ones."""

from collections import deque
from collections.abc import Iterator
from itertools import groupby

import click

from zkcoord._core.paths import parent
from zkcoord._lock.reserved import Survey, has_ended
from zkcoord._stores.choose import places_for
from zkcoord.cli.common import exit_codes, render
from zkcoord.cli.common.asking import confirm
from zkcoord.cli.common.columns import Column, Kind
from zkcoord.cli.common.look import BaseLook
from zkcoord.cli.common.looking import acting
from zkcoord.cli.common.options import Settings
from zkcoord.cli.common.stderr import say
from zkcoord.cli.common.views import Entry, View, path_text
from zkcoord.recipes._rate_limit.record import is_rate_record
from zkcoord.recipes._reservation.places import Place, living, starter_of

_COLUMNS = Column("OUTCOME", Kind.WHOLE), Column("PATH", Kind.PATH), Column("HOLDER")


def free_all(settings: Settings, root: str, *, is_agreed: bool) -> int:
    """Return the exit code. Also after an error, the output has each place that was freed."""
    with acting(settings) as look:
        places = _places_under(look, root)
        if places and not is_agreed:
            for one in places:
                click.echo(f"{path_text(parent(one.path))}: {one.holder}", err=True)
            if not confirm(
                f"Free these places, {len(places)} in all? Their holders are not told, and may still run."
            ):
                return exit_codes.FAILED
        freed: list[Entry] = []
        view = View(f"places under {path_text(root)}", _COLUMNS, freed, empty="no place was freed")
        try:
            for path, of_path in groupby(places, lambda one: parent(one.path)):
                freed.extend(map(_entry, _free(look, path, list(of_path))))
        except BaseException:
            say(f"freed {len(freed)} of {len(places)} places: repeat this command")
            raise
        finally:
            render.show(view, settings.output)
        look.report_left_out()
        return look.report_partial() or (
            exit_codes.FAILED if look.unreadable or look.left_out else exit_codes.OK
        )


def _places_under(look: BaseLook, root: str) -> list[Place]:
    """A listing may judge by this host's clock, so ask the server which places still count."""
    deque(look.locks(root, with_waiters=False), maxlen=0)
    look.check_readable(root)
    found: list[Place] = []
    for path in sorted(set(map(parent, look.places(root).records))):
        look.restart()
        survey = places_for(look.store, path).survey("renew", look.deadline)
        # The record of a rate limit stays, so it must not stop this command if it is damaged.
        records = {record: stored for record, stored in survey.records.items() if not is_rate_record(record)}
        found += living(Survey(records, survey.now_ms))
    return [one for one in found if not one.is_pause and not starter_of(one.holder)]


def _free(look: BaseLook, path: str, places: list[Place]) -> Iterator[Place]:
    """Yield those of one path that this call has ended. A renewal keeps a record's name, which no later place has."""
    store = places_for(look.store, path)
    while places:
        look.restart()
        survey = store.survey("renew", look.deadline)
        changed = []
        for one in places:
            if (stored := survey.records.get(one.path)) is not None:
                look.restart()
                if (now_ms := store.remove(one.path, stored, look.deadline)) is None:
                    changed.append(one)
                elif not has_ended(stored, max(now_ms, survey.now_ms)):
                    yield one
        places = changed


def _entry(place: Place) -> Entry:
    path = parent(place.path)
    cells = {"OUTCOME": "given back", "PATH": path_text(path), "HOLDER": place.holder}
    return Entry(cells, {"outcome": "given back", "path": path, "holder": place.holder, "token": None})
