"""recipes/update_without_a_lock.py: starts again if another process was faster."""

import json

from zkcoord.recipes import update


def add_host(data: bytes | None) -> bytes:
    return json.dumps(sorted({*json.loads(data or b"[]"), "host-1"})).encode()


print(update("/examples/hosts", add_host, timeout=5.0))
