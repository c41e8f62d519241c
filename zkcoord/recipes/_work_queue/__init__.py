"""
The parts of `zkcoord.recipes.work_queue`, whose docstring shows the znodes. Begin with `finder_async`.

A *claim* is an ephemeral znode that gives an item to one consumer. A *claimer* is one call that searches for an item.

1. A producer creates a sequential znode in the directory of the item's priority (`layout_async`).
2. A consumer lists the claims, the priorities and their items, and watches them (`items_async`).
3. It picks the first item that is due and has no claim. If there is none, it waits for a change (`finder_async`). Its
   claimers share the listings, and one of them waits for all (`shared_reads_async`).
4. It creates the item's claim (`claims_async`), under a read lock, whose loss shows that the claim is lost. Only one
   consumer can create the claim. The others go back to step 3, and pick at random from more of the first items.
5. The user works on the item (`claimed_item_async`).
6. One transaction deletes the claim, and deletes, keeps or renames the item (`claims_async.ItemDisposition`). If the
   consumer dies instead, the claim ends with its session.

`pool_async` repeats steps 3 to 6 for ``run``, with `worker_async` and `idle_pools_async`.

`dead_async` revives and discards dead letters. `old_items_async` converts a queue of version 1.
"""
