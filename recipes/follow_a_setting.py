"""recipes/follow_a_setting.py: follows a setting; with an argument, changes it."""

import signal
import sys
import time

from zkcoord.recipes import Config, ConfigWatch, update


def show(config: Config) -> None:
    print("limit:", config.value, flush=True)  # None until it is set


for signum in (signal.SIGINT, signal.SIGTERM):
    signal.signal(signum, lambda number, _: sys.exit(128 + number))

if len(sys.argv) > 1:
    update("/examples/limit", lambda old: sys.argv[1].encode())
else:
    with ConfigWatch("/examples/limit", on_change=show, parse=int):
        while True:
            time.sleep(1)  # your service goes here
