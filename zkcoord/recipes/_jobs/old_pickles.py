"""Migrates the state in pickles of a `RunOnce` from before 2.0.0."""

import sys
from typing import Any


class Discarded:
    """Stands in for an object that only the first release used. 1.5.4 keeps it when it stores such a pickle again."""


sys.modules["zkcoord._aliases.pickled"] = sys.modules[__name__]  # where those pickles have that class


def migrate_state(state: dict[str, Any]) -> dict[str, Any]:
    """
    Return a pickle's state in today's form: with dicts in place of the job and the options, and without
    `Discarded` values.
    """
    if isinstance(state["_job"], dict):
        return state
    kept = {name: value for name, value in state.items() if not isinstance(value, Discarded)}
    options = state["_options"]  # stored as a list of its fields, of which the later ones can be missing
    fields = {name: getattr(options, name) for name in options.__slots__ if hasattr(options, name)}
    return kept | {"_job": vars(state["_job"]), "_options": fields}
