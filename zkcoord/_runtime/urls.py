"""
Reads the URLs of stores, as people type them and as hosting services and frameworks spell them.

Quotes, spaces, line endings and a comment around a URL are stripped. After a SQLite file name they are an error,
because they would name a different file.
"""

import re
from functools import lru_cache
from typing import Literal

from zkcoord._runtime.settings import check_exact, describe_stray_characters, trim, unwrap
from zkcoord.errors import ConfigError

#: Each scheme, and its name in redis-py.
_REDIS = {
    **dict.fromkeys(("redis", "valkey", "rediscache"), "redis"),
    **dict.fromkeys(("rediss", "valkeys", "redis+ssl", "redis+tls"), "rediss"),
    **dict.fromkeys(("unix", "redis+unix", "redis+socket"), "unix"),
    **dict.fromkeys(("redis+sentinel", "redis-sentinel", "valkey+sentinel", "sentinel"), "redis+sentinel"),
    **dict.fromkeys(("rediss+sentinel", "rediss-sentinel", "valkeys+sentinel"), "rediss+sentinel"),
}
#: Each scheme without its driver, and its name in SQLAlchemy.
_SQL = {
    **dict.fromkeys(("postgresql", "postgres", "pgsql", "psql", "postgis", "timescale"), "postgresql"),
    **dict.fromkeys(("mysql", "mysql2", "mysqlgis"), "mysql"),
    **dict.fromkeys(("sqlite", "sqlite3", "spatialite"), "sqlite"),
    "mariadb": "mariadb",
}

#: Matches the start of a URL. Group 1 has any stray signs before the scheme, and group 2 the scheme.
_START = re.compile(r"(?i)(\W*)(?:jdbc:)?([a-z][\w+-]*)://")

#: The pattern between two Redis sentinels in Celery's form, which gives each sentinel a URL of its own.
NEXT_SENTINEL = "(?i);sentinel://"

ESCAPE_HINT = "in a password, write / as %2F, ? as %3F, # as %23, @ as %40, [ as %5B and ] as %5D"


@lru_cache(maxsize=64)
def store_of(text: str) -> Literal["redis", "sql"] | None:
    """Return the kind of store that a string is the URL of, if any."""
    start = _START.match(text)
    scheme = start[2].lower() if start else ""
    if scheme in _REDIS:
        return "redis"
    return "sql" if scheme.partition("+")[0] in _SQL else None


def clean(text: str) -> str:
    """
    Return a URL with its scheme as redis-py or SQLAlchemy spells it, and without quotes or a comment around it.

    A text that is no URL is returned unchanged.

    Raises:
        ConfigError: it is unclear where the URL begins or ends. The message quotes no part of the URL.
    """
    # `unwrap` removes quotes around the text, with a comma or comment behind them. `trim` removes white space and
    # invisible characters at both ends.
    bare = trim(unwrap(text))
    start = _START.match(bare)
    if start is None:
        return text
    if start[1]:
        raise ConfigError(
            "client is a URL after a quote or other sign: remove it; in a password, write ' as %27"
        )
    # Look for a second scheme behind a comma, semicolon or space, before any options or comment. Celery's list of
    # sentinels counts as one URL.
    if re.match(r"[^#?]*://[^#?]*[,;\s][\w+]+://", re.sub(NEXT_SENTINEL, "", bare)):
        raise ConfigError("give one URL, not several: only a RedisLock takes a list of servers")
    scheme = start[2].lower()
    after_scheme = bare[start.end() :]
    dialect, plus, driver = scheme.partition("+")
    scheme = _REDIS.get(scheme) or f"{_SQL.get(dialect, dialect)}{plus}{driver}"
    if scheme.startswith("sqlite"):
        # A file with stray characters in its name can exist, and running programs may keep their locks in it. So they
        # are refused, not removed: `check_exact` raises `ConfigError` for them. A text that begins with "sqlite" is
        # checked as it was given, and any other without what surrounded it. A "#" inside the file's name, as in "shop
        # #2/locks.db", begins no comment, and is left out of the check.
        check_exact(
            "client", re.sub(r"#(?=\S.*\.\w+(\?|\Z))", "", text if text.startswith("sqlite") else bare)
        )
        return f"{scheme}://{after_scheme}"
    # Remove a comment, but not a "#" that is a part of the password. A "#" after white space begins a comment if no "@"
    # follows, or if it is followed by white space and no slash.
    after_scheme = trim(re.sub(r"\s+#([^@]*|\s[^/]*)$", "", after_scheme))
    # Look for what an env-file or an editor has left, such as a quote. The user and the password may have any
    # characters, so they are left out.
    if stray := describe_stray_characters(re.sub(r"^.*@|password=[^&]*", "", after_scheme)):
        raise ConfigError(f"client is a URL that has {stray}: remove it")
    return f"{scheme}://{after_scheme}"


def redact(url: str) -> str:
    """Return the URL of a store as messages show it: without password and options."""
    return without_password(clean(url)).partition("?")[0]


def without_password(url: str) -> str:
    """Return the URL of a store without the password before its host, and without those among its options."""
    # The URL of a SQLite file has no password.
    if re.match(r"(?i)\W*(jdbc:)?(sqlite|spatialite)", url):
        return url
    parts = re.split(NEXT_SENTINEL, url)
    if len(parts) > 1:
        return ";".join(
            map(without_password, [parts[0], *(f"sentinel://{address}" for address in parts[1:])])
        )
    if "sentinel" in url.partition("://")[0].lower():  # a single word before the @ is the password
        url = re.sub("://[^:/?]*@", "://", url)
    # Turn ``user:password@`` into ``user@``, and then remove options such as ``password=``.
    url = re.sub(r"(://[^:/?]*):[^/?]*@", r"\1@", trim(unwrap(url)), count=1)
    url = re.sub(r"(?i)(?<=[?&])\w*(password|passwd|pwd)=[^&]*&?", "", url).rstrip("?&")
    # SQLAlchemy also takes a password with / or ? in it, so remove all from the colon to the last "@". The exception is
    # a colon before a port, a path and options: an "@" then belongs to an option. Without a user, drop the "@", too.
    return re.sub(r"(://[^:/?]*):(?!\d+/[^@?]*\?\w+=).*@", r"\1@", url).replace("://@", "://")
