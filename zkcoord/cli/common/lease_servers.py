"""What commands read if their hosts are the URL of Redis or a database."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from zkcoord._lock.members import LockView, Member
from zkcoord.cli.common.access import make_server
from zkcoord.cli.common.look import patience
from zkcoord.cli.common.options import Settings
from zkcoord.leases.server import LeaseServer
from zkcoord.leases.store import ask, queue
from zkcoord.znodes import Deadline


@contextmanager
def visiting(settings: Settings) -> Iterator[LeaseServer]:
    """As `acting`, for a URL."""
    server = make_server(settings)
    server.driver.check_exists(server.client)
    with patience(settings) as begin:
        queue(server, "/", settings.timeout)
        begin()
        yield server


def locks_under(server: LeaseServer, root: str, deadline: Deadline) -> Iterator[LockView]:
    """Yield the locks that are held, with their waiters."""
    names = ask(server, partial(server.records.held, prefix=root), deadline.remaining(), each_s=float("inf"))
    for path in sorted(names):
        if _is_under(path, root) and (members := queue(server, path, deadline.remaining())):
            yield LockView(path, server.driver.name, members, sum(not one.holds for one in members))


def jobs_under(server: LeaseServer, root: str, deadline: Deadline) -> list[str]:
    """Return the paths at which there may be jobs."""
    names = ask(
        server, partial(server.records.with_records, prefix=root), deadline.remaining(), each_s=float("inf")
    )
    paths = (name.removesuffix("/lock") for name in names if name.endswith("/lock"))
    return sorted(path for path in paths if _is_under(path, root))


def job_data(server: LeaseServer, path: str, deadline: Deadline) -> bytes:
    """Return the record of a job; empty if there is none."""
    (found,) = ask(
        server, partial(server.records.read, name=f"{path}/lock", paths=[path]), deadline.remaining()
    )
    return found.data if found else b""


def job_records(server: LeaseServer, path: str, below: str, deadline: Deadline) -> list[bytes]:
    """Return the record of a job and one below it, as `job_data`."""
    read = partial(server.records.read, name=f"{path}/lock", paths=[path, f"{path}/{below}"])
    return [found.data if found else b"" for found in ask(server, read, deadline.remaining())]


def lock_at(server: LeaseServer, path: str, deadline: Deadline) -> tuple[str, tuple[Member, ...]]:
    """As `Look.lock_at`."""
    members = queue(server, path, deadline.remaining())
    if not members and job_data(server, path, deadline):
        return f"{path}/lock", queue(server, f"{path}/lock", deadline.remaining())
    return path, members


def _is_under(path: str, root: str) -> bool:
    return f"{path}/".startswith(f"{root.rstrip('/')}/")
