"""
`RedisRecords`: records and listings on Redis.

The records of the lock ``/a`` are the hash ``zkcoord:records:/a``, which does not expire. In a cluster, it has the
lock's hash tag. A field is a path; its value is the version, the time in ms and the data, with spaces between them.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from zkcoord._lock.records import Stored
from zkcoord._stores.leases.backend import LATER_WRITES, Listing, Writer, escape, unescape
from zkcoord._stores.redis import listing, search
from zkcoord._stores.redis.backend import LINE, _evaluate, _pack
from zkcoord._stores.redis.client import on_node

# KEYS[6] is the hash of the records. `set` writes one with the server's time. A missing one has the version 0.
_RECORDS = f"""{LINE}
local records = KEYS[6]
local function set(path, version, data)
  redis.call('hset', records, path, version .. ' ' .. digits(now / 1000) .. ' ' .. data)
end
local function version_of(path) return string.match(redis.call('hget', records, path) or '0', '^%d+') end
"""
_READ = "return redis.call('hmget', KEYS[6], unpack(ARGV))"
_PATHS = "return redis.call('hkeys', KEYS[6])"
# Compare and set. The answer is whether the record has the new version, which a repeated step finds, too.
_PUT = f"""{_RECORDS}
local path, seen, version, data = unpack(ARGV)
if version_of(path) == seen then set(path, version, data) end
return version_of(path) == version and 1 or 0
"""
# ARGV: a path, and the version that it must have, or 0. The answer is whether the record is gone.
_REMOVE = f"""{_RECORDS}
if ARGV[2] == '0' or version_of(ARGV[1]) == ARGV[2] then redis.call('hdel', records, ARGV[1]) end
return version_of(ARGV[1]) == '0' and 1 or 0
"""
# ARGV: the fields of `Writer`, the number of records, a path and data for each, and then the paths to delete.
#
# 1. Check that the writer holds the lock; or, without an owner, that its token is still the last.
# 2. If not, write nothing. The step has worked all the same if the first record has its version: it is a repetition.
# 3. Otherwise write the records that no later write of this hold has set, and delete the old ones.
_WRITE = f"""{_RECORDS}
if me == '' and digits(token()) ~= ARGV[2] or me ~= '' and redis.call('getrange', lock, 0, 31) ~= me then
  return version_of(ARGV[5] or '') == ARGV[3] and 1 or 0
end
local last = 4 + 2 * ARGV[4]
for i = 5, last, 2 do
  local later = version_of(ARGV[i]) - ARGV[3]
  if later <= 0 or later > {LATER_WRITES} then set(ARGV[i], ARGV[3], ARGV[i + 1]) end
end
for i = last + 1, #ARGV do redis.call('hdel', records, ARGV[i]) end
return 1
"""
# ARGV: a new id, and a token. If that token holds the lock, overwrite the id. SETRANGE keeps the expiry.
_DISOWN = f"""{LINE}
return redis.call('exists', lock) == 1 and digits(token()) == ARGV[2] and redis.call('setrange', lock, 0, me) or 0
"""


class RedisRecords:
    """The `Records` of Redis."""

    def read(
        self, connection: Any, name: str, paths: Sequence[str], is_fresh: bool = False
    ) -> list[Stored | None]:
        return [_stored(value) if value else None for value in _run(connection, _READ, name, *paths)]

    def read_many(self, connection: Any, wanted: Mapping[str, Sequence[str]]) -> dict[str, Stored]:
        return {path: _stored(value) for path, value in listing.records(connection, wanted).items()}

    def paths(self, connection: Any, name: str) -> list[str]:
        return [path.decode() for path in _run(connection, _PATHS, name)]

    def put(self, connection: Any, name: str, path: str, seen: int, version: int, data: bytes) -> bool:
        if not seen and name == f"{path}/lock":  # a new job
            search.add_to_index(connection, name)
        return bool(_run(connection, _PUT, name, path, seen, version, escape(data)))

    def remove(self, connection: Any, name: str, path: str, seen: int) -> bool:
        is_gone = bool(_run(connection, _REMOVE, name, path, seen))
        if is_gone and name == f"{path}/lock":
            search.remove_from_index(connection, name)
        return is_gone

    def write(
        self, connection: Any, name: str, by: Writer, values: dict[str, bytes], old: Collection[str]
    ) -> bool:
        pairs = [word for path, data in values.items() for word in (path, escape(data))]
        return bool(_run(connection, _WRITE, name, *by, len(values), *pairs, *old))

    def queues(self, connection: Any, names: Sequence[str]) -> dict[str, Listing]:
        return listing.queues(connection, names)

    def disown(self, connection: Any, name: str, token: int, owner: str) -> bool:
        return bool(_run(connection, _DISOWN, name, owner, token))

    def held(self, connection: Any, prefix: str) -> set[str]:
        return search.held(connection, prefix)

    def with_records(self, connection: Any, prefix: str, is_repeated: bool = False) -> set[str]:
        return search.with_records(connection, prefix, is_repeated)


def _stored(value: bytes) -> Stored:
    version, changed_ms, data = value.decode().split(" ", 2)
    return Stored(unescape(data), int(version), int(changed_ms))


def _run(connection: Any, script: str, name: str, *values: str | int) -> Any:
    def ask(node: Any, keys: list[str]) -> Any:
        records = keys[0].replace("zkcoord:", "zkcoord:records:", 1)
        return _evaluate(node, script, len(keys) + 1, _pack(*keys, records), values)

    return on_node(connection, name, ask)
