"""What commands read if their hosts are the URL of Redis or a database."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial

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


def jobs_under(server: LeaseServer, root: str, deadline: Deadline, *, is_repeated: bool) -> list[str]:
    """Return the paths at which there may be jobs. `is_repeated` is as for `Records.with_records`."""
    find = partial(server.records.with_records, prefix=root, is_repeated=is_repeated)
    names = ask(server, find, deadline.remaining(), each_s=float("inf"))
    paths = {name.removesuffix("/lock") for name in names if name.endswith("/lock")}
    return sorted(under(root, paths | {root} - {"/"}))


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


def under(root: str, paths: Iterable[str]) -> Iterator[str]:
    """Yield the paths that are the root, or below it."""
    return (path for path in paths if f"{path}/".startswith(f"{root.rstrip('/')}/"))
