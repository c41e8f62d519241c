"""
What the clients have left on the servers.

A session is a connection that a server still has open. Its kernel lists them, so one count fits every store.

Two kinds stay until the server's TCP keep-alive: connections that a NAT has forgotten, and those that ``master_for()``
had to a sentinel during an outage. By default, that takes two hours on PostgreSQL and five minutes on Redis.
"""

import time
from typing import NamedTuple

from tests.support.waiting import PATIENCE_S

FORGOTTEN = "no close can pass the NAT that has forgotten them"
OF_SENTINELS = "master_for() gives a sentinel up after 2 s, which notices at its keep-alive of 300 s"


class Session(NamedTuple):
    """`why_left` is empty unless the session is expected to outlast its client."""

    server: str
    client: str
    why_left: str


def open_sessions(scene, fault):
    """Return the sessions of both application hosts, on all servers that are alive."""
    clients = scene.holder.host, scene.waiter.host
    servers = [host for host in scene.network.hosts if host.is_on and host not in clients]
    return [
        Session(f"{server.name}:{port}", f"{client.name}:{peer}", _why_left(fault, port, client, peer))
        for server in servers
        for client in clients
        for port, peer in _ports(server, client)
    ]


def left_sessions(scene, fault):
    """End the clients, and return the sessions that stay. After an outage, a kernel repeats a close only rarely."""
    for app in scene.holder, scene.waiter:
        app.exit()
    give_up = time.monotonic() + PATIENCE_S
    while True:
        left = open_sessions(scene, fault)
        if all(session.why_left for session in left) or time.monotonic() > give_up:
            return left
        time.sleep(0.5)


def _why_left(fault, port, client, peer):
    if peer in client.forgotten_ports:
        return FORGOTTEN
    return OF_SENTINELS if port == 26379 and fault.is_on_link else ""


def _ports(server, client):
    listing = server.run("ss", "-Htn", "state", "established", "state", "close-wait", "dst", client.address)
    return [[int(end.rpartition(":")[2]) for end in line.split()[-2:]] for line in listing.splitlines()]
