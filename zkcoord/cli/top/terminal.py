"""Full-screen access to the terminal for `zkcoord top`: reads keys, and draws only lines that have changed."""

import codecs
import os
import re
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from rich.console import Console

from zkcoord import _platform
from zkcoord.cli.common.signals import TERMINATING_SIGNALS, SignalWaiter, Terminated, suspend
from zkcoord.cli.top.screen import ScreenLine

if not _platform.IS_WINDOWS:
    import termios
    import tty

#: The names of the special keys, by the input that they send.
_KEY_NAMES = {
    "\x1b[A": "up", "\x1bOA": "up", "\x1b[B": "down", "\x1bOB": "down", "\x1b[5~": "pageup", "\x1b[6~": "pagedown",
    "\x1b[H": "home", "\x1bOH": "home", "\x1b[1~": "home", "\x1b[F": "end", "\x1bOF": "end", "\x1b[4~": "end",
    "\r": "enter", "\n": "enter", "\x7f": "backspace", "\x08": "backspace",
}  # fmt: skip

_STYLES = {"bold": "\x1b[1m", "reverse": "\x1b[7m", "warning": "\x1b[1;31m"}

#: Clears the screen.
_CLEAR = "\x1b[2J"
#: Ends a style.
_RESET = "\x1b[0m"
#: Switches to the alternate screen, hides the cursor and clears the screen.
_ENTER = "\x1b[?1049h\x1b[?25l\x1b[2J"
#: Resets the style, shows the cursor and returns to the normal screen.
_LEAVE = "\x1b[0m\x1b[?25h\x1b[?1049l"


#: Matches the escape sequence of any other special key, which is ignored.
_UNKNOWN_KEY = re.compile(r"\x1b(\[[0-?]*[ -/]*[@-~]|O.)")


def keys(text: str) -> Iterator[str]:
    """Split input into keys. Yield a name such as "up" or "escape" for a special key, and otherwise the character."""
    while text:
        code = next((code for code in _KEY_NAMES if text.startswith(code)), None)
        unknown_key = _UNKNOWN_KEY.match(text)
        if code is None and unknown_key is not None:
            text = text[unknown_key.end() :]
            continue
        if code:
            yield _KEY_NAMES[code]
            text = text[len(code) :]
        else:
            yield "escape" if text[0] == "\x1b" else text[0]
            text = text[1:]


class Terminal:
    """
    The terminal of this process. All methods except `wake` must be called in the main thread.

    Args:
        console: writes to the terminal; `NO_COLOR` and the like are respected.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._inputs = [sys.stdin] if sys.stdin.isatty() else []  # the input, if there is one to read
        self._drawn: list[ScreenLine] = []  # the lines that are on the screen
        self._size = (0, 0)
        self._modes: list[Any] | None = None  # the terminal's settings to restore
        # The decoder keeps the start of a character that is split between two reads.
        self._decode = codecs.getincrementaldecoder("utf-8")("replace").decode
        # From `open` on, these signals interrupt nothing. They are collected, and `wait` handles them.
        self._signal_waiter = SignalWaiter([*TERMINATING_SIGNALS, signal.SIGWINCH, signal.SIGTSTP])
        #: Makes `wait` return. Safe to call from any thread.
        self.wake: Callable[[], None] = self._signal_waiter.wake

    @contextmanager
    def open(self) -> Iterator[None]:
        """Switch to full screen, and restore the terminal at the end, also after a signal or an error."""
        with self._signal_waiter:
            try:
                self._enter()
                yield
            finally:
                self._leave()

    def size(self) -> tuple[int, int]:
        """Return the current number of columns and lines."""
        try:
            width, height = os.get_terminal_size(self._console.file.fileno())
        except OSError, ValueError:
            width = 0
            height = 0
        # rich prefers COLUMNS and LINES, which do not change with the window.
        return (width, height) if width and height else (self._console.size.width, self._console.size.height)

    def wait(self) -> list[str]:
        """
        Wait for keys, a call of `wake` or a new window size; return the keys. Ctrl-Z stops the process here.

        Raises:
            Terminated: a signal such as SIGTERM came.
        """
        # This waits without a timeout. It returns the numbers of the signals, and the inputs that can be read. Both are
        # empty after `wake`.
        numbers, sources = self._signal_waiter.wait(None, *self._inputs)
        for number in TERMINATING_SIGNALS.intersection(numbers):
            raise Terminated(number)
        if signal.SIGTSTP in numbers:
            self._leave()
            # This stops the process, and returns when the shell continues it.
            suspend()
            self._enter()
            return []  # keys typed before are gone: reading them would block
        if not sources:
            return []
        data = os.read(sys.stdin.fileno(), 1024)
        if not data:
            self._inputs = []  # the input is closed; the screen goes on
        return list(keys(self._decode(data)))

    def draw(self, lines: list[ScreenLine]) -> None:
        """Show these lines; only those that differ from the last call are written."""
        size = self.size()
        if size != self._size:
            self._write(_CLEAR)
            self._drawn = []
            self._size = size
        parts = []
        for row, line in enumerate(lines):
            if row >= len(self._drawn) or line != self._drawn[row]:
                style = "" if self._console.no_color else _STYLES.get(line.style, "")
                # Go to the row, and erase it before writing: after a full line, xterm would erase its last character.
                parts.append(f"\x1b[{row + 1};1H\x1b[K{style}{line.text}{_RESET if style else ''}")
        self._drawn = lines
        self._write("".join(parts))

    def _write(self, text: str) -> None:
        try:
            self._console.file.write(text)
            self._console.file.flush()
        except OSError as error:
            raise BrokenPipeError(*error.args) from error  # the terminal is gone

    def _enter(self) -> None:
        """Make keys arrive at once and without echo, and switch to full screen."""
        if self._inputs:
            self._modes = termios.tcgetattr(sys.stdin.fileno())
            tty.setcbreak(sys.stdin.fileno())
        self._write(_ENTER)
        self._drawn = []

    def _leave(self) -> None:
        """Restore the terminal's settings, and leave the full screen."""
        if self._modes is not None:
            with suppress(termios.error):  # the terminal is gone
                termios.tcsetattr(sys.stdin.fileno(), termios.TCSADRAIN, self._modes)
            self._modes = None
        self._write(_LEAVE)
