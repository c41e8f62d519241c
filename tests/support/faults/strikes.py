"""An exception at a chosen point at which Python could run a signal handler."""

import gc
import sys
from collections.abc import Callable
from dis import opname
from inspect import CO_GENERATOR
from pathlib import Path
from types import FrameType
from typing import Any

from tests.support.faults.unguarded import is_finalizing, is_unguarded


class Strike:
    """Interrupts this thread at the n-th moment from here, and once more at the m-th call of a function after that."""

    def __init__(self, first: int, second: int = 0, kind: type[BaseException] = KeyboardInterrupt) -> None:
        self._kind = kind
        self._left = first
        self._second = second
        self._runs: FrameType | None = None
        self.struck: list[str] = []

    def run(self, body: Callable[[], object]) -> bool:
        """Whether it struck."""
        self._runs = sys._getframe()
        gc.disable()  # whose callbacks are not ours, and whose errors Python only reports
        sys.setprofile(self._first_event)
        try:
            body()
        except self._kind:
            return True
        finally:
            sys.settrace(None)
            sys.setprofile(None)
            gc.enable()
            self._runs = None
        return False

    def _first_event(self, frame: FrameType, event: str, arg: Any) -> None:
        if event not in ("call", "c_return") or self._is_spared(frame, event) or is_entering(frame):
            return
        self._left -= 1
        if not self._left:
            self.struck.append(moment(frame, event, arg))
            if self._second:
                sys.settrace(self._call)
            raise self._kind

    def _call(self, frame: FrameType, event: str, arg: Any) -> None:
        # A generator that is thrown away is traced as if it were called, but Python looks for no signals there.
        if frame.f_code.co_flags & CO_GENERATOR or self._is_spared(frame, event):
            return
        self._second -= 1
        if not self._second:
            self.struck.append(moment(frame, event, arg))
            raise self._kind

    def _is_spared(self, frame: FrameType, event: str) -> bool:
        code = frame.f_code
        return (
            is_finalizing(frame, above=self._runs)
            or code is Strike.run.__code__
            or code.co_name == "<genexpr>"
            or is_unguarded(frame, begins=event == "call")
        )


def is_entering(frame: FrameType) -> bool:
    """Whether a ``with`` calls ``__enter__``. Python 3.15 reports its return, but looks for no signals there."""
    return opname[frame.f_code.co_code[frame.f_lasti - 2]] == "LOAD_SPECIAL"


def moment(frame: FrameType, event: str, arg: Any = None) -> str:
    code = frame.f_code
    what = getattr(arg, "__qualname__", "") if event == "c_return" else "begins"
    return f"{Path(code.co_filename).name}:{frame.f_lineno} {code.co_qualname} {what}"
