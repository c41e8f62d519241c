"""
Runs the *hook*, the shell command line of ``zkcoord run --on-end``.

The hook runs after the main command has ended and its lock is released, and cannot change that command's result.
"""

import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress

from zkcoord._runtime import clock
from zkcoord.cli.common.signals import TERMINATING_SIGNALS
from zkcoord.cli.run.loop import LockHolder, inherited_environment

#: Seconds from TERM to KILL.
_GRACE_S = 2.0
#: Seconds between two polls of the hook's process.
_POLL_S = 0.02


def run_hook(
    line: str,
    variables: dict[str, str],
    timeout_s: float,
    lock_holder: LockHolder,
    streams: tuple[int, int],
    say: Callable[[str], None],
) -> None:
    """
    Run the shell command line `line`, and wait for it. Terminate it after `timeout_s`, or at a terminating signal.

    Args:
        variables: added to the hook's environment.
        lock_holder: receives the signals, and decides whether ``--let-finish`` keeps one from the hook.
        streams: the descriptors for the hook's stdout and stderr.
        say: prints a message if the hook fails. No error is raised for that.
    """
    # The hook inherits this process's environment without zkcoord's passwords.
    env = inherited_environment() | variables
    try:
        hook = subprocess.Popen(
            ["/bin/sh", "-c", line],
            stdin=subprocess.DEVNULL,
            stdout=streams[0],
            stderr=streams[1],
            env=env,
            start_new_session=True,
        )
    except (OSError, ValueError) as error:
        say(f"--on-end could not be started: {error}")
        return
    deadline = clock.deadline_in(timeout_s)
    stop_reason = None
    while stop_reason is None and hook.poll() is None:
        # This returns the numbers of the signals that zkcoord has got, and ends early if one comes.
        signals, _ = lock_holder.signal_waiter.wait(_POLL_S)
        # `defers_signal` is true only with ``--let-finish``, and not for a later, second TERM or INT.
        if not all(map(lock_holder.defers_signal, TERMINATING_SIGNALS.intersection(signals))):
            stop_reason = "zkcoord got a signal"
        elif clock.now() >= deadline:
            stop_reason = f"--on-end-timeout allows {timeout_s:g} s"
    if stop_reason is not None:
        # The hook leads a process group of its own, so this also reaches its children. KILL follows even if the shell
        # has ended at TERM.
        for number in (signal.SIGTERM, signal.SIGKILL):
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(hook.pid, number)
            with suppress(subprocess.TimeoutExpired):
                hook.wait(_GRACE_S)
        say(f"--on-end was terminated: {stop_reason}")
    elif code := hook.returncode:
        # A negative code is minus the number of a signal. Report 128 plus that number, as a shell does.
        say(f"--on-end failed with exit code {code if code > 0 else 128 - code}")
