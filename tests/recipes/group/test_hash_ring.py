"""`HashRing`: the same owners everywhere, even shares, and few moves."""

import subprocess
import sys
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zkcoord import ConfigError
from zkcoord.recipes import HashRing

KEYS = [f"key-{number}" for number in range(2_000)]
NAMES = st.sets(st.text(max_size=8), max_size=8)


@pytest.mark.system
def test_owners_are_those_of_every_other_process_and_version() -> None:
    ring = HashRing(["a", "b", "c"])
    assert ["c", "b", "b", "c", "c"] == [ring.owner(key) for key in ("", "x", b"x", "orders/17", "é")]
    code = (
        "from zkcoord.recipes import HashRing; ring = HashRing(['c', 'a', 'b']);"
        " print([ring.owner(f'key-{number}') for number in range(50)])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={"PYTHONHASHSEED": "7", "PYTHONPATH": ":".join(sys.path)},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert str([ring.owner(key) for key in KEYS[:50]]) == done.stdout.strip()


def test_shares_are_even_and_follow_the_weights() -> None:
    ring, weighted = HashRing([f"m{number}" for number in range(8)]), HashRing({"light": 1, "heavy": 3})
    counted = Counter(map(ring.owner, KEYS))
    assert 8 == len(counted)
    assert all(0.6 < count / (len(KEYS) / 8) < 1.5 for count in counted.values())
    weighed = Counter(map(weighted.owner, KEYS))
    assert 2.2 < weighed["heavy"] / weighed["light"] < 4.0


@settings(deadline=None)
@given(members=NAMES, newcomer=st.text(max_size=8))
def test_only_the_share_of_who_comes_or_goes_moves(members: set[str], newcomer: str) -> None:
    before, after = HashRing(members - {newcomer}, points=8), HashRing(members | {newcomer}, points=8)
    for key in KEYS[:100]:
        assert after.owner(key) in (before.owner(key), newcomer)


@settings(deadline=None)
@given(members=NAMES, key=st.text(max_size=8), count=st.integers(1, 10))
def test_owners_are_different_and_begin_with_the_owner(members: set[str], key: str, count: int) -> None:
    ring = HashRing(members, points=4)
    owners = ring.owners(key, count)
    assert min(count, len(members)) == len(owners) == len(set(owners))
    assert set(owners) <= members
    assert ring.owner(key) == (owners[0] if owners else None)
    without = HashRing(members - set(owners[:1]), points=4)
    assert owners[1:] == without.owners(key, count)[: len(owners) - 1]


def test_nobody_owns_anything_without_members() -> None:
    assert HashRing([]).owner("x") is None
    assert () == HashRing([]).owners("x", 3)


def test_wrong_use() -> None:
    for arguments in (([5],), ({"a": 0},), ({"a": True},)):
        with pytest.raises(ConfigError):
            HashRing(*arguments)
    with pytest.raises(ConfigError, match="not the str 'one'"):
        HashRing("one")  # would have the members o, n and e
    with pytest.raises(ConfigError, match="must be a list of names, or a dict of weights"):
        HashRing({"one": "10.0.0.1:80"})  # type: ignore[dict-item]  # as `Group.follow` gives them
    with pytest.raises(ConfigError, match="points"):
        HashRing(["a"], points=0)
    with pytest.raises(ConfigError, match="key"):
        HashRing(["a"]).owner(5)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="count"):
        HashRing(["a"]).owners("x", 0)
