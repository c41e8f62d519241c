"""Reads the queues or records of many locks in one round trip to each node."""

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

# KEYS has the hash of records of each lock. ARGV has, for each lock, a number and then so many paths.
_RECORDS = """
local found, at = {}, 1
for i = 1, #KEYS do
  found[i] = redis.call('hmget', KEYS[i], unpack(ARGV, at + 1, at + ARGV[at]))
  at = at + ARGV[at] + 1
end
return found
"""
# KEYS has five keys for each lock. Its answer has the clock, the holder with its token, each waiter whose place has not
# expired with its ticket, and the descriptions of a roster's members.
_QUEUES = f"""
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
# ARGV has a number for each lock. For 0, its next key is a hash to read. Otherwise, count which of so many keys exist.
_PLACES = """
local time, found, at = redis.call('time'), {}, 1
for i, count in ipairs(ARGV) do
  local hash = count == '0' and redis.call('hgetall', KEYS[at])
  found[i] = {time[1] * 1000000 + time[2], hash or redis.call('exists', unpack(KEYS, at, at + count - 1))}
  at = at + math.max(count, 1)
end
return found
"""


def read_records(connection: Any, wanted: Mapping[str, Sequence[str]]) -> dict[str, bytes]:
    """Return the raw values of records by path, without missing ones. `wanted` has their paths by lock."""

    def request(name: str, keys: list[str]) -> _Request:
        return [_of_kind(keys[0], "records")], [len(wanted[name]), *wanted[name]]

    answers = _run_for_each(connection, _RECORDS, [*wanted], request)
    return {
        path: value
        for name, values in answers.items()
        for path, value in zip(wanted[name], values, strict=True)
        if value
    }


def read_reservations(
    connection: Any, lines: Sequence[str], others: Mapping[str, Sequence[str]]
) -> tuple[dict[str, bytes], int, bool]:
    """
    Return the raw records of reservations by path, the time in ms, and whether any key of `others` exists.

    `others` has kinds of key by lock.
    """

    def request(name: str, keys: list[str]) -> _Request:
        kinds = others.get(name, ())
        return [keys[0].replace("zkcoord:", f"zkcoord:{kind}", 1) for kind in kinds or [PLACES_KEY_KIND]], [
            len(kinds)
        ]

    answers = _run_for_each(connection, _PLACES, [*lines, *others], request)
    words = [word for line in lines for word in answers[line][1]]
    values = {path.decode(): value for path, value in zip(words[::2], words[1::2], strict=True)}
    now_us = min((answers[line][0] for line in lines), default=0)
    return values, now_us // 1000, any(answers[name][1] for name in others)


def read_queues(connection: Any, names: Sequence[str]) -> dict[str, LockListing]:
    """As `RecordBackend.read_queues`."""

    def request(name: str, keys: list[str]) -> _Request:
        lock, last_token, _, line, waiters = keys
        return [lock, last_token, line, waiters, _of_kind(lock, "members")], []

    return {
        name: LockListing(
            [
                QueueEntry(
                    owner.decode(), data, token, ticket, remaining_s=left_ms / 1000 if left_ms >= 0 else None
                )
                for owner, data, token, ticket, left_ms in queue
            ],
            now_us,
            {owner.decode(): data for owner, data in descriptions},
        )
        for name, (now_us, queue, descriptions) in _run_for_each(connection, _QUEUES, names, request).items()
    }


def _of_kind(lock_key: str, kind: str) -> str:
    return lock_key.replace("zkcoord:", f"zkcoord:{kind}:", 1)


def _run_for_each(
    connection: Any, script: str, names: Sequence[str], request: Callable[[str, list[str]], _Request]
) -> dict[str, Any]:
    """Run a script that has an answer for each lock. `request` gets a lock's name and keys."""
    if isinstance(connection, ClusterConnection):
        requests = [request(name, key_names(connection, f"{{{name}}}")) for name in names]
        answers = _run_in_cluster(connection, script, requests)
    else:
        answers = _run(connection, script, [request(name, key_names(connection, name)) for name in names])
    return dict(zip(names, answers, strict=True))


def _run(node: Any, script: str, requests: Sequence[_Request]) -> Any:
    keys = [key for own_keys, _ in requests for key in own_keys]
    return _evaluate(
        node, script, len(keys), _pack(*keys), [value for _, values in requests for value in values]
    )


def _run_in_cluster(cluster: ClusterConnection, script: str, requests: Sequence[_Request]) -> list[Any]:
    """The keys of a script must be in one slot, so each lock gets its own, in a pipeline to its node."""
    by_key = {request[0][0]: request for request in requests}
    answers: dict[str, Any] = {}
    if len(requests) > 1:
        cluster.load_slots()
        for keys in cluster.group_by_node(by_key):
            found = cluster.on_node(keys[0], partial(_pipeline, script, [by_key[key] for key in keys]))
            answers |= {key: answer for key, answer in zip(keys, found, strict=True) if answer is not None}
    # Keys without an answer are read one by one, which follows a moved hash slot and raises any other error.
    for key in by_key.keys() - answers.keys():
        answers[key] = cluster.on_node(key, partial(_run, script=script, requests=[by_key[key]]))
    return [answers[key][0] for key in by_key]


def _pipeline(script: str, requests: Sequence[_Request], node: Any) -> list[Any]:
    """Return the answer to each request; None for an error, unless it is the first."""
    commands = [
        # The first command loads the script.
        _command_header("EVALSHA" if number else "EVAL", script, len(keys), 3 + len(keys) + len(values))
        + _pack(*keys, *values)
        for number, (keys, values) in enumerate(requests)
    ]
    answers = _send_pipeline(node, commands)
    if isinstance(answers[0], Exception):
        raise answers[0]  # `on_node` takes an answer as proof that the node has the first key.
    return [None if isinstance(answer, Exception) else answer for answer in answers]
