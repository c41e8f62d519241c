"""
Parses the URL of a Redis master that Sentinel watches, and explains why the sentinels name no master.

redis-py has no such URL, so other libraries invented three::

    redis+sentinel://:password@s1:26379,s2:26379/mymaster/0          Prefect, Redis-Sentinel-Url
    redis-sentinel://:password@s1:26379,s2:26379/0#mymaster          Lettuce
    sentinel://:password@s1:26379/0;sentinel://:password@s2:26379/0  Celery

Celery's URL lacks the master's name, so the user must add it, as with ``?master_name=``. In each form, the
password is the master's. Options that begin with ``sentinel_`` are for the sentinels. This module takes
*clean* URLs, in which `urls.clean` has changed the scheme to ``redis+sentinel`` or ``rediss+sentinel``.
"""

import re
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlencode

from zkcoord._runtime.settings import check_servers
from zkcoord._runtime.urls import ESCAPE_HINT, NEXT_SENTINEL
from zkcoord.errors import ConfigError

_DEFAULT_PORT = 26379

#: The options that name the master.
_MASTER_NAME_OPTIONS = ("master_name", "service_name", "sentinelMasterId")

_URL = re.compile(
    r"(\w+)\+sentinel://(?:(?P<login>[^/?#]*)@)?(?P<hosts>[^/?#]*)(?P<path>[^?#]*)"
    r"(?:\?(?P<query>[^#]*))?(?:#(?P<fragment>.*))?"
)
_HOST = re.compile(r"(?:\[(?P<ipv6>[\da-fA-F:.]+)\]|(?P<host>[\w.-]+))(?::(?P<port>\d{1,5}))?")

#: The example that error messages show.
_EXAMPLE_URL = "redis+sentinel://host1:26379,host2:26379/mymaster/0"


class SentinelUrl(NamedTuple):
    """
    The parts of a URL of Sentinel.

    Attributes:
        sentinels: the host and port of each sentinel.
        master: the name by which the sentinels know the master.
        master_url: a URL for redis-py with the settings for the master. Its host means nothing.
        sentinels_url: such a URL with the settings for the sentinels.
    """

    sentinels: list[tuple[str, int]]
    master: str
    master_url: str
    sentinels_url: str


def is_sentinel(url: str) -> bool:
    """Return whether a clean URL is one of Sentinel."""
    return url.partition("://")[0].endswith("+sentinel")


def parse_sentinel_url(url: str) -> SentinelUrl:
    """
    Parse a clean URL of Sentinel, in any of the three forms.

    Raises `ConfigError` if it is invalid. No error shows a part of the URL, which may be a password.
    """
    scheme = url.partition("+")[0]
    sentinels = list[tuple[str, int]]()
    options = dict[str, str]()
    logins = set[str]()
    names = set[str]()
    databases = set[str]()
    # Celery's form has a whole URL for each sentinel. `NEXT_SENTINEL` matches the ``;sentinel://`` between two of them.
    for part in re.sub(NEXT_SENTINEL, f"\n{scheme}+sentinel://", url).split("\n"):
        url_match = _URL.fullmatch(part)
        # An @ in the path, the fragment or an option's name suggests a password with characters that are not escaped.
        if url_match is None or "@" in url_match["path"] + (url_match["fragment"] or "") + re.sub(
            "=[^&]*", "", url_match["query"] or ""
        ):
            raise ConfigError(f"client is not a URL of Sentinel such as {_EXAMPLE_URL}: {ESCAPE_HINT}")
        _, login, hosts, path, query, fragment = url_match.groups("")
        sentinels += map(_parse_address, hosts.split(","))
        options.update(parse_qsl(query))
        words = [unquote(word) for word in path.split("/") if word]
        # A number at the end of the path is the database. Any other segment names the master, as does the fragment.
        if words and words[-1].isdecimal():
            databases.add(words.pop())
        logins.add(login)
        names.update(words, [unquote(fragment)])
    # This raises `ConfigError` if there are too many.
    check_servers("client", len(sentinels))
    names.update(options.pop(name, "") for name in _MASTER_NAME_OPTIONS)
    names.discard("")
    logins.discard("")
    if len(names) != 1:
        raise ConfigError(
            f"a URL of Sentinel must name one master, not {len(names)}: as in {_EXAMPLE_URL},"
            " or with ?master_name=mymaster"
        )
    if len(logins) > 1 or len(databases) > 1:
        raise ConfigError(
            f"the URLs of the sentinels have different passwords or databases: write one, as {_EXAMPLE_URL}"
        )
    sentinel_options = {
        name.removeprefix("sentinel_"): options.pop(name)
        for name in [*options]
        if name.startswith("sentinel_")
    }
    # The master's TLS options also apply to the sentinels, unless a ``sentinel_`` option overrides them.
    tls_options = {name: value for name, value in options.items() if name.startswith("ssl")}
    # There is at most one login. Lettuce's form has only the password there, without the colon that redis-py needs.
    login = "".join(f"{credentials}@" if ":" in credentials else f":{credentials}@" for credentials in logins)
    return SentinelUrl(
        sentinels,
        names.pop(),
        f"{scheme}://{login}localhost/{''.join(databases)}?{urlencode(options)}",
        f"{scheme}://localhost?{urlencode(tls_options | sentinel_options)}",
    )


def no_master_error(pool: Any) -> Exception:
    """
    Ask each sentinel of redis-py's pool why it has named no master, and return the error to raise.

    That is `ConfigError` if the sentinels reject the login, and otherwise redis-py's `ConnectionError`.
    redis-py's own error is a page long, and the same for a wrong password as for a failover.
    """
    import redis

    explanations = list[str]()
    errors = list[Exception]()
    for sentinel in [*pool.sentinel_manager.sentinels]:
        options = sentinel.connection_pool.connection_kwargs
        try:
            masters = sentinel.sentinel_masters()
        except redis.RedisError as error:
            errors.append(error)
            explanation = str(error)
        else:
            watched = ", ".join(masters) or "nothing"
            explanation = "finds it down" if pool.service_name in masters else f"watches only {watched}"
        explanations.append(f"{options.get('host')}:{options.get('port')}: {explanation}")
    # No sentinel has answered, and at least one has rejected the login.
    if len(errors) == len(explanations) and any(
        isinstance(failure, redis.AuthenticationError) for failure in errors
    ):
        return ConfigError(
            "the sentinels reject this client. Their login is not the master's: give it as sentinel_password= and"
            " sentinel_username= in the URL, or as sentinel_kwargs= of redis-py's Sentinel"
        )
    outage: Exception = redis.ConnectionError(
        f"no sentinel names the master {pool.service_name!r} ({'; '.join(explanations)})"
    )
    return outage


def _parse_address(text: str) -> tuple[str, int]:
    """Parse a sentinel's host and optional port. Raises `ConfigError` if they are invalid."""
    host_match = _HOST.fullmatch(text)
    if host_match is None or not 0 < int(host_match["port"] or _DEFAULT_PORT) < 65536:
        raise ConfigError(f"the host or port of a sentinel is invalid: write {_EXAMPLE_URL}; {ESCAPE_HINT}")
    return host_match["ipv6"] or host_match["host"], int(host_match["port"] or _DEFAULT_PORT)
