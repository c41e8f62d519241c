"""Divides the options in a command's ``--help`` into sections, by task."""

from collections.abc import Mapping

import click

#: The shared options. A command's own sections come before these.
_SHARED = {
    "Connection": "--hosts --timeout --session-timeout",
    "ZooKeeper authentication and TLS": "--auth --auth-file --kerberos --kerberos-service --acl --tls --ca --certfile"
    " --keyfile --keyfile-password --verify-certs --check-hostname",
}


def write_options(
    command: click.Command, context: click.Context, formatter: click.HelpFormatter, own: Mapping[str, str]
) -> None:
    """Write the options. `own` has the flags of each section by its title; all other options come under "Options"."""
    records = {
        max(parameter.opts, key=len): record
        for parameter in command.get_params(context)
        if isinstance(parameter, click.Option) and (record := parameter.get_help_record(context)) is not None
    }

    def take(sections: Mapping[str, str]) -> dict[str, list[tuple[str, str]]]:
        return {
            title: [records.pop(flag) for flag in flags.split() if flag in records]
            for title, flags in sections.items()
        }

    first = take(own)
    last = take(_SHARED)
    for title, rows in {**first, "Options": [*records.values()], **last}.items():
        if rows:
            with formatter.section(title):
                formatter.write_dl(rows)
