"""The server's logger. Its records have the same attributes as the client's, with which it shares no code."""

import logging

log: logging.Logger = logging.getLogger("zkcoord.server")


def as_event(event: str, /, **fields: object) -> dict[str, object]:
    """Return the ``extra=`` that gives a record its event and fields."""
    return {"zkcoord_event": event, "zkcoord_fields": fields}
