"""`assign`: everybody says the same, shares are even, and few shards move."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zkcoord.recipes.partitioner import assign

MEMBERS = st.sets(st.text(min_size=1, max_size=6), max_size=9)


@settings(deadline=None)
@given(shards=st.integers(1, 60), members=MEMBERS)
def test_every_shard_has_an_owner_and_shares_are_even(shards: int, members: set[str]) -> None:
    found = assign(shards, members)
    assert found == assign(shards, sorted(members, reverse=True))
    if not members:
        assert {} == found
        return
    assert list(range(shards)) == sorted(found)
    counted = Counter(found.values())
    shares = [counted[member] for member in members]
    assert max(shares) - min(shares) <= 1


def test_few_shards_move_when_a_member_goes() -> None:
    members = [f"host-{number}" for number in range(8)]
    before, after = assign(64, members), assign(64, members[1:])
    moved = [shard for shard in before if before[shard] != after[shard] and before[shard] != members[0]]
    assert len(moved) <= 64 // 3


@pytest.mark.timeout(10)
def test_thousands_of_shards_and_hundreds_of_members_are_shared_out_at_once() -> None:
    """Each member does it at each change, tasks on their loop."""
    counted = Counter(assign(4096, [f"host-{number}" for number in range(500)]).values())
    assert {8: 404, 9: 96} == Counter(counted.values())
