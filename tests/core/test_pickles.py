"""Dataclasses read both forms of their pickled state."""

from dataclasses import dataclass

import pytest

from zkcoord._core.pickles import OnceSlotted


@dataclass(frozen=True)
class Point(OnceSlotted):
    x: int
    y: int
    added: int = 3


@pytest.mark.parametrize("state", [[1, 2], {"x": 1, "y": 2}])
def test_fields_come_back_and_later_ones_have_their_default(state):
    point = Point.__new__(Point)
    point.__setstate__(state)
    assert Point(1, 2, 3) == point
