"""
The logger for the kazoo clients that zkcoord creates.

It drops kazoo's DEBUG records, which contain whole requests with their credentials. It also remembers kazoo's last
warning, so that an error message can say why there is no connection.
"""

import logging
import sys
from collections.abc import Callable
from functools import partial

from zkcoord._runtime import signals
from zkcoord._runtime.log import as_event
from zkcoord._stores.zookeeper.kazoo.tls import describe_tls_error


class _Logger(logging.Logger):
    """
    A logger that, under gevent, passes on the exception of a signal handler which kazoo has caught.

    kazoo logs each error that it swallows, and each logging call begins with `isEnabledFor`. So that method sees the
    exception even if logging is off.
    """

    def isEnabledFor(self, level: int) -> bool:
        if level >= logging.WARNING:
            # Under gevent, this passes on the exception that is being handled, if it is a signal handler's.
            signals.forward_to_main_greenlet(sys.exception())
        return super().isEnabledFor(level)


class KazooLog:
    """
    The logger for a `KazooClient` made by zkcoord. It drops records that may contain credentials.

    Args:
        is_encrypted: whether the client uses TLS.
        write: is given a function that emits one record, and calls it, perhaps later on another thread.

    Attributes:
        logger: the logger to pass to the client.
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
        self._shared_logger = logging.getLogger("zkcoord.kazoo")  # users set the level here
        self.logger.addFilter(self._filter_record)

    def _filter_record(self, record: logging.LogRecord) -> bool:
        """
        Filter a record of kazoo: drop it if it is below INFO, and otherwise emit it through `write`.

        A warning or error is stored in `last_warning`, and lowered to INFO. The result is always False, so that
        `logging` does not emit the record itself.
        """
        if record.levelno < logging.INFO:
            return False
        if record.levelno >= logging.WARNING:
            self.last_warning = record.getMessage()
            errors = [argument for argument in record.args or () if isinstance(argument, BaseException)]
            # The description is empty if the error has nothing to do with TLS.
            self.tls_problem = describe_tls_error(errors[0]) if errors and self._is_encrypted else ""
            # Reconnecting is normal, so this is no warning; zkcoord logs lost locks itself.
            record.levelno = logging.INFO
            record.levelname = "INFO"
        if self._shared_logger.isEnabledFor(record.levelno):
            # Add the attributes in which zkcoord's own records have the name of their event and its fields.
            vars(record).update(as_event("kazoo.message"))
            self._write(partial(self.logger.callHandlers, record))
        return False
