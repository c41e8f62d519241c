"""recipes/update_without_a_lock.py: each process adds itself to a list."""

import json
import os

from zkcoord.recipes import update


def add_process(data: bytes | None) -> bytes:
    return json.dumps([*json.loads(data or b"[]"), os.getpid()]).encode()


print(update("/examples/processes", add_process, timeout=5.0))
