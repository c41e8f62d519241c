"""The prefix that keeps applications apart on one Redis server or database, as a root path does on ZooKeeper."""

import re
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

from zkcoord._runtime.urls import clean
from zkcoord.errors import ConfigError

#: The name of the prefix's option in a URL. No URL from before prefixes existed has it, so an upgrade moves no lock.
PREFIX_OPTION = "zkcoord_prefix"

#: Matches each option of a URL whose name begins with "zkcoord", and captures its name and value.
_OWN_OPTIONS = re.compile(r"(?i)(?<=[?&])(zkcoord[\w-]*)=([^&#]*)&?")


@dataclass(frozen=True, eq=False)
class Prefixed:
    """
    A ``client=`` whose keys, channels and tables have a prefix, so that applications can share a server.

        client = Prefixed(redis.Redis(), "shop")        # keys shop:zkcoord:…
        client = Prefixed(engine, "shop")               # tables shop_zkcoord_…

    A URL can have the option ``zkcoord_prefix=shop`` instead. Clients with different prefixes do not exclude each
    other.

    zkcoord adds the ``:`` or ``_`` unless the prefix already ends with a separator, so ``shop:`` equals ``shop`` on
    Redis. A Redis user that is limited to ``~shop:* &shop:*`` needs no other keys or channels.

    Args:
        client: anything that `RedisLock` or `SqlLock` takes.
        prefix: for Redis, letters, digits and ``_-.:/@``. For a database, up to 32 lowercase letters, digits and
            ``_``, not starting with a digit. An empty one is rejected, since it usually comes from an unset variable.

    Raises:
        ConfigError: `prefix` is empty or no string. Its characters are checked when a lock or a job gets this client.
    """

    __module__ = "zkcoord"

    client: object = field(repr=False)  # a URL may have a password
    prefix: str

    def __post_init__(self) -> None:
        if not (self.prefix and isinstance(self.prefix, str)):
            raise ConfigError(f"prefix must be a string such as 'shop', not {self.prefix!r:.40}")


def unwrap_prefixed(client: object) -> object:
    """Return the client inside a `Prefixed`, or else the client itself."""
    return unwrap_prefixed(client.client) if isinstance(client, Prefixed) else client


def split_prefix(client: Any) -> tuple[Any, str]:
    """
    Return a client without its prefix, and the prefix; "" if it has none.

    Raises:
        ConfigError: the option is misspelt or empty, or there are two prefixes. To continue would use the
            locks of another application.
    """
    prefixes: list[str] = []
    while isinstance(client, Prefixed):
        prefixes.append(client.prefix)
        client = client.client
    if isinstance(client, str) and _OWN_OPTIONS.search(client):
        # `clean` removes quotes and a comment around the URL, and normalizes its scheme.
        url = clean(client)
        for name, value in _OWN_OPTIONS.findall(url):
            if name != PREFIX_OPTION:
                raise ConfigError(f"the URL has the option {name}: write {PREFIX_OPTION}")
            prefixes.append(unquote(value))
        # Return the URL without the option, and without a separator that is left at its end.
        client = _OWN_OPTIONS.sub("", url).rstrip("?&")
    elif hasattr(client, "drivername") and PREFIX_OPTION in client.query:  # SQLAlchemy's object for a URL
        prefixes += client.normalized_query[PREFIX_OPTION]
        client = client.difference_update_query([PREFIX_OPTION])
    return client, single_prefix(*prefixes)


def single_prefix(*prefixes: str) -> str:
    """
    Return the one prefix that all arguments name; "" if there are none. Raises `ConfigError` if they differ
    or one is empty.
    """
    if "" in prefixes:
        raise ConfigError(f"{PREFIX_OPTION} is empty: give it a value, or leave it out")
    if len({*prefixes}) > 1:
        raise ConfigError(f"client has two prefixes, {' and '.join(sorted({*prefixes}))}: give one")
    return prefixes[0] if prefixes else ""
