"""Rewrites the advice in the library's errors for the command line, where there are options and no arguments."""

import re

from zkcoord import errors

#: Phrases of the library, and what a command says instead.
PHRASES = {
    "auth=[('digest', 'user:password')]": "--auth digest:USER:PASSWORD",
    " to Coordinator or configure()": "",
    " (auth_data= to a KazooClient)": "",
    "auth= or sasl_options=, or with ": "",
    "auth= and sasl_options=": "--auth and --kerberos",
    "auth= or --auth": "--auth",
    "tls=True or --tls": "--tls",
    "tls=True": "--tls",
    "verify_certs=False": "--no-verify-certs",
    "check_hostname=False": "--no-check-hostname",
    "use rediss:// or ssl=True": "use rediss://",
    "that client= leads to": "that --hosts leads to",
    ", or as sentinel_kwargs= of redis-py's Sentinel": "",
    "a plain lock of the default dialect": "`zkcoord run` without --shared, --exclusive, --permits or --dialect",
    "the .read or .write of a read/write lock": "`zkcoord run --shared` or `--exclusive`",
    "a semaphore with permits=None": "`zkcoord run --permits 1`",
    'a lock with dialect="kazoo"': "`zkcoord run --dialect kazoo`",
    'a lock with dialect="curator-latch"': "`zkcoord run --dialect curator-latch`",
    "resize() or `zkcoord resize`, or give permits= to the semaphore, or": "`zkcoord resize`, or give",
    "names that come from data with zkcoord.quote()": "such names, for example as in a URL (%2F)",
    " as the hosts of Coordinator or configure()": "",
    " or SlotName()": "",
    " or late=": "",
    "use a longer timeout": "give a longer --timeout",
}

#: An argument that has an option of the same name. Inside a path or URL, it is part of the user's own text.
_ARGUMENT = re.compile(r"(?<![^\s(])(auth|acl|ca|certfile|keyfile|keyfile_password|permits)=(?=(\S?))")


def for_commands(text: str) -> str:
    """Return a message of the library with advice for the command line."""
    for phrase, instead in PHRASES.items():
        text = text.replace(phrase, instead)
    return _ARGUMENT.sub(_as_option, text)


def explain(error: BaseException) -> str:
    """As `zkcoord.errors.explain`, with advice for the command line."""
    return for_commands(errors.explain(error))


def _as_option(argument: re.Match[str]) -> str:
    has_value = argument[2] not in ",;:.)"
    return f"--{argument[1].replace('_', '-')}{' ' * has_value}"
