"""
`RedisParticipantBackend`: stores semaphores and read/write locks on Redis. Each operation is one Lua script.

The holders and waiters of such a lock, its *members*, are stored as one text, the *participant list*. The
scripts only append an *entry* to that text, or replace parts of it; clients decide who holds the lock. In a
new entry, the scripts replace placeholders by a new fencing *token*, a number that only rises, and by an expiry. The
*span* is the time until that expiry; a write keeps the keys for at least that long.

All scripts get three keys. For the lock ``/a``, they are:

1. ``zkcoord:/a``: `SHARED_OWNER`, where a plain lock has its holder's id, and then the list
2. ``zkcoord:token:/a``: the last token
3. ``zkcoord:members:/a``: a hash with the description of each member, by id

A member's *lease* is the time until its entry expires. All three keys expire with the last lease, or much later if
`resize` has set a semaphore's limit.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any

from zkcoord._stores.leases.backend import CHANNEL_CHARS, RESERVED_OWNER, SHARED_OWNER
from zkcoord._stores.leases.participant_backend import (
    ANY_CAPACITY,
    EXPIRY_PLACEHOLDER,
    NO_NOTIFICATIONS,
    PARTICIPANTS_END,
    TOKEN_PLACEHOLDER,
    CapacityCondition,
    ParticipantEdit,
    ParticipantsSnapshot,
)
from zkcoord._stores.redis.backend import FIND_PLACES_LUA, IS_RESERVED_LUA, LEASING_SCRIPTS, _evaluate, _pack
from zkcoord._stores.redis.client import namespace, on_node
from zkcoord._stores.redis.eviction import with_memory_check

# The start of the scripts, which reads the lock's key and the clock. `answer` returns a *snapshot* as one
# string, which a client reads much faster than a list: 1 if the list was written or else 0, the server's
# clock in µs, a space, and the value of the lock's key.
_READ_PRELUDE = """
local lock, last_token, members = unpack(KEYS)
local time = redis.call('time')
local now, held = time[1] * 1000000 + time[2], redis.call('get', lock)
local function digits(number) return string.format('%.0f', number) end
local function answer(is_changed) return is_changed .. digits(now) .. ' ' .. (held or '') end
"""
# The start of the scripts that write. ARGV[1] is the span in µs. `is_roster` says whether the lock's key has a
# participant list: its value then begins with the 32 characters of `SHARED_OWNER`. `fill` replaces the placeholders in
# a new entry; a new token is the clock, but larger than the last token. `save` stores the list, and returns the
# snapshot; it never shortens the lifetime of the keys.
_WRITE_PRELUDE = f"""{_READ_PRELUDE}
local is_roster, token = held and string.sub(held, 1, 32) == '{SHARED_OWNER}', nil
local function fill(text)
  if string.find(text, '{TOKEN_PLACEHOLDER}', 1, true) then
    token = digits(math.max(tonumber(redis.call('get', last_token) or 0) + 1, now))
    text = string.gsub(text, '{TOKEN_PLACEHOLDER}', token)
  end
  return (string.gsub(text, '{EXPIRY_PLACEHOLDER}', digits(now + ARGV[1])))
end
local function save()
  local ms = digits(math.max(math.ceil(ARGV[1] / 1000) + 1, is_roster and redis.call('pttl', lock) or 0))
  redis.call('set', lock, held, 'px', ms)
  if token then redis.call('set', last_token, token, 'px', ms) else redis.call('pexpire', last_token, ms) end
  redis.call('pexpire', members, ms)
  return answer('1')
end
"""
# Appends an entry. ARGV: the span; the member's id, entry and description; a string that the list must contain; the
# header for a new list, or ""; and a `CapacityCondition`, as its maximum and then each string with its cost.
#
# The reply is a snapshot. If a `Reservation` uses the path, that has `RESERVED_OWNER` as the value. The two
# imported pieces of Lua define `is_reserved`, which checks that. With `with_memory_check`, a join can be refused
# by a server that might evict held locks.
_JOIN = with_memory_check(f"""{_WRITE_PRELUDE}
local _, me, entry, data, match, head, most = unpack(ARGV)
local function has_room()
  local sum = 0
  for i = 8, #ARGV, 2 do sum = sum + ARGV[i + 1] * select(2, string.gsub(held, ARGV[i], '')) end
  return sum <= tonumber(most)
