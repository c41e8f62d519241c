"""Exit codes of the command line; the numbers above 2 are those of BSD's ``sysexits.h``, ``timeout(1)`` and shells."""

OK = 0  # It worked. An empty list is an answer, too.
FAILED = 1  # The command found something wrong: a deadlock, a fault, or not the holder that was named.
BUSY = 1  # `run --wait 0` found the lock busy; ``--conflict-exit-code`` changes the code.
USAGE = 64  # Wrong arguments, refused credentials, or a path that is already used in another way.
UNAVAILABLE = 69  # No server answered in time, the session expired, or an extra is not installed.
LOST = 75  # The lock was lost, and the command under it was ended.
WAIT_ENDED = 124  # The lock was still busy after ``--wait``.
INTERNAL = 125  # `zkcoord` itself failed: the machine could not start a process, or there is a bug.
NOT_EXECUTABLE = 126  # The command was found but could not be executed.
NOT_FOUND = 127  # There is no such command.
SIGNAL = 128  # Added to the number of the signal that ended the command, or the wait for the lock.
INTERRUPTED = 130  # Ended by Ctrl-C (128 + SIGINT).
PIPE_CLOSED = 141  # The reader of the output closed the pipe (128 + SIGPIPE), as in ``zkcoord locks | head``.
