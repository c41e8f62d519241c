"""
Detects the servers that let scripts write although replicas are missing for ``min-replicas-to-write``.

Such a master would go on granting and renewing locks while it is cut off, and a new master gives them to others. It
does refuse a plain write, so one precedes each script that grants or renews.
"""

import re

#: The versions whose scripts ignore the setting. Source: the release notes of 6.0.17 and 6.2.7.
IGNORE_MIN_REPLICAS = {f"6.0.{patch}" for patch in range(17)} | {f"6.2.{patch}" for patch in range(7)}


def needs_probe(info: bytes) -> bool:
    """Return whether a reply to INFO shows such a version, and a field that exists only with the setting."""
    version = re.search(rb"redis_version:(\S+)", info)
    return b"min_slaves_good_slaves:" in info and bool(version and version[1].decode() in IGNORE_MIN_REPLICAS)