end
if not held and head ~= '' then
  {FIND_PLACES_LUA}{IS_RESERVED_LUA}
  if is_reserved() then
    held = '{RESERVED_OWNER}'
    return answer('0')
  end
  held = '{SHARED_OWNER}' .. head .. fill(entry) .. '{PARTICIPANTS_END}'
elseif is_roster and string.find(held, match, 1, true) and not string.find(held, me, 1, true) and has_room() then
  held = string.sub(held, 1, -{len(PARTICIPANTS_END) + 1}) .. fill(entry) .. '{PARTICIPANTS_END}'
else
  return answer('0')
end
if data ~= '' then redis.call('hset', members, me, data) end
return save()
""")
# Notifies waiters; it has no reply. The last of ARGV has the notifications, one to a line: a channel, a space
# and the message. `pcall` ignores a missing permission.
_NOTIFY = r"""
for channel, message in string.gmatch(ARGV[#ARGV], '(%S+) ([^\n]+)') do redis.pcall('publish', channel, message) end
"""
# Replaces parts of the list. ARGV: the span; the member's id, old text, new text and description of each
# `ParticipantEdit`; and the notifications, which are sent only if an edit applies. The reply is a snapshot.
#
# A Redis that is full refuses a command that may need memory only if the script has not written yet. So the script
# begins with an empty HDEL, and holders keep their leases. An edit leaves the list about as long as it was.
_APPLY_EDITS = f"""{_WRITE_PRELUDE}
local is_changed = false
redis.call('hdel', members, '')
for i = 2, is_roster and #ARGV - 1 or 0, 4 do
  local id, old, new, data = unpack(ARGV, i, i + 3)
  local first, last = string.find(held, old, 1, true)
  if first then
    held, is_changed = string.sub(held, 1, first - 1) .. fill(new) .. string.sub(held, last + 1), true
    if new == '' then redis.call('hdel', members, id) elseif data ~= '' then redis.call('hset', members, id, data) end
  end
end
if not is_changed then return answer('0') end
{_NOTIFY}
return save()
"""
# This script renews leases. Where necessary, `_evaluate` checks the server's replicas before it runs such a script.
LEASING_SCRIPTS.add(_APPLY_EDITS)
#: Only reads. It has no ARGV, and the reply is a snapshot.
_SNAPSHOT = f"{_READ_PRELUDE} return answer('0')"
# Deletes the list and the descriptions if the lock's key is exactly ARGV[1]. The reply is 1 if it was, else 0.
#
# The last token is deleted, too, since the next token will be the clock. But a token that is ahead of the
# clock is kept, for as long as a plain lock would keep it.
_DELETE_IF_UNCHANGED = f"""{_READ_PRELUDE}
if held ~= ARGV[1] then return 0 end
if tonumber(redis.call('get', last_token) or 0) < now then
  redis.call('del', lock, members, last_token)
else
  redis.call('del', lock, members)
  redis.call('expire', last_token, 86400)
end
return 1
"""
#: ARGV: the ids of members. The reply has the description of each, or "".
_DESCRIPTIONS = """
local found = {}
for i = 1, #ARGV do found[i] = redis.call('hget', KEYS[3], ARGV[i]) or '' end
return found
"""


class RedisParticipantBackend:
    """The `ParticipantBackend` of Redis. `name` is always a lock's path."""

    def join(
        self,
        connection: Any,
        name: str,
        entry: ParticipantEdit,
        span_us: int,
        *,
        match: str,
        header: str,
        condition: CapacityCondition = ANY_CAPACITY,
    ) -> ParticipantsSnapshot:
        """
        Append ``entry.new`` to the list, and return the path's state afterwards.

        The list must contain `match`, meet `condition`, and not have this member yet. If the path is
        free, begin a list with `header`, unless that is empty. In all other cases, change nothing.
        """
        costs = [word for pair in condition.costs.items() for word in pair]
        # The entry's `owner` is the member's id, `new` is its text for the list, and `data` is its description.
        values = span_us, entry.owner, entry.new, entry.data, match, header, condition.max_cost, *costs
        return _parse_snapshot(_run(connection, _JOIN, name, *values))

    def apply_edits(
        self,
        connection: Any,
        name: str,
        edits: Sequence[ParticipantEdit],
        span_us: int,
        notified: Mapping[str, int] = NO_NOTIFICATIONS,
    ) -> ParticipantsSnapshot:
        """
        Apply each edit whose old text is still in the list, and return the path's state afterwards.

        If any edit applies, notify the waiters in `notified`, which has tokens by id.
        """
        # An edit is a tuple of the member's id, the old text, the new text and the description.
        words = [word for edit in edits for word in edit]
        return _parse_snapshot(
            _run(connection, _APPLY_EDITS, name, span_us, *words, _notification_lines(connection, notified))
        )

    def max_edits(self, connection: Any) -> int:
        """Return how many edits one call of `apply_edits` may have. The caller splits longer lists."""
        return 256  # the server serves nobody else while a script runs

    def read(self, connection: Any, name: str) -> ParticipantsSnapshot:
        """Return what the path has now, with the server's time."""
        return _parse_snapshot(_run(connection, _SNAPSHOT, name))

    def delete_if_unchanged(self, connection: Any, name: str, text: str, owners: Collection[str]) -> bool:
        """Delete the list and all descriptions if the list is exactly `text`. Return whether it was."""
        # `owners` is not needed here, since one hash has all descriptions.
        return bool(_run(connection, _DELETE_IF_UNCHANGED, name, SHARED_OWNER + text))

    def descriptions(self, connection: Any, name: str, owners: Sequence[str]) -> Mapping[str, bytes]:
        """Return the descriptions of members by id. A missing description is empty."""
        return dict(zip(owners, _run(connection, _DESCRIPTIONS, name, *owners), strict=True))

    def notify(self, connection: Any, name: str, tokens: Mapping[str, int]) -> None:
        """Send each waiter in `tokens` its id and token, if its process listens."""
        _run(connection, _NOTIFY, name, _notification_lines(connection, tokens))


def _notification_lines(connection: Any, notified: Mapping[str, int]) -> str:
    """Return the argument for `_NOTIFY` that sends each waiter its id and token."""
    # A waiter's process listens on a channel that is named after the first characters of the waiter's id.
    return "\n".join(
        f"{namespace(connection)}wake:{owner[:CHANNEL_CHARS]} {owner} {notified[owner]}" for owner in notified
    )


def _parse_snapshot(reply: bytes) -> ParticipantsSnapshot:
    """Parse a snapshot that a script has returned."""
    flag_and_time, _, lock_value = reply.decode(errors="replace").partition(" ")
    # The fields are the owner, the list, the server's clock, and whether the list was written.
    return ParticipantsSnapshot(
        lock_value[: len(SHARED_OWNER)],
        lock_value[len(SHARED_OWNER) :],
        int(flag_and_time[1:]),
        flag_and_time[0] == "1",
    )


def _run(connection: Any, script: str, name: str, *values: str | int) -> Any:
    """Run a script with a lock's three keys, and return its reply."""
    # `on_node` passes the connection to the lock's server, and the keys of a plain lock. The first two of those are the
    # lock's own key and that of the last token.
    reply = on_node(connection, name, lambda node, keys: _evaluate(node, script, 3, _keys(*keys[:2]), values))
    # Report the reply to the pool, which gives an operation with several requests more time after each.
    connection.zkcoord_on_answer()
    return reply


@lru_cache(maxsize=1024)
def _keys(lock: str, last_token: str) -> bytes:
    """Return a lock's three keys in Redis's protocol."""
    return _pack(lock, last_token, lock.replace("zkcoord:", "zkcoord:members:", 1))
