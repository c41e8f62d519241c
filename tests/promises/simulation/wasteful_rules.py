"""Rules that never allow two holders, but give locks up without need. The simulation must find that of each."""

from zkcoord._core import deadline as lease
from zkcoord._stores.zookeeper.rules.pings import PingPolicy


def stays_with_a_silent_server(patch):
    """For two thirds of the session timeout, as other clients do."""
    due = PingPolicy.next_action_at
    patch.setattr(
        PingPolicy,
        "next_action_at",
        lambda self, answered_at, heard_at, _: due(self, answered_at, heard_at, False),
    )


def beats_half_as_often(patch):
    usual = lease.heartbeat_s
    patch.setattr(lease, "heartbeat_s", lambda *times: 2 * usual(*times))


def ignores_what_a_connect_proves(patch):
    connected = lease.SessionDeadline.connected
    patch.setattr(
        lease.SessionDeadline, "connected", lambda self, _, timeout_s: connected(self, None, timeout_s)
    )


#: Each with a seed from which on one of the next plans loses a lock.
WASTEFUL = {stays_with_a_silent_server: 0, beats_half_as_often: 0, ignores_what_a_connect_proves: 0}
