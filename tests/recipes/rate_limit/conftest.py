from functools import partial

import pytest

from tests.recipes.reservation.conftest import (  # noqa: F401
    hosts_of,
    path,
    sentinel_url,
    store,
    use,
    zkcoord,
)
from tests.support.front_ends.fronts import FRONTS, Tasks
from tests.support.front_ends.recipe_helpers import in_tasks
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import places_for
from zkcoord.recipes import RateLimit


@pytest.fixture(params=FRONTS)
def make(request, store, path):  # noqa: F811
    if request.param == "threads":
        yield partial(RateLimit, path)
        return
    with Tasks() as tasks:
        yield partial(in_tasks(tasks), RateLimit, path)


def records(at):
    """Also the expired ones."""
    return places_for(None, at).survey("give back", Deadline(None)).records
