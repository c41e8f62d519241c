"""Wording that the refusals of several packages share."""

#: Ends the refusal of what needs ZooKeeper, if it is given another store.
ELSEWHERE = (
    "On Redis, use RedisLock, RedisSemaphore or RedisReadWriteLock; on a database, SqlLock, SqlSemaphore or"
    " SqlReadWriteLock. Jobs, elections and @locked take any store, by its client or by one URL: redis://,"
    " postgresql://, mysql:// or sqlite://"
)
