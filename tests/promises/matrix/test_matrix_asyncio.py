"""The fault matrix on asyncio, on the embedded server."""

from collections.abc import Iterator

import pytest

from tests.promises.matrix.expected import CELLS, Cell
from tests.promises.matrix.pool import Played, play_selected
from tests.promises.matrix.theatre import embedded
from tests.support.front_ends.fronts import Tasks, stand_ins
from tests.support.waiting import ROOM_S

pytestmark = pytest.mark.timing

#: Most seconds until a cell's turn has come and it is over; all of them take less than a minute.
TURN_S = 110.0

#: A process of its own knows of no front end, and Ctrl-C is a matter of threads.
CAN_BE = [cell for cell in CELLS if not cell.is_apart]


@pytest.fixture(scope="module")
def tasks() -> Iterator[Tasks]:
    """The loop that all cells share."""
    with Tasks() as tasks:
        yield tasks


@pytest.fixture(scope="module")
def played(request: pytest.FixtureRequest, tasks: Tasks) -> Iterator[Played]:
    """What comes of the cells that this run asks for; they are all under way."""
    yield from play_selected(request, embedded, stand_ins(tasks))


@pytest.mark.parametrize("cell", CAN_BE, ids=[cell.name for cell in CAN_BE])
def test_cell(cell: Cell, played: Played, tasks: Tasks) -> None:
    try:
        played[cell.name].result(TURN_S)
    except Exception:
        tasks.check(ROOM_S)
        raise
