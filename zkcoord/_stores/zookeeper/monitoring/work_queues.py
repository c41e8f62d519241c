"""
Recognizes work queues during a search of the tree for locks, so that the search can skip their items. No I/O.

`recipes.work_queue` defines their layout. Only its *record*, the JSON in its data, makes a znode a work queue. Below
any other znode, the same names of children may well be those of locks.
"""

from zkcoord._lock.members import json_object

#: The value of the field ``recipe`` in a work queue's record.
RECIPE = "work-queue"

#: The children of a work queue that walks leave out: they grow with the backlog, and contain no locks.
ITEM_DIRECTORIES = frozenset(("items", "claims", "dead"))

#: Each consumer holds a read lock at the work queue's path plus this suffix, for as long as it runs.
CONSUMERS_SUFFIX = "/consumers"

#: Idle workers queue at a semaphore with the work queue's path plus this suffix. However long they wait, none is stuck.
IDLE_QUEUE_SUFFIX = f"{CONSUMERS_SUFFIX}/idle"


def is_work_queue(data: bytes) -> bool:
    """Return whether a znode with this data is a work queue, of any version."""
    return RECIPE.encode() in data and (json_object(data) or {}).get("recipe") == RECIPE


def may_have_items(children: list[str]) -> bool:
    """Return whether a znode with these children may be a work queue with items. Only then must its record be read."""
    return not ITEM_DIRECTORIES.isdisjoint(children)
