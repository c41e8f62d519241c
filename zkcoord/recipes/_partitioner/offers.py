"""
Chooses the members that help with a partitioner's failing shards. No I/O.

The owner of a failing shard names it in its data as a member, and goes on trying: the helper may be of a release that
knows no offers. One member that names none also runs for that shard. The election decides between the two.

The shares themselves stay, so a shard that fails everywhere moves no other. If most members name shards, only the
*sick* ones are helped, which name most of their own, and all others help. If most members are sick, the fault is
shared, and nobody helps: the first to recover would get the work of all.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping

#: A shard is failing from an error after which its election pauses for longer than this: the fifth in a row.
LONG_PAUSE_S = 1.0

#: For so many seconds after such an error, the shard is offered, unless a call shows that it works.
OFFER_DURATION_S = 300.0

#: The data of a member with failing shards: one bit for each.
_FAILING = re.compile(r"failing ([0-9a-f]+)")


def encode_offer(failing: Iterable[int]) -> str:
    """Return the data of a member that offers these shards."""
    bits = sum(1 << number for number in failing)
    return f"failing {bits:x}" if bits else ""


def shards_offered_to(id: str, owners: Mapping[int, str], members: Mapping[str, str]) -> set[int]:
    """Return the shards of others for which a member also runs. `members` has the data of each."""
    failing = {one: int(found[1], 16) for one, data in members.items() if (found := _FAILING.fullmatch(data))}
    # Not always: a member without failing shards is the better helper, and the one that members of 2.3.0 choose.
    if 2 * len(failing) > len(members):
        shard_counts = Counter(owners.values())
        failing = {
            member: bits for member, bits in failing.items() if 2 * bits.bit_count() > shard_counts[member]
        }
    helpers = sorted(members.keys() - failing.keys())
    if id not in helpers or len(helpers) < len(failing):
        return set()
    # Deal out all their shards, so that none changes its helper when another one begins to fail.
    theirs = [number for number, one in owners.items() if one in failing]
    dealt = theirs[helpers.index(id) :: len(helpers)]
    return {number for number in dealt if failing[owners[number]] >> number & 1}
