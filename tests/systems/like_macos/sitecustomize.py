"""With this folder on PYTHONPATH, Python on Linux lacks what it lacks on macOS. The kernel stays that of Linux."""

import _socket
import os
import select
import signal
import time

del os.eventfd, select.epoll, signal.sigtimedwait, time.CLOCK_BOOTTIME, _socket.MSG_NOSIGNAL
del select.EPOLLIN, select.EPOLLRDHUP, _socket.TCP_USER_TIMEOUT, _socket.TCP_KEEPIDLE

from zkcoord import _platform  # noqa: E402

# Not `sys.platform`: the standard library would look for modules that only macOS has.
_platform.IS_LINUX = False
_platform.boot_id = str
