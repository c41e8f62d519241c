"""The part of `zkcoord forget` for a partitioner: delete its number of shards."""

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


def forget_shards(look: BaseAdmin, found: ShardOwnership, may: Callable[[str], bool]) -> int:
    """
    Delete the record unless a member runs, and return the exit code. `may` gets the question for the operator.

    No lock is touched on Redis and SQL, and ZooKeeper's tokens are those of the whole server, so tokens keep growing.
    """
    path = found.path
    shown = path_text(found.path)
    store = store_for(look.store, job_lock_path(found.path))
    locks = {f"{path}/members", *shard_paths(path, found.shards)}
    if not look.locks_in_use(locks):
        if not may(f"Forget that {shown} has {found.shards} shards?"):
            return exit_codes.FAILED
        look.reset_deadline()
    if look.locks_in_use(locks):  # again: the question may have taken long
        say(
            f"nothing was done: {shown} has members: stop them first; a killed one counts until it has expired"
        )
        return exit_codes.FAILED
    below = {f"{path}/{name}" for name in store.children(path, look.deadline)}
    if others := sorted(one for one in below - locks if not one.startswith(f"{path}/shard-")):
        say(f"nothing was done: {path_text(others[0])} does not belong to the partitioner: remove it first")
        return exit_codes.FAILED
    for one in (*below, path):
        look.reset_deadline()
        store.delete(one, None, look.deadline)  # a znode stays if it has children
    if look.locks_in_use(locks):  # a new member may have checked the number just before the delete
        store.ensure_record(
            Record(path, "partitioner", shards=int), PARTITIONER_CHILDREN, look.deadline, shards=found.shards
        )
    if any(one.shards == found.shards for one in read_shard_ownerships(look, [path])):
        say(f"not forgotten: {shown} is in use: stop its members first")
        return exit_codes.FAILED
    click.echo(f"{shown}: forgotten")
    return exit_codes.OK
