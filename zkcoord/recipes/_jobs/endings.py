"""What an exception of a job's function means, in the terms of a command: exit code 0, another code, or a signal."""

import signal
import traceback


def is_interruption(error: BaseException) -> bool:
    """Return whether the function was stopped from outside. That includes ``sys.exit`` in a signal handler."""
    if not isinstance(error, SystemExit):
        return not isinstance(error, Exception)
    handlers = (signal.getsignal(number) for number in signal.valid_signals())
    codes = {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


def is_success(error: BaseException) -> bool:
    """Return whether the function has ended itself with ``sys.exit(0)``, as the ``main`` of many programs does."""
    return isinstance(error, SystemExit) and error.code in (0, None) and not is_interruption(error)


def summary(error: BaseException) -> str:
    """Return what is stored of an error. Its text may have secrets."""
    if isinstance(error, SystemExit) and not is_interruption(error):
        return f"exit code {int(error.code) if isinstance(error.code, int) else 1}"
    return type(error).__name__
