"""
The kind of a call: where and when its task runs. A task cannot stand in for a call of another kind. No I/O.

A kind is stored, as a field of a place and as a part of a path: ``now``, or ``queue=north,expires=64,countdown=128``.
The time comes last, since ZooKeeper's locks would take a path that ends in ``lock-0123456789`` for a member.
"""

from collections.abc import Mapping
from math import ceil, log2
from typing import Any
from urllib.parse import quote

from zkcoord._celery.options import as_datetime, seconds_from_now, seconds_until_due

#: The kinds of a plain call, and of a task that has run before.
NOW = "now"
RETRY = "retry"

#: The options of `apply_async` that must be equal.
ROUTE_OPTIONS = "queue", "exchange", "routing_key", "route_name", "priority"

#: Countdowns up to so many seconds are one kind.
_SOON_S = 64


def kind_of(call: Mapping[str, Any], usual_route: Mapping[str, Any]) -> str:
    """
    Return the kind of a call with these options of `apply_async`.

    `usual_route` has the values that Celery would use for options that the call left out. An option with such a value
    changes nothing, so it is no part of the kind.
    """
    if call.get("retries"):
        return RETRY
    parts = []
    for name in ROUTE_OPTIONS:
        if call.get(name) is None:
            continue
        value = _text(call[name])
        is_usual = usual_route.get(name) is not None and value == _text(usual_route[name])
        if not is_usual:
            parts.append(f"{name}={value}")
    if call.get("expires") is not None:
        parts.append(f"expires={_rough(max(seconds_from_now(call['expires']), 1))}")
    return ",".join([*parts, _when(call)])


def can_replace(held: str | None, wanted: str) -> bool:
    """A retry serves each call that has no fixed time. So does a place without a kind: a run's, or one of 2.2.0."""
    return "eta=" not in wanted if held in (None, RETRY) else held == wanted


def _when(call: Mapping[str, Any]) -> str:
    if not (due_s := seconds_until_due(call)):
        return NOW
    if call.get("countdown"):
        return f"countdown={_rough(max(due_s, _SOON_S))}"
    return f"eta={as_datetime(call['eta']).timestamp() // 60:.0f}"  # by the minute, since it may be now plus a delay


def _rough(seconds: float) -> int:
    """Return the next power of two, so that jitter makes few kinds."""
    return 1 << ceil(log2(seconds))


def _text(value: object) -> str:
    """A queue or an exchange may be given as kombu's object."""
    return quote(str(value if isinstance(value, str | int) else getattr(value, "name", value)), safe="")
