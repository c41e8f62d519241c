"""
The part of `zkcoord forget` for a partitioner: deletes the record with its number of shards.

A *partitioner* divides work into a fixed number of *shards*, and gives each shard to one of its *members*, which are
processes. The number is stored at the partitioner's path. Below that path are the lock ``members``, and a lock
``shard-…`` for each shard.
"""

from collections.abc import Callable

import click

from zkcoord._lock.records import PARTITIONER_CHILDREN, job_lock_path
from zkcoord._stores.choose import store_for
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.admin import BaseAdmin
from zkcoord.cli.common.shards import ShardOwnership, read_shard_ownerships, shard_paths
from zkcoord.cli.common.stderr import say
from zkcoord.cli.common.views import path_text
from zkcoord.znodes import Record


def forget_shards(admin: BaseAdmin, partitioner: ShardOwnership, confirm: Callable[[str], bool]) -> int:
    """
    Delete a partitioner's record unless a member is running, and return the exit code.

    `confirm` is called with the question for the operator, and returns whether to continue.

    A member shows by holding or waiting for one of the partitioner's locks, and nothing keeps one from starting
    meanwhile. So the locks are checked three times: before the question, to ask none in vain; after it, since the
    operator may have taken long; and after the delete. A member that is found then may have read the number just
    before, so the record is restored, or later members could choose another number.

    Fencing tokens, the numbers that order a lock's holders, keep growing afterwards: on Redis and SQL no lock is
    touched, and ZooKeeper's tokens are those of the whole server.
    """
    path = partitioner.path
    shown_path = path_text(partitioner.path)
    # On Redis and SQL, records are read and written through the store object of some lock. As for the records of a
    # scheduled job, that is the lock ``PATH/lock``.
    store = store_for(admin.store, job_lock_path(partitioner.path))
    locks = {f"{path}/members", *shard_paths(path, partitioner.shards)}
    if not admin.locks_in_use(locks):
        if not confirm(f"Forget that {shown_path} has {partitioner.shards} shards?"):
            return exit_codes.FAILED
        admin.reset_deadline()  # the time for the answer must not count against --timeout
    if admin.locks_in_use(locks):
        say(
            f"nothing was done: {shown_path} has members: stop them first; a killed one counts until it has expired"
        )
        return exit_codes.FAILED
    child_paths = {f"{path}/{name}" for name in store.children(path, admin.deadline)}
    if foreign_paths := sorted(
        child_path for child_path in child_paths - locks if not child_path.startswith(f"{path}/shard-")
    ):
        say(
            f"nothing was done: {path_text(foreign_paths[0])} does not belong to the partitioner: remove it first"
        )
        return exit_codes.FAILED
    for path_to_delete in (*child_paths, path):
        admin.reset_deadline()
        # None means whatever version the record has. A znode stays if it has children.
        store.delete(path_to_delete, None, admin.deadline)
    if admin.locks_in_use(locks):
        # `PARTITIONER_CHILDREN` has the names that may already be below the path.
        store.ensure_record(
            Record(path, "partitioner", shards=int),
            PARTITIONER_CHILDREN,
            admin.deadline,
            shards=partitioner.shards,
        )
    # Read the record again. It is still there if it was just restored, or if its znode has children.
    if any(ownership.shards == partitioner.shards for ownership in read_shard_ownerships(admin, [path])):
        say(f"not forgotten: {shown_path} is in use: stop its members first")
        return exit_codes.FAILED
    click.echo(f"{shown_path}: forgotten")
    return exit_codes.OK
