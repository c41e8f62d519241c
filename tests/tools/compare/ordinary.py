"""What happens on ordinary days, and should cost no lock: the holder works inside its lock, and another one waits."""

import threading
import time
from collections.abc import Callable

from tests.support.servers.ensemble import Member
from tests.support.waiting import wait_until
from tests.tools.compare.faults import Holder, Servers, holding, next_one
from tests.tools.compare.subjects import SUBJECTS

#: The lease of a busy process: zkcoord's default session timeout.
BUSY_LEASE_S = 10.0

#: The session timeout on three servers with the usual tick of 2 s.
SILENT_LEASE_S = 6.0

_ensemble_in_use = threading.Lock()


def busy(name: str, servers: Servers) -> dict[str, str]:
    """For 20 s the holder makes calls that hold the GIL for 0.7 s each, as a large json.loads does. Lease: 10 s."""
    port = servers.ports[SUBJECTS[name].store]
    with holding(name, port, "busy", servers, str(BUSY_LEASE_S)) as holder:
        return {"busy process": _work(holder, "busy", next_one(name, port, "busy"))}


def silent(name: str, servers: Servers) -> dict[str, str]:
    """The holder's server, a follower of three, is frozen during 12 s of work. Session timeout: 6 s."""
    ensemble = servers.ensemble
    if SUBJECTS[name].store != "zookeeper" or ensemble is None:
        return {}

    def followers_in_use() -> list[Member]:
        return [one for one in ensemble.followers() if "sid=" in one.four_letter("cons")]

    with _ensemble_in_use:
        ensemble.wait_until_serving()
        leader = ensemble.leader()
        for attempt in range(20):  # clients choose their server at random
            wait_until(lambda: not followers_in_use())
            lock = f"silent-{attempt}"
            with holding(name, 0, lock, servers, str(SILENT_LEASE_S), ensemble.hosts) as holder:
                for server in followers_in_use():
                    granted = next_one(name, leader.client_port, lock)
                    time.sleep(SILENT_LEASE_S)  # a new session has more time left than it usually has
                    with server.paused():
                        return {"frozen server": _work(holder, "idle", granted)}
    raise RuntimeError("no holder has connected to a follower")


def _work(holder: Holder, how: str, granted: Callable[[], tuple[float, int] | None]) -> str:
    """Have the holder do its work, and say whether it did so alone."""
    holder.tell(how)
    ended, believes = holder.hear("worked", 120.0)
    following = granted()
    if following is None:
        return "**never free afterwards**"
    both_s = ended - following[0]
    if both_s <= 0:
        return "stays held" if believes else "lost; the holder is notified, and the next one waits for it"
    return (
        f"**two holders for {both_s:.1f} s, unnoticed**"
        if believes
        else f"two holders for {both_s:.1f} s, notified"
    )


ORDINARY = {"busy process": busy, "frozen server": silent}
