"""
Reads the URL of a Redis master that Sentinel watches. redis-py has no such URL, so other libraries invented three::

    redis+sentinel://:password@s1:26379,s2:26379/mymaster/0          Prefect, Redis-Sentinel-Url
    redis-sentinel://:password@s1:26379,s2:26379/0#mymaster          Lettuce
    sentinel://:password@s1:26379/0;sentinel://:password@s2:26379/0  Celery, which has the name in another setting

In each, the password is the master's. Options that begin with ``sentinel_`` are for the sentinels.
"""

import re
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlencode

from zkcoord._runtime.settings import check_servers
from zkcoord._runtime.urls import ESCAPE_HINT, NEXT_SENTINEL
from zkcoord.errors import ConfigError

_PORT = 26379

#: The options that name the master.
_NAMES = ("master_name", "service_name", "sentinelMasterId")

_URL = re.compile(r"(\w+)\+sentinel://(?:([^/?#]*)@)?([^/?#]*)([^?#]*)(?:\?([^#]*))?(?:#(.*))?")
_HOST = re.compile(r"(?:\[([\da-fA-F:.]+)\]|([\w.-]+))(?::(\d{1,5}))?")

_FORM = "redis+sentinel://host1:26379,host2:26379/mymaster/0"


class SentinelUrl(NamedTuple):
    """
    Attributes:
        of_master, of_sentinels: URLs for redis-py with the settings of each. Their host means nothing.
    """

    sentinels: list[tuple[str, int]]
    master: str
    master_url: str
    sentinels_url: str


def is_sentinel(url: str) -> bool:
    """Return whether a clean URL leads to Sentinel."""
    return url.partition("://")[0].endswith("+sentinel")


def parse_sentinel_url(url: str) -> SentinelUrl:
    """Read a clean URL. No error shows a part of it, which may be a password."""
    scheme = url.partition("+")[0]
    sentinels = list[tuple[str, int]]()
    options = dict[str, str]()
    logins = set[str]()
    names = set[str]()
    databases = set[str]()
    for part in re.sub(NEXT_SENTINEL, f"\n{scheme}+sentinel://", url).split("\n"):
        found = _URL.fullmatch(part)
        if found is None or "@" in found[4] + (found[6] or "") + re.sub("=[^&]*", "", found[5] or ""):
            raise ConfigError(f"client is not a URL of Sentinel such as {_FORM}: {ESCAPE_HINT}")
        _, login, hosts, path, query, fragment = found.groups("")
        sentinels += map(_address, hosts.split(","))
        options.update(parse_qsl(query))
        words = [unquote(word) for word in path.split("/") if word]
        if words and words[-1].isdecimal():
            databases.add(words.pop())
        logins.add(login)
        names.update(words, [unquote(fragment)])
    check_servers("client", len(sentinels))
    names.update(options.pop(name, "") for name in _NAMES)
    names.discard("")
    logins.discard("")
    if len(names) != 1:
        raise ConfigError(
            f"a URL of Sentinel must name one master, not {len(names)}: as in {_FORM}, or with ?master_name=mymaster"
        )
    if len(logins) > 1 or len(databases) > 1:
        raise ConfigError(
            f"the URLs of the sentinels have different passwords or databases: write one, as {_FORM}"
        )
    own = {
        name.removeprefix("sentinel_"): options.pop(name)
        for name in [*options]
        if name.startswith("sentinel_")
    }
    shared = {name: value for name, value in options.items() if name.startswith("ssl")}
    # Lettuce has the password alone.
    login = "".join(f"{one}@" if ":" in one else f":{one}@" for one in logins)
    return SentinelUrl(
        sentinels,
        names.pop(),
        f"{scheme}://{login}localhost/{''.join(databases)}?{urlencode(options)}",
        f"{scheme}://localhost?{urlencode(shared | own)}",
    )


def no_master_error(pool: Any) -> Exception:
    """
    Ask each sentinel of redis-py's pool why it has named no master, and return the error to raise.

    redis-py's own is a page long, and the same for a wrong password as for a failover.
    """
    import redis

    answers = list[str]()
    errors = list[Exception]()
    for one in [*pool.sentinel_manager.sentinels]:
        options = one.connection_pool.connection_kwargs
        try:
            known = one.sentinel_masters()
        except redis.RedisError as error:
            errors.append(error)
            answer = str(error)
        else:
            watched = ", ".join(known) or "nothing"
            answer = "finds it down" if pool.service_name in known else f"watches only {watched}"
        answers.append(f"{options.get('host')}:{options.get('port')}: {answer}")
    if len(errors) == len(answers) and any(isinstance(one, redis.AuthenticationError) for one in errors):
        return ConfigError(
            "the sentinels reject this client. Their login is not the master's: give it as sentinel_password= and"
            " sentinel_username= in the URL, or as sentinel_kwargs= of redis-py's Sentinel"
        )
    outage: Exception = redis.ConnectionError(
        f"no sentinel names the master {pool.service_name!r} ({'; '.join(answers)})"
    )
    return outage


def _address(text: str) -> tuple[str, int]:
    found = _HOST.fullmatch(text)
    if found is None or not 0 < int(found[3] or _PORT) < 65536:
        raise ConfigError(f"the host or port of a sentinel is invalid: write {_FORM}; {ESCAPE_HINT}")
    return found[1] or found[2], int(found[3] or _PORT)
