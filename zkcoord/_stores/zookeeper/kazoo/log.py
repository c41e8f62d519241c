"""kazoo's DEBUG records contain whole requests with their credentials, so zkcoord drops those of its own clients."""

import logging
import sys
from collections.abc import Callable
from functools import partial

from zkcoord._runtime import signals
from zkcoord._runtime.log import as_event
from zkcoord._stores.zookeeper.kazoo.tls import describe_tls_error


class _Logger(logging.Logger):
    """kazoo logs each error that it swallows, so this sees a signal handler's exception, even if logging is off."""

    def isEnabledFor(self, level: int) -> bool:
        if level >= logging.WARNING:
            signals.forward_to_main_greenlet(sys.exception())
        return super().isEnabledFor(level)


class KazooLog:
    """
    The logger for a `KazooClient` made by zkcoord. It drops records that may contain credentials.

    `write` calls a function that emits a record, perhaps on another thread.

    Attributes:
        last_warning: kazoo's newest warning, such as "Cannot resolve zk1: …", which explains why there is no
            connection; empty if there was none.
        tls_problem: why TLS failed, if that warning was about TLS. Contains no host.
    """

    def __init__(self, is_encrypted: bool, write: Callable[[Callable[[], object]], object]) -> None:
        self._is_encrypted = is_encrypted
        self._write = write
        self.last_warning = ""
        self.tls_problem = ""
        # Not from `getLogger`, which would share the logger, and this client's filter, with other clients.
        self.logger: logging.Logger = _Logger("zkcoord.kazoo", level=logging.INFO)
        self.logger.parent = logging.getLogger("zkcoord")
        self._named = logging.getLogger("zkcoord.kazoo")  # users set the level here
        self.logger.addFilter(self._keep)

    def _keep(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.INFO:
            return False
        if record.levelno >= logging.WARNING:
            self.last_warning = record.getMessage()
            errors = [one for one in record.args or () if isinstance(one, BaseException)]
            self.tls_problem = describe_tls_error(errors[0]) if errors and self._is_encrypted else ""
            # Reconnecting is normal, so this is no warning; zkcoord logs lost locks itself.
            record.levelno = logging.INFO
            record.levelname = "INFO"
        if self._named.isEnabledFor(record.levelno):
            vars(record).update(as_event("kazoo.message"))
            self._write(partial(self.logger.callHandlers, record))
        return False
