"""Adds the active filters to the message of an empty listing, since they may be why it is empty."""

import shlex
from dataclasses import replace

import click
from click.core import ParameterSource

from zkcoord._lock.members import printable
from zkcoord._runtime.settings import REDACTED
from zkcoord.cli.common.views import View

#: The options that leave out rows.
_FILTERS = ("--held", "--holding", "--waiting", "--host", "--filter", "--older-than", "--reserved")


def with_filter_hint(view: View) -> View:
    """
    Return the view with the running command's filters appended to its `empty_text`.

    That includes filters from environment variables. A value of ``--host`` that was probably meant for ``--hosts`` is
    hidden, since it may contain a password.
    """
    context = click.get_current_context()
    active_filters = []
    for option in context.command.params:
        flag = option.opts[0]
        name = option.name or ""
        if flag not in _FILTERS or context.get_parameter_source(name) is ParameterSource.DEFAULT:
            continue
        match context.params[name]:
            case True:
                active_filters.append(flag)
            case float(seconds):
                active_filters.append(f"{flag} {seconds:.10g}s")
            case str(text) if flag == "--host" and ("@" in text or "=" in text):  # meant for --hosts
                active_filters.append(f"{flag} {REDACTED}")
            case str(text) if text:
                active_filters.append(f"{flag} {shlex.quote(printable(text))}")
    return (
        replace(view, empty_text=f"{view.empty_text} with {' '.join(active_filters)}")
        if active_filters
        else view
    )
