"""Divides the options in a command's ``--help`` into sections with titles."""

from collections.abc import Mapping

import click

#: The sections of the shared options: their flags, by title. A command's own sections come before these.
_SHARED = {
    "Connection": "--hosts --timeout --session-timeout",
    "ZooKeeper authentication and TLS": "--auth --auth-file --kerberos --kerberos-service --acl --tls --ca --certfile"
    " --keyfile --keyfile-password --verify-certs --check-hostname",
}


def write_options(
    command: click.Command,
    context: click.Context,
    formatter: click.HelpFormatter,
    own_sections: Mapping[str, str],
) -> None:
    """
    Write a command's options to its help, in sections.

    `own_sections` has the flags of the command's own sections by title, separated by blanks. An option that is in no
    section comes under "Options".
    """
    # Each option's row in the help, which is a pair of its flags and its text, by its longest flag. A hidden option has
    # no row.
    records = {
        max(parameter.opts, key=len): record
        for parameter in command.get_params(context)
        if isinstance(parameter, click.Option) and (record := parameter.get_help_record(context)) is not None
    }

    def take(sections: Mapping[str, str]) -> dict[str, list[tuple[str, str]]]:
        """Remove the options of these sections from `records`, and return them by title."""
        return {
            title: [records.pop(flag) for flag in flags.split() if flag in records]
            for title, flags in sections.items()
        }

    first = take(own_sections)
    last = take(_SHARED)
    for title, rows in {**first, "Options": [*records.values()], **last}.items():
        if rows:
            with formatter.section(title):
                formatter.write_dl(rows)
