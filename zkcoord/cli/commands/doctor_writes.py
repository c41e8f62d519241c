"""Checks for `zkcoord doctor` whether ZooKeeper would create a lock's znodes, with a transaction that always fails."""

import uuid
from collections.abc import Iterator

from kazoo.exceptions import KazooException, NoAuthError, NoNodeError, QuotaExceededError, RolledBackError
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.security import Permissions

from zkcoord._core.paths import parent
from zkcoord._stores.zookeeper.monitoring.requests import reply_if_readable
from zkcoord.cli.commands.doctor_rules import Finding
from zkcoord.cli.common.admin import ZkAdmin
from zkcoord.cli.common.views import path_text

#: The minimum size of the data in the znode of a holder or waiter. The trial has that size, since quotas can count
#: bytes.
_MEMBER_BYTES = 200


def check_writes(admin: ZkAdmin, root: str) -> Iterator[Finding]:
    """
    Yield a finding if no znode can be created in `root`, or if that cannot be checked.

    If `root` does not exist, its closest ancestor that exists is checked instead.
    """
    path = root
    refusal = _try_create(admin, path)
    while isinstance(refusal, NoNodeError) and path != "/":
        path = parent(path)
        refusal = _try_create(admin, path)
    if isinstance(refusal, QuotaExceededError):
        text = "a hard quota is used up, so no lock can be taken: delete znodes, or raise it with setquota"
        # A `Finding` has a level ("fault" is the worst), the name of the check, a text, and what it is about.
        yield Finding("fault", "writes", text, path_text(path))
    elif isinstance(refusal, NoAuthError):
        text = "the ACL lets this client create no lock here: give --auth-file, or grant CREATE with setAcl"
        yield Finding(
            "fault" if _is_closed_to_all_clients(admin, path, root) else "note",
            "writes",
            text,
            path_text(path),
        )
    elif not isinstance(refusal, RolledBackError):
        text = (
            f"not checked whether a lock can be created here: the trial ended with {type(refusal).__name__}"
        )
        yield Finding("note", "writes", text, path_text(path))


def _is_closed_to_all_clients(admin: ZkAdmin, path: str, root: str) -> bool:
    """
    Return whether no client at all can create a lock in `root`; False if the ACL cannot be read.

    `path` is `root`, or its closest ancestor that exists. That this client was refused there proves little, since a
    monitor may have fewer permissions than the application.
    """
    reply = reply_if_readable(admin.client.get_acls_async(path), admin.deadline)
    if reply is None:
        return False
    acls, stat = reply
    built_in_children = int(path == "/" and not admin.client.chroot)  # the znode /zookeeper
    # Each child has its own ACL, which may allow locks. The children of an ancestor do not count: they are not in
    # `root`.
    has_children = path == root and stat.numChildren > built_in_children
    return not has_children and not any(acl.perms & Permissions.CREATE for acl in acls)


def _try_create(admin: ZkAdmin, directory: str) -> object:
    """
    Try to create a child of `directory`, in a transaction whose second operation always fails.

    Return the error of the create. It is `RolledBackError` if the server would have created the child.
    """
    child = f"{directory.rstrip('/')}/zkcoord-doctor-{uuid.uuid4()}"
    transaction = admin.client.transaction()
    transaction.create(child, bytes(_MEMBER_BYTES), ephemeral=True)
    transaction.check(f"{child}/missing", 0)
    try:
        # kazoo returns the error of each operation as a value. The first is that of the create.
        return transaction.commit_async().get(timeout=admin.deadline.remaining())[0]
    except (KazooException, KazooTimeoutError) as error:
        return error
