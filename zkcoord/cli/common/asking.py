"""Asks before a change that cannot be undone."""

import sys

import click

from zkcoord.cli.common.stderr import say


def confirm(question: str) -> bool:
    """Return whether the user agrees. Without a terminal, raise an error that names ``--yes``."""
    if not sys.stdin.isatty():
        raise click.UsageError(f"{question} Cannot ask without a terminal: add --yes to confirm")
    if not (agrees := click.confirm(question, err=True)):
        say("nothing was done")
    return agrees
