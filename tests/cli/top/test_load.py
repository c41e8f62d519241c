"""
``zkcoord top`` beside locks that change all the time: what it costs, and how long a refresh takes.

``ZKCOORD_TOP_S`` sets for how many seconds; ``python -m tests.tools.full top`` takes 30, with 10,000 locks, 100 changes
a second and an exporter beside it. In CI there are 200 locks and no exporter, and more refreshes in less time.
"""

import os
import random
import re
import socket
import statistics
import sys
import threading
import time
import urllib.request
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from tests.support.faults.sessions import Background
from tests.support.samples.members import many_locks
from tests.support.subprocesses import cli
from tests.support.subprocesses.exporter import Exporter
from tests.support.waiting import wait_until
from zkcoord.server import EmbeddedServer
from zkcoord.testing.installed import ZooKeeperServer

pytestmark = pytest.mark.timing

IS_FULL = "ZKCOORD_TOP_S" in os.environ
SECONDS = float(os.environ.get("ZKCOORD_TOP_S", "2"))
LOCKS, CHANGES_A_SECOND, INTERVAL = (10_000, 100, "1") if IS_FULL else (200, 20, "0.1")

#: Of `top` and the exporter together. The times depend on the machine, and are only printed.
PACKETS_A_SECOND = 50

#: Twice what a refresh of 200 locks takes.
PACKETS_A_REFRESH = 10

#: Seconds from one scrape of the exporter to the next: Prometheus takes 15 or more.
SCRAPED_S = 5.0

TOOK = re.compile(rb"read in (\d+) ms")


def cpu_s(pid: int) -> float:
    """Seconds of a processor that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def packets(hosts: str, *others: int | None) -> int:
    """All packets that the server has received, but for those of some sessions."""
    host, _, port = hosts.rpartition(":")
    with socket.create_connection((host, int(port))) as link:
        link.sendall(b"cons")
        text = link.makefile().read()
    found = re.findall(r"recved=(\d+),sent=\d+,sid=0x([0-9a-f]+)", text)
    return sum(int(count) for count, session in found if int(session, 16) not in others)


def scrape(url: str, over: threading.Event) -> None:
    """Do as Prometheus does."""
    while not over.wait(SCRAPED_S):
        urllib.request.urlopen(url, timeout=30).read()


def change(client: KazooClient, paths: list[str], over: threading.Event) -> int:
    """Let one holder after the other go, and another member come, so many a second; how many that were."""
    draw = random.Random(1)
    count, began = 0, time.monotonic()
    while not over.is_set():
        path = draw.choice(paths)
        names = client.get_children(path)
        client.delete_async(f"{path}/{min(names, key=lambda name: name[-10:])}")
        client.create(f"{path}/_c_x-lock-", b"127.0.0.1", ephemeral=True, sequence=True)
        count += 1
        over.wait(max(0.0, began + count / CHANGES_A_SECOND - time.monotonic()))
    return count


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")
@pytest.mark.timeout(120 + 2 * SECONDS)
def test_top_costs_little_beside_locks_that_change() -> None:
    over = threading.Event()
    with ZooKeeperServer() if IS_FULL else EmbeddedServer() as server:
        client = KazooClient(server.hosts, timeout=40.0)
        client.start()
        changing: Background[int] | None = None
        scraping: Background[None] | None = None
        exporter = Exporter(server.hosts, root="/app") if IS_FULL else None
        terminal = cli.on_terminal(
            server.hosts, "top", "/app", "--interval", INTERVAL, COLUMNS="80", LINES="24"
        )
        try:
            many_locks(client, "/app", LOCKS)
            paths = [f"/app/{number:05}" for number in range(LOCKS)]
            terminal.wait_for(f"{LOCKS} locks".encode())
            if exporter is not None:
                wait_until(lambda: 0 == exporter.scrape()["unread_members", ""], 60)
                scraping = Background(lambda: scrape(exporter.url, over))
            changing = Background(lambda: change(client, paths, over))
            terminal.seen.clear()
            own = (client.client_id or (0,))[0]
            before = packets(server.hosts, own)
            began, used = time.monotonic(), cpu_s(terminal.pid)
            while (lasted := time.monotonic() - began) < SECONDS:
                terminal.read_for(0.2)
            used = cpu_s(terminal.pid) - used
            sent = packets(server.hosts, own) - before
            over.set()
            count = changing.result()
            if scraping is not None:
                scraping.result()
            terminal.type(b"q")
            code, shown = terminal.finish()
        finally:
            over.set()
            if exporter is not None:
                exporter.end()
            if changing is not None:
                changing.wait(30)
            client.stop()
            client.close()
    took = sorted(int(text) / 1000 for text in TOOK.findall(shown))
    usual, most = statistics.median(took), took[int(len(took) * 0.9)]
    print(
        f"\n{LOCKS:,} locks, {count / lasted:.0f} changes a second, {lasted:.0f} s: {used / lasted:.1%} of a core;"
        f" refreshes took {usual * 1000:.0f} ms, nine of ten at most {most * 1000:.0f} ms,"
        f" all at most {took[-1] * 1000:.0f} ms; {sent / lasted:.0f} packets a second,"
        f" {sent / len(took):.0f} for each refresh"
    )
    assert 0 == code
    if IS_FULL:
        # Where refreshes take longer than their interval, there would be more of them on a faster machine.
        assert sent / min(lasted, len(took)) <= PACKETS_A_SECOND
    else:  # a slower machine only sends fewer
        assert sent <= PACKETS_A_REFRESH * lasted / float(INTERVAL)
