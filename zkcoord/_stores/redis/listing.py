"""
Reads the queues or records of many locks from Redis, in one round trip to each node.

A *record* is a versioned value that a *job* (work that only one of several hosts should do) or an election stores under
a lock, as a field of that lock's hash of records. The field's name is the record's path. A *reservation* is held by
names instead of processes. Its records are in the hash of *places* of its *queue lock*, the lock in which its waiters
queue.

A key's *kind* is the word between ``zkcoord:`` and the lock's path, such as ``records:``. A lock's *usual keys*, from
`key_names`, are five: its own key, which has no kind and exists while it is held; its last fencing *token*, a number
that rises with each holder; the waiter for which it is set aside; its queue; and its waiters' entries.

Each script here takes the keys of any number of locks, and replies with a list that has an item for each lock.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from zkcoord._stores.leases.backend import SHARED_OWNER, LockListing, QueueEntry
from zkcoord._stores.redis.backend import _command_header, _evaluate, _pack, _send_pipeline
from zkcoord._stores.redis.client import key_names
from zkcoord._stores.redis.cluster import ClusterConnection
from zkcoord._stores.redis.search import PLACES_KEY_KIND

#: The keys and the arguments of a script for one lock.
type _Request = tuple[list[str], list[str | int]]

# Reads records. KEYS: the hash of records of each lock. ARGV: for each lock, a count and then that many
# paths. A lock's reply has the value of each of its paths, or nil.
_READ_RECORDS = """
local found, at = {}, 1
for i = 1, #KEYS do
  found[i] = redis.call('hmget', KEYS[i], unpack(ARGV, at + 1, at + ARGV[at]))
  at = at + ARGV[at] + 1
