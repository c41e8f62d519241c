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

#: The first keys of each object, and their defaults.
_FIRST = {"time": None, "level": "warning", "event": "cron.message", "job": None, "slot": None}


class JsonLog(logging.Handler):
    """Also a handler for the warnings of the library."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        processors: list[Any] = [
            structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
            lambda _logger, _method, fields: _FIRST | fields,
            structlog.processors.JSONRenderer(),
        ]
        self._log = structlog.BoundLogger(structlog.ReturnLogger(), processors, {})

    def render(self, text: str, /, **fields: object) -> bytes:
        """Return one line of the log."""
        return f"{self._log.msg(**fields | {'text': text})}\n".encode()

    def emit(self, record: logging.LogRecord) -> None:
        given = vars(record)
        fields = {"event": given.get("zkcoord_event", record.name), "level": record.levelname.lower()}
        self._say(self.format(record), **given.get("zkcoord_fields", {}) | fields)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Take all that would be printed to stderr."""
        before = stderr.structured_sink, logging.lastResort
        stderr.structured_sink = self._say
        logging.lastResort = self
        try:
            yield
        except ConfigError as error:
            self._say(explain_for_cli(error), level="error", event="cron.invalid")
            raise click.exceptions.Exit(exit_codes.USAGE) from None
        finally:
            stderr.structured_sink, logging.lastResort = before

    def _say(self, text: str, /, **fields: object) -> None:
        write_lines(2, self.render(masked(text), **fields))
