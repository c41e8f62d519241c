"""`value`: what a frozen dataclass has and zkcoord uses."""

import dataclasses

import pytest

from zkcoord._core.values import record, replace, value


@value
class Point:
    x: int
    y: int = 0


@value
class Other:
    x: int
    y: int = 0


@value
class Empty:
    pass


def test_values_are_made_compared_hashed_and_shown():
    assert (1, 0) == (Point(1).x, Point(1).y)
    assert Point(1, 2) == Point(x=1, y=2)
    assert Point(1) != Point(2)
    assert Point(1) != Other(1)
    assert Empty() == Empty()
    assert {Point(1)} == {Point(1), Point(1, 0)}
    assert 2 == len({Point(1), Other(1)})
    assert "Point(x=1, y='a')" == repr(Point(1, "a"))
    with pytest.raises(TypeError, match="argument"):
        Point()
    with pytest.raises(TypeError, match="z"):
        Point(1, z=2)


def test_functions_of_dataclasses_take_values():
    assert Point(3, 2) == dataclasses.replace(Point(1, 2), x=3)
    assert Point(3, 2) == replace(Point(1, 2), x=3)
    assert {"x": 1, "y": 0} == dataclasses.asdict(Point(1))
    assert ["x", "y"] == [field.name for field in dataclasses.fields(Point)]
    assert 0 == dataclasses.fields(Point)[1].default


def test_values_can_be_matched():
    match Point(3, 4):
        case Point(x, y):
            assert (3, 4) == (x, y)


def test_record_goes_on_after_its_fields_are_set():
    @record
    class Sum:
        left: int
        right: int = 2

        def __post_init__(self):
            self.total = self.left + self.right

    assert [3, 9] == [Sum(1).total, Sum(4, right=5).total]
