"""
A host with a cron of its own and a clock of its own, on which a minute passes within seconds.

``python -m tests.recipes.jobs.cron_host HOSTS PATH LOG MINUTE_S BEGAN AHEAD_S FIRST LAST SESSION_S``

In each of its minutes from `FIRST` to `LAST` it starts ``zkcoord run --slot minute``, as cron does: in a process of its
own, whatever became of those before. The job takes 10 ms and writes to `LOG`; now and then it kills the whole host,
which is a process group.
"""

import os
import sys
import time
from datetime import UTC, datetime, timedelta

from zkcoord._runtime import clock
from zkcoord.cli import app

#: By the clock of a host that is not ahead, when `BEGAN` was.
MIDNIGHT = datetime(2026, 12, 1, tzinfo=UTC)

#: Of so many minutes, in one the first host that is at it dies before its work, and in another behind it.
EVERY, BEFORE, BEHIND = 20, 4, 14

#: Commands under way on one host.
MOST = 5

JOB = """
minute=$(echo "$ZKCOORD_SLOT" | sed 's/.*T\\(..\\):\\(..\\)Z/\\1 \\2/')
set -- $minute
number=$(( (10#$1 * 60 + 10#$2) % EVERY ))
[ "$ZKCOORD_ATTEMPT$number" = 1BEFORE ] && kill -9 -"$CRON_GROUP" && sleep 9  # until it is killed, too
sleep 0.01
echo "$ZKCOORD_SLOT $ZKCOORD_ATTEMPT" >> "$LOG"
[ "$ZKCOORD_ATTEMPT$number" = 1BEHIND ] && kill -9 -"$CRON_GROUP"
exit 0
"""


def main(hosts: str, path: str, log: str, *numbers: str) -> None:
    minute_s, began, ahead_s, first, last, session_s = map(float, numbers)
    os.environ.update(ZKCOORD_HOSTS=hosts, LOG=log, CRON_GROUP=str(os.getpid()))
    job = JOB.replace("EVERY", str(EVERY)).replace("BEFORE", str(BEFORE)).replace("BEHIND", str(BEHIND))
    command = ["run", "--slot", "minute", "--session-timeout", str(session_s), path, "--", "bash", "-c", job]
    children: list[int] = []
    codes = [0]
    for minute in range(int(first), int(last) + 1):
        while len(children) >= MOST:  # on a busy machine they would pile up
            codes.append(os.waitstatus_to_exitcode(os.waitpid(children.pop(0), 0)[1]))
        time.sleep(max(0.0, began + (minute - ahead_s / 60) * minute_s - time.time()))
        now = MIDNIGHT + timedelta(minutes=minute)
        pid = os.fork()
        if pid == 0:
            clock.local = now.astimezone
            os._exit(app.run(command))
        children.append(pid)
    codes += [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in children]
    sys.exit(max(codes))


if __name__ == "__main__":
    main(*sys.argv[1:])
