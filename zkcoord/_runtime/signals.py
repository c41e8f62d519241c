"""
The rule for an exception that a signal handler raises: it always reaches the program.

Python runs a handler in the middle of whatever the main thread does. Programs end that way, and task queues and servers
enforce their time limits. So code that catches unknown errors, and does not raise them again, first calls
`reraise_if_from_handler`:

- In the program's own thread or greenlet, that raises the handler's exception again.
- Under gevent, zkcoord's threads are greenlets of the main thread, so a handler may run in one of them. There, the
  exception goes to the main greenlet, as it does from gevent's hub. zkcoord goes on as after any other failure, since
  the program may catch it, and needs its locks released in any case.

Under gevent, the exception can still be swallowed by a `logging` handler, by the greenlets of the program's own
``KazooClient``, and while `threading` starts a thread. If it hits kazoo's connection greenlet, the session may end.

An *own greenlet* is one of zkcoord's threads under gevent. It runs zkcoord's code, or the user's code in a callback.
"""

import inspect
import signal
import sys
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from traceback import walk_stack, walk_tb
from types import FrameType

from zkcoord._runtime import green, greenlets


def reraise_if_from_handler(error: BaseException) -> None:
    """Let `error` reach the program if it comes from a signal handler."""
    # An own greenlet never raises the error itself: `forward_to_main_greenlet` passes it on.
    if not forward_to_main_greenlet(error) and not greenlets.is_own_greenlet() and is_from_handler(error):
        raise error


class ignoring_errors:
    """Like ``suppress(Exception)``, but an exception from a signal handler still reaches the program."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        if not isinstance(error, Exception):
            return False
        reraise_if_from_handler(error)
        return True


def forward_to_main_greenlet(error: BaseException | None) -> bool:
    """
    If the caller is one of zkcoord's own greenlets, throw a signal handler's exception into the main greenlet.

    This is the part of `reraise_if_from_handler` for zkcoord's own threads: it never raises `error`. It also searches
    the chain of contexts, since a library may have raised its own error in place of the handler's.

    Under gevent, a forked child inherits its parent's greenlets, which must not continue the parent's work. So if the
    caller is such a greenlet, it is suspended here for good.

    Returns:
        Whether the main greenlet gets, or has got, `error` or an exception in its chain of contexts. The caller then
        need not report it. Always False without gevent.
    """
    greenlets.stop_if_inherited()
    while error is not None and greenlets.is_own_greenlet():
        # Each exception is classified once, where it is first seen, and keeps the result as an attribute. So a
        # `sys.exit` in a user's callback does not end the program when it later passes through zkcoord's own code.
        if "zkcoord_is_handed_over" not in vars(error):
            # In zkcoord's own code, any `SystemExit` counts as a signal handler's.
            is_exit = isinstance(error, SystemExit) and not greenlets.is_in_user_code()
            is_signal = is_exit or isinstance(error, KeyboardInterrupt) or is_from_handler(error)
            vars(error)["zkcoord_is_handed_over"] = is_signal
            if is_signal:
                hub = sys.modules["gevent"].get_hub()
                # The hub is gevent's event loop, and its parent is the main greenlet.
                hub.loop.run_callback(hub.parent.throw, type(error), error, error.__traceback__)
        if vars(error)["zkcoord_is_handed_over"]:
            return True
        error = error.__context__
    return False


def run_restarting(loop: Callable[[], object]) -> None:
    """Run a loop of one of zkcoord's threads, and begin again if a signal handler's exception ends it."""
    while True:
        try:
            loop()
            return
        except BaseException as error:
            if not forward_to_main_greenlet(error):
                raise


def is_from_handler(error: BaseException) -> bool:
    """
    Return whether `error` was raised in a signal handler, as its traceback shows.

    That is so if a frame runs the code of an installed handler. This misses a handler that has been replaced meanwhile.
    So for a `SystemExit`, a frame also counts if its arguments look like those of a handler.
    """
    handler_codes = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    if any(frame.f_code in handler_codes for frame in frames):
        return True
    # Skip the first frame, which has caught the error: a copy of its variables would keep the error alive.
    return isinstance(error, SystemExit) and any(map(_is_handler_call, frames[1:]))


def is_interruption(error: BaseException) -> bool:
    """
    Return whether `error` has stopped a function from outside, as opposed to a failure of the function.

    That is true of `KeyboardInterrupt`, a cancellation and other errors that are no `Exception`. A
    `SystemExit` counts only if it comes from a signal handler.
    """
    if not isinstance(error, SystemExit):
        return not isinstance(error, Exception)
    return is_from_handler(error)


def must_not_wait(*, is_awaited: bool = False) -> bool:
    """
    Return whether a method such as ``stop`` must skip its wait for running work. Always False without gevent.

    Under gevent, such a wait might never end, depending on the caller:

    * The main greenlet may always wait.
    * The hub must not: it is gevent's event loop, without which the work cannot continue.
    * A signal handler that has interrupted zkcoord's code in an own greenlet must not: the work may need that greenlet.
    * Any other signal handler has interrupted the user's code. It does wait, since it may exit next,
      which would cut off the work. But with `is_awaited` it does not.
    * A caller outside a signal handler may wait.

    Args:
        is_awaited: True if the program waits for the work even after an exit, as a running ``run`` does.
    """
    if not green.threads_are_greenlets():
        return False
    gevent = sys.modules["gevent"]
    caller = gevent.getcurrent()
    # Only the main greenlet has no parent.
    if caller.parent is None:
        return False
    if caller is gevent.get_hub():
        return True
    is_internal = greenlets.is_own_greenlet() and not greenlets.is_in_user_code()
    # The caller is inside a signal handler if one of the frames on its stack is a handler's call.
    return (is_internal or is_awaited) and any(
        _is_handler_call(frame) for frame, _ in walk_stack(sys._getframe(1))
    )


def raised_by_handler(error: BaseException | None, earlier: BaseException | None) -> BaseException | None:
    """
    Return a signal handler's exception if `error` is one, or if a library has raised `error` in its place.

    Args:
        earlier: the exception that the caller was already handling. It does not count, nor does its context.
    """
    while error is not None and error is not earlier:
        if is_from_handler(error):
            return error
        error = error.__context__
    return None


def _is_handler_call(frame: FrameType) -> bool:
    """
    Whether a function has got a signal's number and then its caller's frame, as a handler does.

    This misses a handler that has deleted or reassigned its arguments, and those of ``loop.add_signal_handler`` and
    ``gevent.signal_handler``.
    """
    names, varargs_name, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if varargs_name is not None and isinstance(values.get(varargs_name), tuple):
        arguments += values[varargs_name]
    return frame.f_back is not None and any(
        next_argument is frame.f_back and isinstance(number, int) and number > 0
        for number, next_argument in pairwise(arguments)
    )


def _code_of(handler: object) -> object:
    """Return the code of a function, method, partial or callable object; None for other handlers."""
    while isinstance(handler, partial):
        handler = handler.func
    return getattr(handler, "__code__", None) or getattr(type(handler).__call__, "__code__", None)
