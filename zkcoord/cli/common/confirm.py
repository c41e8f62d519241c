"""Asks before a change that cannot be undone."""

import sys

import click

from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.stderr import say


def confirm(question: str) -> bool:
    """Ask a question, and return whether the user agrees. Without a terminal, advise ``--yes`` and exit."""
    if not sys.stdin.isatty():
        say("nothing was done, since there is no terminal to ask on: add --yes")
        raise click.exceptions.Exit(exit_codes.USAGE)
    if not (agrees := click.confirm(question, err=True)):
        say("nothing was done")
    return agrees