end
return found
"""
# Reads queues. KEYS: for each lock, its own key, its last token, its queue, its waiters' entries and its
# members' descriptions. A lock's reply has:
#
# 1. The server's clock in µs.
# 2. The holder, and then each waiter that has not expired, as (id, data, token, sequence number, remaining ms).
# 3. For a semaphore or read/write lock, (id, description) of each holder and waiter.
#
# The lock's own key has the holder's id in 32 characters, and then its data. The id `SHARED_OWNER` stands for a
# semaphore or read/write lock. A waiter's entry has its expiry, two other numbers, and its data.
_READ_QUEUES = f"""
local time = redis.call('time')
local now, found = time[1] * 1000000 + time[2], {{}}
for at = 1, #KEYS, 5 do
  local lock, last_token, line, waiters, members = unpack(KEYS, at, at + 4)
  local queue, holder = {{}}, redis.call('get', lock)
  local owner = holder and string.sub(holder, 1, 32)
  if holder then
    local token = tonumber(redis.call('get', last_token) or 0)
    queue[1] = {{owner, string.sub(holder, 33), token, 0, redis.call('pttl', lock)}}
  end
  local ids = redis.call('zrange', line, 0, -1, 'withscores')
  for i = 1, #ids, 2 do
    local expires, data = string.match(redis.call('hget', waiters, ids[i]) or '', '^(%d+) %d+ %d+ (.*)')
    if expires and tonumber(expires) > now then queue[#queue + 1] = {{ids[i], data, 0, tonumber(ids[i + 1]), 0}} end
  end
  local descriptions = {{}}
  for _, id in ipairs(owner == '{SHARED_OWNER}' and redis.call('hkeys', members) or {{}}) do
    descriptions[#descriptions + 1] = {{id, redis.call('hget', members, id)}}
  end
  found[#found + 1] = {{now, queue, descriptions}}
end
return found
"""
# Reads reservations. ARGV has a count for each lock, which says how it uses the next KEYS. For 0, one key is
# a hash to read. Otherwise, the script counts how many of that many keys exist. A lock's reply is the
# server's clock in µs, and the hash's fields and values or that number.
_READ_RESERVATIONS = """
local time, found, at = redis.call('time'), {}, 1
for i, count in ipairs(ARGV) do
  local hash = count == '0' and redis.call('hgetall', KEYS[at])
  found[i] = {time[1] * 1000000 + time[2], hash or redis.call('exists', unpack(KEYS, at, at + count - 1))}
  at = at + math.max(count, 1)
end
return found
"""


def read_records(connection: Any, paths_by_lock: Mapping[str, Sequence[str]]) -> dict[str, bytes]:
    """Return the raw values of records by path, without missing ones."""

    def request(name: str, keys: list[str]) -> _Request:
        return [_key_of_kind(keys[0], "records")], [len(paths_by_lock[name]), *paths_by_lock[name]]

    replies = _run_for_each(connection, _READ_RECORDS, [*paths_by_lock], request)
    return {
        path: value
        for name, values in replies.items()
        for path, value in zip(paths_by_lock[name], values, strict=True)
        if value
    }


def read_reservations(
    connection: Any, queue_locks: Sequence[str], others: Mapping[str, Sequence[str]]
) -> tuple[dict[str, bytes], int, bool]:
    """
    Return the raw records of reservations by path, the server's time in ms, and whether any key of `others` exists.

    `queue_locks` has the paths of the reservations' queue locks. `others` lets a caller that is about to reserve a path
    check, in the same round trip, that no lock, job or election uses it. It maps the path of a lock to the kinds of key
    that would show such a use.
    """

    def request(name: str, keys: list[str]) -> _Request:
        # A queue lock has no kinds. Its count is therefore 0, which has the script read its hash of places.
        kinds = others.get(name, ())
        lock_key = keys[0]
        script_keys = [
            lock_key.replace("zkcoord:", f"zkcoord:{kind}", 1) for kind in kinds or [PLACES_KEY_KIND]
        ]
        return script_keys, [len(kinds)]

    replies = _run_for_each(connection, _READ_RESERVATIONS, [*queue_locks, *others], request)
    # A reply is the server's clock and a result. A queue lock's result has paths and values in turn.
    words = [word for queue_lock in queue_locks for word in replies[queue_lock][1]]
    values = {path.decode(): value for path, value in zip(words[::2], words[1::2], strict=True)}
    now_us = min((replies[queue_lock][0] for queue_lock in queue_locks), default=0)
    return values, now_us // 1000, any(replies[name][1] for name in others)


def read_queues(connection: Any, names: Sequence[str]) -> dict[str, LockListing]:
    """Return the holder and waiters of each lock, by its path."""

    def request(name: str, keys: list[str]) -> _Request:
        lock, last_token, _, queue_key, waiters = keys
        return [lock, last_token, queue_key, waiters, _key_of_kind(lock, "members")], []

    return {
        name: LockListing(
            [
                QueueEntry(
                    owner.decode(),
                    data,
                    token,
                    sequence,
                    remaining_s=remaining_ms / 1000 if remaining_ms >= 0 else None,
                )
                for owner, data, token, sequence, remaining_ms in queue
            ],
            now_us,
            {owner.decode(): data for owner, data in descriptions},
        )
        for name, (now_us, queue, descriptions) in _run_for_each(
            connection, _READ_QUEUES, names, request
        ).items()
    }


def _key_of_kind(lock_key: str, kind: str) -> str:
    """Return a lock's key of another kind, given its own key. Here, `kind` lacks its colon."""
    return lock_key.replace("zkcoord:", f"zkcoord:{kind}:", 1)


def _run_for_each(
    connection: Any, script: str, names: Sequence[str], request: Callable[[str, list[str]], _Request]
) -> dict[str, Any]:
    """
    Run a script for many locks, and return each lock's reply by its path.

    `request` gets a lock's path and its usual keys, and returns that lock's part of KEYS and ARGV.
    """
    if isinstance(connection, ClusterConnection):
        # The braces make the path a hash tag, so that all keys of a lock are in one hash slot.
        requests = [request(name, key_names(connection, f"{{{name}}}")) for name in names]
        replies = _run_in_cluster(connection, script, requests)
    else:
        replies = _run(connection, script, [request(name, key_names(connection, name)) for name in names])
    return dict(zip(names, replies, strict=True))


def _run(node: Any, script: str, requests: Sequence[_Request]) -> Any:
    """Run a script once on one server, with the keys and arguments of all requests. Return its reply."""
    keys = [key for own_keys, _ in requests for key in own_keys]
    return _evaluate(
        node, script, len(keys), _pack(*keys), [value for _, values in requests for value in values]
    )


def _run_in_cluster(cluster: ClusterConnection, script: str, requests: Sequence[_Request]) -> list[Any]:
    """
    Run a script for each request in a cluster, and return the replies in the order of the requests.

    The keys of a script must be in one hash slot, so each lock gets its own script, in a pipeline to its node.
    """
    # A request is its keys and its arguments. Its first key decides which node gets it.
    request_by_first_key = {request[0][0]: request for request in requests}
    replies: dict[str, Any] = {}
    if len(requests) > 1:
        cluster.load_slots()
        # Keys of nodes that are suspected to have failed are in no group. `on_node` calls the function with a
        # connection to the node that has the given key, and follows redirects.
        for keys in cluster.group_by_node(request_by_first_key):
            node_replies = cluster.on_node(
                keys[0], partial(_pipeline, script, [request_by_first_key[key] for key in keys])
            )
            replies |= {
                key: reply for key, reply in zip(keys, node_replies, strict=True) if reply is not None
            }
    # Keys without a reply are read one by one, which follows a moved hash slot and raises any other error.
    for key in request_by_first_key.keys() - replies.keys():
        replies[key] = cluster.on_node(
            key, partial(_run, script=script, requests=[request_by_first_key[key]])
        )
    # Each script has run for one lock, so its reply has one item.
    return [replies[key][0] for key in request_by_first_key]


def _pipeline(script: str, requests: Sequence[_Request], node: Any) -> list[Any]:
    """
    Run a script for each request in one pipeline, and return the replies.

    An error reply becomes None, except that of the first request, which is raised.
    """
    commands = [
        # The first command loads the script.
        _command_header("EVALSHA" if number else "EVAL", script, len(keys), 3 + len(keys) + len(values))
        + _pack(*keys, *values)
        for number, (keys, values) in enumerate(requests)
    ]
    replies = _send_pipeline(node, commands)
    if isinstance(replies[0], Exception):
        raise replies[0]  # `on_node` takes a normal return as proof that the node has the first key.
    return [None if isinstance(reply, Exception) else reply for reply in replies]
