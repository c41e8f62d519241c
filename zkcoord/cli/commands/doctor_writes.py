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

#: A lock's znode has at least so much data. Quotas can count bytes.
_MEMBER_BYTES = 200


def check_writes(look: ZkAdmin, root: str) -> Iterator[Finding]:
    """Report why no znode can be created in `root`, or in its closest ancestor that exists."""
    path = root
    refusal = _try_create(look, path)
    while isinstance(refusal, NoNodeError) and path != "/":
        path = parent(path)
        refusal = _try_create(look, path)
    if isinstance(refusal, QuotaExceededError):
        text = "a hard quota is used up, so no lock can be taken: delete znodes, or raise it with setquota"
        yield Finding("fault", "writes", text, path_text(path))
    elif isinstance(refusal, NoAuthError):
        text = "the ACL lets this client create no lock here: give --auth-file, or grant CREATE with setAcl"
        yield Finding("fault" if _is_closed(look, path, root) else "note", "writes", text, path_text(path))
    elif not isinstance(refusal, RolledBackError):
        text = (
            f"not checked whether a lock can be created here: the trial ended with {type(refusal).__name__}"
        )
        yield Finding("note", "writes", text, path_text(path))


def _is_closed(look: ZkAdmin, path: str, root: str) -> bool:
    """Whether no client at all can lock in `root`. A monitor may have fewer permissions than the application."""
    answer = reply_if_readable(look.client.get_acls_async(path), look.deadline)
    if answer is None:
        return False
    acls, stat = answer
    built_in = int(path == "/" and not look.client.chroot)  # /zookeeper
    has_children = path == root and stat.numChildren > built_in  # each has its own ACL
    return not has_children and not any(acl.perms & Permissions.CREATE for acl in acls)


def _try_create(look: ZkAdmin, directory: str) -> object:
    """Return the error for a new child of `directory`; `RolledBackError` if the server would have created it."""
    child = f"{directory.rstrip('/')}/zkcoord-doctor-{uuid.uuid4()}"
    transaction = look.client.transaction()
    transaction.create(child, bytes(_MEMBER_BYTES), ephemeral=True)
    transaction.check(f"{child}/missing", 0)
    try:
        return transaction.commit_async().get(timeout=look.deadline.remaining())[0]
    except (KazooException, KazooTimeoutError) as error:
        return error
