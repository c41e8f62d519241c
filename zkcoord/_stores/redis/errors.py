"""Classifies the errors of Redis by their codes, and lists the permissions that a restricted user needs."""

import re

from zkcoord._stores.leases.error_kinds import ErrorKind, describe_error

#: All commands that zkcoord and its scripts send.
COMMANDS = (
    "eval evalsha time exists del get mget set getrange setrange expire pexpire pttl scan"
    " hget hgetall hmget hset hdel hkeys zadd zrem zrange zrank zscore publish subscribe pubsub|numsub"
    " info select asking cluster|slots cluster|myid"
).split()

#: The error codes and exception classes of each kind. redis-py turns the codes that it knows into classes,
#: and leaves the others at the start of the text. Redis 6 has the code of an error in a script after a dash.
_CODES = {
    ErrorKind.STARTING: "LOADING BusyLoadingError",
    # zkcoord raises this to refuse a lock on a server that is about to evict keys. The connection stays usable.
    ErrorKind.BLOCKED: "EvictingError",
    ErrorKind.NO_PERMISSION: "NOPERM NoPermissionError",
    # A setting is wrong.
    ErrorKind.REFUSED: "NOAUTH WRONGPASS NOPROTO DENIED CROSSSLOT AuthenticationError InvalidResponse"
    " AuthenticationWrongNumberOfArgsError ClusterCrossSlotError",
    # A failover, a script of another client, slots that move, or no memory (OOM) or disk space (MISCONF).
    ErrorKind.OUTAGE: "READONLY MASTERDOWN NOREPLICAS CLUSTERDOWN TRYAGAIN BUSY MOVED ASK ReadOnlyError MasterDownError"
    " ClusterDownError TryAgainError MovedError AskError OOM OutOfMemoryError MISCONF",
}
_KINDS_BY_CODE = {code: kind for kind, codes in _CODES.items() for code in codes.split()}

# These errors are known only by their text, since they have only the code ERR, or come from TLS.
_NO_PERMISSION = re.compile("executing the script can't|ACL failure in script")
_REFUSED = re.compile(
    "DB index is out of range|without any password configured|Client names cannot|unknown command"
    "|SELECT is not allowed|certificate verify failed|No cipher can be selected"
    "|WRONG_VERSION_NUMBER|ALERT_(CERTIFICATE|UNKNOWN_CA|BAD_CERT|PROTOCOL)|PEM lib|KEY_VALUES|NO_CERTIFICATE"
)
#: Errors that pass by themselves, and so count as an outage.
_TRANSIENT = re.compile("(?i)max number of clients|max concurrent|too many connections|try again")


def classify(error: Exception) -> ErrorKind:
    """
    Return the kind of an error from a connect or a command, which decides whether it is retried.

    An error reply that is not known is `ErrorKind.UNKNOWN`. Any other unknown error, as of the network, is an outage.
    """
    class_names = [kind.__name__ for kind in type(error).__mro__]
    # This is the name of the error's class, and its text.
    text = describe_error(error)
    for code in (*class_names, *re.findall(r"(?:^| -)([A-Z]{3,})\b", str(error))):
        if code in _KINDS_BY_CODE:
            return _KINDS_BY_CODE[code]
    if _NO_PERMISSION.search(text):
        return ErrorKind.NO_PERMISSION
    if _REFUSED.search(text):
        return ErrorKind.REFUSED
    return (
        ErrorKind.UNKNOWN
        if "ResponseError" in class_names and not _TRANSIENT.search(text)
        else ErrorKind.OUTAGE
    )


def grant_commands(user: str, namespace: str) -> str:
    """Return a hint with the ACL commands that give a user all that zkcoord needs, and take nothing away."""
    # The names of all of zkcoord's keys (``~``) and channels (``&``) begin with the namespace.
    rules = (" ".join(f"+{command}" for command in COMMANDS), f"~{namespace}*", f"&{namespace}*")
    return (
        "A permission is missing. Redis refuses the pattern for keys or channels if the user has them all, which is"
        " harmless; ask the administrator to run: "
        + "\n".join(f"ACL SETUSER {user} {rule}" for rule in rules)
    )
