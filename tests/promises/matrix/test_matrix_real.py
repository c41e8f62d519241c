"""
The fault matrix through a proxy on the real server: every eleventh cell; ``python -m tests.tools.full matrix``: all.
"""

import os
from collections.abc import Iterator

import pytest

from tests.promises.matrix.expected import CELLS, Cell
from tests.promises.matrix.pool import Played, play_selected
from tests.promises.matrix.theatre import proxied
from tests.support.servers.zookeeper import Server

pytestmark = pytest.mark.timing

#: Most seconds until a cell's turn has come and it is over.
TURN_S = 110.0

#: Meets every point and every fault, and each kind of lock.
STEP = 11


def chosen() -> list[Cell]:
    """Return every eleventh cell, or those that the full run is at."""
    can_be = [cell for cell in CELLS if not cell.point.is_cold]  # the proxy cuts no connect request
    size = int(os.environ.get("ZKCOORD_MATRIX_CELLS", "0"))
    if size:
        done = int(os.environ["ZKCOORD_FULL_DONE"])
        return can_be[done : done + size]
    return can_be[::STEP]


CHOSEN = chosen()


@pytest.fixture(scope="module")
def played(request: pytest.FixtureRequest, zookeeper: Server) -> Iterator[Played]:
    """What comes of the cells that this run asks for; they are all under way."""
    yield from play_selected(request, lambda session: proxied(zookeeper.hosts))


@pytest.mark.parametrize("cell", CHOSEN, ids=[cell.name for cell in CHOSEN])
def test_cell(cell: Cell, played: Played) -> None:
    played[cell.name].result(TURN_S)
