"""The command of ``--on-end``. It runs after the lock is released, and cannot change the job's result."""

import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress

from zkcoord._runtime import clock
from zkcoord.cli.common.signals import TERMINATING_SIGNALS
from zkcoord.cli.run.loop import LockHolder, inherited_environment

#: Seconds from TERM to KILL, and between two looks at the process.
_GRACE_S = 2.0
_LOOK_S = 0.02


def run_hook(
    line: str,
    variables: dict[str, str],
    limit_s: float,
    holding: LockHolder,
    streams: tuple[int, int],
    say: Callable[[str], None],
) -> None:
    """Run a shell command line, and end it after `limit_s` or a signal. Its failure is told to `say`."""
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
    until = clock.deadline_in(limit_s)
    why = None
    while why is None and hook.poll() is None:
        if not all(
            map(
                holding.defers_signal,
                TERMINATING_SIGNALS.intersection(holding.signal_waiter.wait(_LOOK_S)[0]),
            )
        ):
            why = "zkcoord got a signal"
        elif clock.now() >= until:
            why = f"--on-end-timeout allows {limit_s:g} s"
    if why is not None:
        for number in (signal.SIGTERM, signal.SIGKILL):
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(hook.pid, number)
            with suppress(subprocess.TimeoutExpired):
                hook.wait(_GRACE_S)
        say(f"--on-end was terminated: {why}")
    elif code := hook.returncode:
        say(f"--on-end failed with exit code {code if code > 0 else 128 - code}")
