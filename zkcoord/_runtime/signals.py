"""Tells an exception that a signal handler has raised from an error of the code that the handler has interrupted."""

import signal
from functools import partial


def is_from_handler(error: BaseException) -> bool:
    """Return whether `error` has passed through a signal handler that is still installed."""
    codes = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    entry = error.__traceback__
    while entry is not None and entry.tb_frame.f_code not in codes:
        entry = entry.tb_next
    return entry is not None


def raised_by_handler(error: BaseException | None, earlier: BaseException | None) -> BaseException | None:
    """
    Return a signal handler's exception if `error` is one, or if a driver has raised `error` in its place.

    Args:
        earlier: the exception that the caller was already handling. It does not count, nor does its context.
    """
    while error is not None and error is not earlier:
        if is_from_handler(error):
            return error
        error = error.__context__
    return None


def _code_of(handler: object) -> object:
    """Return the code of a function, method, partial or callable object; None for other handlers."""
    while isinstance(handler, partial):
        handler = handler.func
    return getattr(handler, "__code__", None) or getattr(type(handler).__call__, "__code__", None)
