from bisect import bisect_left
from functools import partial
from itertools import accumulate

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
from zkcoord._stores.choose import reservation_store_for
from zkcoord.recipes import RateLimit
from zkcoord.recipes._rate_limit.usage import usage_of


@pytest.fixture(params=FRONTS)
def make(request, store, path):  # noqa: F811
    if request.param == "threads":
        yield partial(RateLimit, path)
        return
    with Tasks() as tasks:
        yield partial(in_tasks(tasks), RateLimit, path)


def records(at):
    """Also the expired ones."""
    return reservation_store_for(None, at).read_records("give back", Deadline(None)).records


def used(at, client=None):
    """Return the weight that each window has."""
    survey = reservation_store_for(client, at).read_records("show", Deadline(None))
    return {window.name: window.used for window in usage_of(survey).windows}


def worst_window(starts, per):
    """Return the most weight that any window has, for pairs of a time and a weight."""
    starts = sorted(starts)
    times = [at for at, _ in starts]
    sums = [0, *accumulate(weight for _, weight in starts)]
    return max(sums[bisect_left(times, at + per)] - sums[index] for index, at in enumerate(times))
