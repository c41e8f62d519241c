"""
The list of functions that reset zkcoord's state in a forked child, and the ways to run them.

Python normally runs them through one hook of `os.register_at_fork`, after the hooks that other libraries have
registered earlier. Under gevent, they may have to run sooner, before such a hook waits and so lets the parent's
greenlets run.
"""

import os
from collections.abc import Callable

from zkcoord import _platform

#: Run in every forked child, newest first. This module registers them, because it comes with ``import zkcoord``: a hook
#: that the user registers after that may use locks, and must not find the parent's session.
child_hooks: list[Callable[[], None]] = []

#: The id of the process in which the hooks have last run.
_ran_in_pid = os.getpid()
# The id of the process in which `after_fork_early` has run them, before Python's own call; otherwise 0.
_ran_early_in_pid = 0


def after_fork() -> None:
    """Run all hooks."""
    global _ran_in_pid
    _ran_in_pid = os.getpid()
    for hook in reversed(child_hooks):
        hook()


def after_fork_early() -> None:
    """Run all hooks now, before Python calls them, if this is a child in which they have not run yet."""
    global _ran_early_in_pid
    if _ran_in_pid != os.getpid():
        _ran_early_in_pid = os.getpid()
        after_fork()


def _after_fork_unless_run_early() -> None:
    """Run all hooks, unless `after_fork_early` has run them in this child. Python calls this after each fork."""
    global _ran_early_in_pid
    early_in, _ran_early_in_pid = _ran_early_in_pid, 0
    # Do not compare with `_ran_in_pid`: in a new PID namespace, a child can have its parent's pid, and would then skip
    # the hooks.
    if early_in != os.getpid():
        after_fork()


if _platform.CAN_FORK:
    os.register_at_fork(after_in_child=_after_fork_unless_run_early)
