"""What commands read if their hosts are the URL of Redis or a database."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from zkcoord._lock.members import LockView, Member
from zkcoord.cli.common.connect import make_site
from zkcoord.cli.common.look import patience
from zkcoord.cli.common.options import Settings
from zkcoord.errors import ConfigError
from zkcoord.leases.site import Site
from zkcoord.leases.sql.url import engine_of
from zkcoord.leases.store import ask, queue
from zkcoord.znodes import Deadline


def check_database(url: str) -> None:
    """Refuse a mistyped SQLite file: connecting would create it, and the lock would look free."""
    parsed = engine_of(url).url
    file = parsed.database or ":memory:"
    is_file = parsed.get_backend_name() == "sqlite" and not file.startswith((":memory:", "file:"))
    if is_file and not os.path.exists(file):
        raise ConfigError(f"there is no database {file}")


@contextmanager
def visiting(settings: Settings) -> Iterator[Site]:
    """As `acting`, for a URL."""
    site = make_site(settings)
    if not site.is_redis:
        check_database(site.url)
    with patience(settings) as begin:
        queue(site, "/", settings.timeout)
        begin()
        yield site


def locks_under(site: Site, root: str, deadline: Deadline) -> Iterator[LockView]:
    """Yield the locks that are held, with their waiters."""
    names = ask(site, partial(site.records.held, prefix=root), deadline.remaining(), each_s=float("inf"))
    for path in sorted(names):
        if _is_under(path, root) and (members := queue(site, path, deadline.remaining())):
            yield LockView(
                path, "redis" if site.is_redis else "sql", members, sum(not one.holds for one in members)
            )


def jobs_under(site: Site, root: str, deadline: Deadline) -> list[str]:
    """Return the paths at which there may be jobs."""
    names = ask(
        site, partial(site.records.with_records, prefix=root), deadline.remaining(), each_s=float("inf")
    )
    paths = (name.removesuffix("/lock") for name in names if name.endswith("/lock"))
    return sorted(path for path in paths if _is_under(path, root))


def job_data(site: Site, path: str, deadline: Deadline) -> bytes:
    """Return the record of a job; empty if there is none."""
    (found,) = ask(site, partial(site.records.read, name=f"{path}/lock", paths=[path]), deadline.remaining())
    return found.data if found else b""


def lock_at(site: Site, path: str, deadline: Deadline) -> tuple[str, tuple[Member, ...]]:
    """As `Look.lock_at`."""
    members = queue(site, path, deadline.remaining())
    if not members and job_data(site, path, deadline):
        return f"{path}/lock", queue(site, f"{path}/lock", deadline.remaining())
    return path, members


def _is_under(path: str, root: str) -> bool:
    return f"{path}/".startswith(f"{root.rstrip('/')}/")
