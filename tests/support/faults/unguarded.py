"""The moment at which Python gives no way to guard against Ctrl-C, and which the tests of it leave out."""

from types import FrameType

from zkcoord._lock.grant import Grant
from zkcoord._runtime.exits import _SafeExit


def is_unguarded(frame: FrameType | None, *, begins: bool = True) -> bool:
    """
    Whether a `Grant` was returned and is not entered yet. ``with lock:`` has no such moment.

    Python cannot tell that from any other look at the grant, and one that is dropped stays held, with a warning.
    """
    if frame is None:
        return False
    is_looked_up = frame.f_code is _SafeExit.__get__.__code__ and isinstance(
        frame.f_locals.get("manager"), Grant
    )
    return is_looked_up or (begins and frame.f_code is Grant.__enter__.__code__)


#: How the names of functions end in which Python reports what is raised, and goes on: finalizers, and callbacks of weak
#: references and of the garbage collector.
REPORTED = ("__del__", "<locals>.remove", "<locals>._remove", "<locals>.gc_callback")


def is_finalizing(frame: FrameType | None, *, above: FrameType | None = None) -> bool:
    """Whether an object is being thrown away, in a function called by `above` if that is given."""
    while frame is not above and frame is not None:
        if frame.f_code.co_qualname.endswith(REPORTED):
            return True
        frame = frame.f_back
    return False


def is_within(frame: FrameType | None, name: str, *, above: FrameType | None = None) -> bool:
    """Whether a function of that name runs, called by `above` if that is given."""
    while frame is not above and frame is not None and frame.f_code.co_name != name:
        frame = frame.f_back
    return frame is not above
