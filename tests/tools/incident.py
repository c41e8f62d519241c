"""
An ensemble in trouble, for exercises: thousands of locks of all libraries, and in them what keeps people awake.

``python -m tests.tools.incident [LOCKS]`` starts a server with all of it, and serves until Ctrl-C.
"""

import json
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from kazoo.client import KazooClient

from tests.support.servers import zk_raw
from zkcoord.server import EmbeddedServer
from zkcoord.server.codes import Op

#: Below it is everything.
ROOT = "/app"

#: A holder whose process is stopped: it keeps its connection, and says nothing.
FROZEN = f"{ROOT}/billing/invoices"

#: A holder whose connection is gone, and whose session has not ended yet.
CUT_OFF = f"{ROOT}/billing/refunds"

#: The locks of two processes, each of which waits for the other's.
DEADLOCK = f"{ROOT}/stock/move", f"{ROOT}/stock/count"

#: The lock with a long queue.
CROWDED = f"{ROOT}/export/nightly"

#: What other members are called, by whose library they are: the marker of their names, and what they write.
_FOREIGN = (("lock-", b"10.0.3.7"), ("__lock__", b"worker-12"), ("latch-", b"node-4"))

#: Operations in one transaction.
_BATCH = 200


def identity(host: str, pid: int, label: str, **more: object) -> bytes:
    """Return what a member of zkcoord's says about itself."""
    thread = {"id": pid, "name": "MainThread", "key": f"{host}-{pid}-1"}
    fields = {"v": 1, "host": host, "boot": host, "pid": pid, "thread": thread, "label": label, **more}
    return json.dumps(fields).encode()


def member_name(number: int, marker: str = "lock-") -> str:
    """Return a member's name without its sequence."""
    return f"_c_{number:08x}-0000-4000-8000-000000000000-{marker}"


@contextmanager
def incident(hosts: str, *, locks: int, waiters: int = 300, timeout_s: float = 40.0) -> Iterator[KazooClient]:
    """
    Build it, and give the client that most of it belongs to.

    Args:
        hosts: of a server.
        locks: how many in all.
        waiters: how many for `CROWDED`.
        timeout_s: of the sessions; the server must grant it. The frozen holder and the one without a connection last as
            long.
    """
    client = KazooClient(hosts, timeout=timeout_s)
    client.start()
    with ExitStack() as ends:
        ends.callback(client.close)
        ends.callback(client.stop)
        _fill(client, locks - 5)
        for path in (FROZEN, CUT_OFF, *DEADLOCK, CROWDED):
            client.ensure_path(path)
        for path, host in ((FROZEN, "billing-1"), (CUT_OFF, "billing-2")):
            raw = ends.enter_context(zk_raw.RawClient(hosts, timeout_ms=int(timeout_s * 1000)))
            name = f"{path}/{member_name(1)}"
            raw.call(Op.CREATE, zk_raw.create(name, identity(host, 4711, "billing run"), flags=3))
            if path == CUT_OFF:
                raw.close()
        for order in (DEADLOCK, tuple(reversed(DEADLOCK))):  # all hold before the first one waits
            for number, path in enumerate(order, 1):
                _add(client, path, number, identity(f"stock-{number}", number, f"stock job {number}"))
        for number in range(waiters + 1):
            _add(client, CROWDED, number, identity(f"export-{number}", number, f"export part {number}"))
        yield client


def _fill(client: KazooClient, count: int) -> None:
    for first in range(0, count, _BATCH):
        transaction = client.transaction()
        if not first:
            client.ensure_path(f"{ROOT}/orders")
        for number in range(first, min(first + _BATCH, count)):
            marker, data = (*_FOREIGN, ("lock-", b""))[number % 4]
            path = f"{ROOT}/orders/{number:05}"
            transaction.create(path)
            data = data or identity(f"shop-{number % 50}", number, f"order {number}")
            name = f"{number:032x}{marker}" if marker == "__lock__" else member_name(number, marker)
            transaction.create(f"{path}/{name}", data, ephemeral=True, sequence=True)
        for result in transaction.commit():
            assert isinstance(result, str), result


def _add(client: KazooClient, path: str, number: int, data: bytes) -> None:
    client.create(f"{path}/{member_name(number)}", data, ephemeral=True, sequence=True)


def main() -> None:
    """Serve until somebody ends it."""
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 10_000
    with EmbeddedServer() as server, incident(server.hosts, locks=count):
        print(server.hosts, flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
