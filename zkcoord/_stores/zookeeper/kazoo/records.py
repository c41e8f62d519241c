"""
Adds what kazoo lacks: what its exceptions mean for a request, the request that creates a container, and full paths.

A *full path* begins with the client's chroot, the znode that the client sees as ``/``.
"""

from collections.abc import Iterable

from kazoo import exceptions
from kazoo.client import KazooClient
from kazoo.protocol.serialization import Create2

#: The request was not answered: the connection is lost, or the server is about to close it because the session has
#: ended or moved, or because the server has lost its quorum. Every other exception is an answer to the request. After a
#: `ConnectionClosedError`, the request was certainly not sent.
NO_REPLY_ERRORS = (
    exceptions.ConnectionLoss,
    exceptions.SessionExpiredError,
    exceptions.ConnectionClosedError,
    exceptions.AuthFailedError,
    exceptions.SessionMovedError,
    exceptions.UnknownSessionError,
    exceptions.NotReadOnlyCallError,
)

#: After these errors, the request certainly had no effect.
NOT_APPLIED_ERRORS = (
    exceptions.ThrottledOpError,
    exceptions.NoAuthError,
    exceptions.InvalidACLError,
    exceptions.NoNodeError,
    exceptions.QuotaExceededError,
)

#: The server is overloaded; the same request may succeed a moment later.
OVERLOAD_ERRORS = (
    exceptions.ThrottledOpError,
    exceptions.OperationTimeoutError,
    exceptions.RequestTimeoutError,
)

#: The server has refused the request for now, without applying it: throttling, a hard quota, or the full disk or memory
#: of `zkcoord serve`.
TRANSIENT_ERRORS = exceptions.ThrottledOpError, exceptions.QuotaExceededError, exceptions.SystemZookeeperError

#: The longest request, header included, that a server accepts with the default ``jute.maxbuffer``.
DEFAULT_MAX_REQUEST_BYTES = 1_048_575


class CreateContainer(Create2):
    """Create a znode that the server deletes after its last child (``OpCode.createContainer``, ZooKeeper 3.5.1)."""

    type = 19  # the request's opcode
    FLAGS = 4  # the `flags` to create it with: ZooKeeper's ``CreateMode.CONTAINER``


def transaction_error_of(results: Iterable[object]) -> Exception | None:
    """
    Return the error that made a transaction fail, or None if it succeeded.

    `results` has the result of each operation. If one operation fails, all the others report errors too, which only say
    that they were not applied.
    """
    failures = [result for result in results if isinstance(result, Exception)]
    follow_up_errors = exceptions.RolledBackError | exceptions.RuntimeInconsistency
    causes = [failure for failure in failures if not isinstance(failure, follow_up_errors)]
    return next(iter(causes or failures), None)


def with_denied_znode(error: Exception, znode: str, permission: str) -> Exception:
    """
    Return `error`. If it is a `NoAuthError` without a message, first give it a message that names the ACL.

    `znode` is the full path of the znode whose ACL has refused the request, and `permission` is what it denies.
    """
    if isinstance(error, exceptions.NoAuthError) and not error.args:
        error.args = (f"the ACL of {znode} denies {permission}",)
    return error


def full_path(client: KazooClient, path: str) -> str:
    """Return a path with the client's chroot, as the server knows it."""
    chroot: str = client.chroot or ""
    return f"{chroot}{path}" if path != "/" else (chroot or "/")
