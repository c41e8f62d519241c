"""Data that says whose it is, and is not of that recipe's form: refused with the path, never half understood."""

from collections.abc import Callable

import pytest
from kazoo.client import KazooClient

from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator, QueueConflictError
from zkcoord.recipes import Counter, DoubleBarrier, OrderNumbers
from zkcoord.znodes import Record

pytestmark = pytest.mark.servers("embedded")

#: What a double barrier of two writes at first.
ROUND = {"count": 2, "round": 1, "inside": False, "members": [], "left": [], "past": []}

USES: dict[str, Callable[[str, Coordinator], object]] = {
    "counter": lambda path, client: Counter(path, client=client).add(),
    "order-numbers": lambda path, client: OrderNumbers(path, client=client).next(),
    "double-barrier": lambda path, client: DoubleBarrier(path, 2, client=client).enter(timeout=PATIENCE_S),
}

BROKEN = [
    ("counter", {}),
    ("counter", {"value": "1", "recent": []}),
    ("counter", {"value": True, "recent": []}),
    ("counter", {"value": 1, "recent": [["id"]]}),
    ("order-numbers", {"value": 1.5, "recent": []}),
    ("order-numbers", {"value": None, "recent": []}),
    ("double-barrier", {**ROUND, "round": "1"}),
    ("double-barrier", {**ROUND, "members": None}),
    ("double-barrier", {**ROUND, "past": [[1, []]]}),
]


@pytest.mark.parametrize(("recipe", "fields"), BROKEN, ids=str)
def test_data_of_another_form_is_a_typed_error_and_stays(
    coordinator: Coordinator, zk: KazooClient, path: str, recipe: str, fields: dict[str, object]
) -> None:
    data = Record(path, recipe).encode(**fields)
    zk.create(path, data, makepath=True)

    with pytest.raises(QueueConflictError, match=path):
        USES[recipe](path, coordinator)

    assert data == zk.get(path)[0]


@pytest.mark.parametrize(
    ("data", "whose"),
    [
        (b'{"v":1,"recipe":"work-queue"}', "of the recipe 'work-queue', version 1"),
        (b'{"v":2,"recipe":"counter"}', "of the recipe 'counter', version 2"),
        (b'{"v":1,"permits":4}', "of a semaphore"),
        (b"10.0.0.1", "that no recipe has written"),
    ],
    ids=str,
)
def test_it_is_told_whose_data_are_in_the_way(
    coordinator: Coordinator, zk: KazooClient, path: str, data: bytes, whose: str
) -> None:
    zk.create(path, data, makepath=True)

    with pytest.raises(QueueConflictError, match=f"{path} has data {whose}"):
        Counter(path, client=coordinator).get()
