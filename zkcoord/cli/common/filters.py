"""Makes an empty listing name the options that may have emptied it."""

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
    """Return the view with the running command's filters, also those from variables, in its text for no rows."""
    context = click.get_current_context()
    given = []
    for option in context.command.params:
        flag = option.opts[0]
        name = option.name or ""
        if flag not in _FILTERS or context.get_parameter_source(name) is ParameterSource.DEFAULT:
            continue
        match context.params[name]:
            case True:
                given.append(flag)
            case float(seconds):
                given.append(f"{flag} {seconds:.10g}s")
            case str(text) if flag == "--host" and ("@" in text or "=" in text):  # meant for --hosts
                given.append(f"{flag} {REDACTED}")
            case str(text) if text:
                given.append(f"{flag} {shlex.quote(printable(text))}")
    return replace(view, empty_text=f"{view.empty_text} with {' '.join(given)}") if given else view
