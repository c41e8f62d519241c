import os
from bisect import bisect_left
from functools import cache, partial
from itertools import accumulate

import pytest

from tests.recipes.rate_limit import release_2_4_0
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
from tests.support.samples.seeds import SEED
from zkcoord._runtime.deadline import Deadline
from zkcoord._stores.choose import reservation_store_for
from zkcoord.recipes import RateLimit
from zkcoord.recipes._rate_limit.usage import usage_of

_SEED_COUNT = int(os.environ.get("ZKCOORD_RATE_SEEDS", "10"))
SEEDS = range(SEED * _SEED_COUNT, (SEED + 1) * _SEED_COUNT)

#: All seeds with today's hosts alone, and a third of them beside hosts of 2.4.0.
each_fleet_and_seed = pytest.mark.parametrize(
    ("old_release", "seed"),
    [
        *(("alone", seed) for seed in SEEDS),
        *(pytest.param("beside-2.4.0", seed, marks=pytest.mark.system) for seed in SEEDS[::3]),
    ],
    indirect=["old_release"],
)

_load_old_rule = cache(release_2_4_0.load_rule)


@pytest.fixture
def old_release(request):
    """The stored form and the rule of 2.4.0; None for a fleet without such hosts."""
    return None if request.param == "alone" else _load_old_rule()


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


def usage(at, client=None):
    return usage_of(reservation_store_for(client, at).read_records("show", Deadline(None)))


def used(at, client=None):
    """Return the weight that each window has."""
    return {window.name: window.used for window in usage(at, client).windows}


def worst_window(starts, per):
    """Return the most weight that any window has, for pairs of a time and a weight."""
    starts = sorted(starts)
    times = [at for at, _ in starts]
    sums = [0, *accumulate(weight for _, weight in starts)]
    return max(sums[bisect_left(times, at + per)] - sums[index] for index, at in enumerate(times))
