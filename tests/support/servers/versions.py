"""How versions of ZooKeeper differ. The embedded server behaves as Debian's 3.8.0."""

import re

from tests.support.servers.zookeeper import first_address, four_letter


def version_of(hosts):
    found = re.search(r"version: (\d+)\.(\d+)\.(\d+)", four_letter(*first_address(hosts), "srvr"))
    return tuple(map(int, found.groups()))


def has_who_am_i(version):
    return version >= (3, 7)


def has_hard_quotas(version):
    """ZOOKEEPER-3301."""
    return version >= (3, 7)


def withholds_events(version):
    """Of znodes that the watcher may not read. Debian has added that to its 3.8.0."""
    return version == (3, 8, 0) or exists_needs_read(version)


def exists_needs_read(version):
    """ZOOKEEPER-2590."""
    return version >= (3, 9, 2) or (3, 8, 4) <= version < (3, 9)


def has_create2_in_multi(version):
    """ZOOKEEPER-4026."""
    return version >= (3, 8, 2)


def has_lone_check(version):
    """Later versions may refuse a check outside a multi: ZOOKEEPER-2623."""
    return version <= (3, 8, 0)


def keeps_watch_modes_apart(version):
    """ZOOKEEPER-4466 and 4471."""
    return version >= (3, 9)
