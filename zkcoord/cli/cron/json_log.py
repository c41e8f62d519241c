"""``zkcoord cron --log-format json``: one JSON object for each message, log record and line of a command's output."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click
import structlog

from zkcoord.cli.common import exit_codes, stderr
from zkcoord.cli.common.hints import explain_for_cli
from zkcoord.cli.common.masking import masked
from zkcoord.cli.cron.output import write_lines
from zkcoord.errors import ConfigError

#: The first keys of each object, and their defaults. "job" is the path that names one or more lines of the crontab,
#: and "slot" names one of their runs.
_LEADING_FIELDS = {"time": None, "level": "warning", "event": "cron.message", "job": None, "slot": None}


class JsonLog(logging.Handler):
    """Formats messages as lines of JSON. It is also a logging handler, for the warnings of the library."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        processors: list[Any] = [
            structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
            lambda _logger, _method, fields: _LEADING_FIELDS | fields,
            structlog.processors.JSONRenderer(),
        ]
        # With a `ReturnLogger`, `msg` returns the rendered line, and writes nothing.
        self._log = structlog.BoundLogger(structlog.ReturnLogger(), processors, {})

    def render(self, text: str, /, **fields: object) -> bytes:
        """Return one line of the log: a JSON object with the time, `fields` and `text`."""
        return f"{self._log.msg(**fields | {'text': text})}\n".encode()

    def emit(self, record: logging.LogRecord) -> None:
        # zkcoord's own log records have two extra attributes: the name of their event, and a dict of its fields.
        attributes = vars(record)
        fields = {"event": attributes.get("zkcoord_event", record.name), "level": record.levelname.lower()}
        self._say(self.format(record), **attributes.get("zkcoord_fields", {}) | fields)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """
        Within the block, write zkcoord's messages and unhandled log records to stderr as JSON.

        A `ConfigError` from the block is logged, and becomes the exit code for wrong usage.
        """
        # While `structured_sink` is set, the command's messages go there instead of stderr, with their fields.
        old_sinks = stderr.structured_sink, logging.lastResort
        stderr.structured_sink = self._say
        logging.lastResort = self
        try:
            yield
        except ConfigError as error:
            self._say(explain_for_cli(error), level="error", event="cron.invalid")
            raise click.exceptions.Exit(exit_codes.USAGE) from None
        finally:
            stderr.structured_sink, logging.lastResort = old_sinks

    def _say(self, text: str, /, **fields: object) -> None:
        """Write one message to stderr as JSON, with its secrets masked."""
        write_lines(2, self.render(masked(text), **fields))  # 2 is the descriptor of stderr
