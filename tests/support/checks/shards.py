"""Notes of which member of a partitioner has which shard."""

from collections.abc import Callable
from itertools import pairwise

from zkcoord.recipes import Partitioner


class Notes:
    """What members believed: when each term of each shard began, and how long it was believed in."""

    def __init__(self) -> None:
        self.begun: dict[tuple[int, int], float] = {}
        self.ended: dict[tuple[int, int], float] = {}

    def __call__(self, what: str, shard: int, token: int, at: float) -> None:
        (self.begun if what == "begin" else self.ended)[shard, token] = at

    def check(self, foreseen: Callable[[int, int], float] = lambda shard, token: 0.0) -> None:
        """No shard was believed in by two at a time, and its tokens grew."""
        shards = {shard for shard, _ in self.begun}
        for shard in shards:
            terms = sorted((token, at) for (one, token), at in self.begun.items() if one == shard)
            for (token, began), (_, later) in pairwise(terms):
                believed = max(began, self.ended.get((shard, token), 0.0))
                assert believed <= later + foreseen(shard, token), (shard, token)


def all_owned(members: list[Partitioner], shards: int) -> bool:
    owned = [number for member in members for number in member.owned()]
    return sorted(owned) == list(range(shards))
