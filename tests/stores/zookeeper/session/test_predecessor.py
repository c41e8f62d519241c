"""What takes the events of a waiter's watches."""

from types import SimpleNamespace
from typing import Any

import pytest

from zkcoord._core import messages as m
from zkcoord._core.names import EXCLUSIVE
from zkcoord._stores.zookeeper.session import predecessor, protocol
from zkcoord._stores.zookeeper.session.predecessor import PredecessorWatcher


def test_a_former_member_that_is_now_waited_for_counts_as_another_one() -> None:
    """The new watch on it still had what took the events of the old one, as of its own member: it waited for ever."""
    former, new = (m.MemberNode("/a", f"lock-{number:010d}", number, 1) for number in range(2))
    session: Any = SimpleNamespace(chroot="", connection_count=1)
    acquire: Any = SimpleNamespace(
        session=session, watch_callbacks={}, path_of=lambda place, name: f"/a/{name}"
    )
    contender: Any = SimpleNamespace(nodes=(former,))
    one = PredecessorWatcher(acquire, contender)
    [(*_, (path, fired))] = one.watch_own_members()
    assert former.path == path
    assert m.OwnMemberGone(former.name) == fired(protocol.DELETED, None, None)

    # The session has ended, and the server still has the member.
    contender.nodes, session.connection_count = (new,), 2
    _, (*_, (path, fired)) = one.watch(0, former.name)

    assert former.path == path
    assert m.WatchFired(0, former.name, True, False) == fired(protocol.DELETED, None, None)


def test_the_own_member_is_watched_first() -> None:
    """Else a lock could be granted to a member that is gone, as the one ahead is."""
    own = m.MemberNode("/a", "lock-0000000002", 2, 1)
    session: Any = SimpleNamespace(chroot="", connection_count=1)
    acquire: Any = SimpleNamespace(
        session=session, watch_callbacks={}, path_of=lambda place, name: f"/a/{name}"
    )
    contender: Any = SimpleNamespace(nodes=(own,))

    requests = PredecessorWatcher(acquire, contender).watch(0, "lock-0000000001")

    assert [own.path, "/a/lock-0000000001"] == [watch[0] for *_, watch in requests if watch]


@pytest.mark.parametrize("is_idle", [False, True])
def test_a_lock_that_only_lingers_is_not_held_elsewhere(
    monkeypatch: pytest.MonkeyPatch, is_idle: bool
) -> None:
    """Its owner may acquire it through another client, which makes it go."""
    hold, rule = SimpleNamespace(is_idle=is_idle), EXCLUSIVE["curator"]
    holds = {("/a", rule.marker, "me"): hold}
    monkeypatch.setattr(predecessor, "all_sessions", lambda: [SimpleNamespace(chroot="/app", find=holds.get)])
    owner, spec = SimpleNamespace(key="me"), SimpleNamespace(queues=[("/app/a", rule)])
    acquire: Any = SimpleNamespace(
        session=None, directories=["/app/a"], acquire=SimpleNamespace(owner=owner), spec=spec
    )

    assert (None if is_idle else hold) is predecessor._hold_through_other_client(acquire, 0)
