"""Warns of the options of a URL that zkcoord leaves out. Their values are not logged, since they may be secrets."""

from collections.abc import Iterable
from functools import lru_cache

from zkcoord._runtime.log import EventLog, get_logger
from zkcoord._stores.leases.prefix import PREFIX_OPTION

log: EventLog = get_logger("lease")


def warn_of_options(names: Iterable[str], driver: str) -> None:
    """
    Warn that the library named `driver` ignores the options with these names.

    Each option is logged once, since a program may make a lock for each request.
    """
    for name in names:
        _warn(name, driver)


@lru_cache(maxsize=256)
def _warn(name: str, driver: str) -> None:
    """Log one warning. The cache suppresses its repeats."""
    advice = f"{driver} does not know it, so it has no effect"
    if "prefix" in name.lower() or "namespace" in name.lower():
        advice += f"; to keep the locks and jobs of applications apart, use {PREFIX_OPTION}"
    log.warning("lease.unknown_option", option=name, advice=advice)
