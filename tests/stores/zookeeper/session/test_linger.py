"""Grants that keep a lock between uses: given back in time, whatever comes between."""

from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
from kazoo.protocol.states import ZnodeStat

from tests.support.virtual_time.clock import FakeClock
from zkcoord._core.messages import Acquired, MemberNode
from zkcoord._lock import hold as holds
from zkcoord._stores.zookeeper.session import linger as _lingering
from zkcoord._stores.zookeeper.session.linger import Lingerer

NODE = MemberNode("/a", "x-lock-0000000001", czxid=17, session=7)
LINGER_S = 5.0


class Client:
    """Keeps what was asked for until the test answers it."""

    def __init__(self) -> None:
        self.asked: list[tuple[Any, ...]] = []
        self.told: list[Any] = []

    def _ask(self, *asked: Any, **keywords: Any) -> Any:
        self.asked.append(asked)
        return SimpleNamespace(rawlink=self.told.append)

    get_children_async = get_async = set_async = _ask

    def answer(self, value: Any) -> None:
        self.told.pop()(SimpleNamespace(successful=lambda: value is not None, value=value))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    clock = FakeClock(1000.0)
    monkeypatch.setattr(_lingering, "now", clock)
    monkeypatch.setattr(holds, "now", clock)
    return clock


@pytest.fixture
def client() -> Client:
    return Client()


@pytest.fixture
def hold(clock: FakeClock, client: Client) -> holds.Hold:
    """One in its first use."""
    service = SimpleNamespace(call_at=lambda *_: None, finish_release="give back")
    session: Any = SimpleNamespace(
        chroot="",
        session_deadline=SimpleNamespace(deadline=2e9),
        inbox=SimpleQueue(),
        service=service,
        client=client,
    )
    session.explain_stall = lambda _: ""
    return holds.Hold(session, session.session_deadline, (), Acquired((NODE,), 0), None, None)


@pytest.fixture
def kept(hold: holds.Hold, client: Client) -> Lingerer:
    """One after its first use."""
    kept = Lingerer(hold, hold._background_worker, LINGER_S)
    kept.begin(lambda: None)
    client.answer([NODE.name])
    assert 1 == hold.remove_grant([hold])
    return kept


def is_given_back(hold: holds.Hold) -> bool:
    return not hold._background_worker.inbox.empty()


@pytest.mark.parametrize("children", [None, [], [NODE.name, "y-lock-0000000002"], ["y-lock-0000000000"]])
def test_who_was_there_already_gets_it_after_the_use(hold: holds.Hold, client: Client, children: Any) -> None:
    told: list[str] = []
    Lingerer(hold, hold._background_worker, LINGER_S).begin(lambda: told.append("seen"))
    client.answer(children)

    assert (["seen"], False) == (told, is_given_back(hold))
    assert 0 == hold.remove_grant([hold])


@pytest.mark.parametrize("how", ["watch", "revoke"])
def test_who_comes_gets_it_at_once_or_after_the_use(kept: Lingerer, hold: holds.Hold, how: str) -> None:
    come = kept if how == "watch" else next(iter(hold._revoke_listeners.values()))
    use: Any = SimpleNamespace()
    assert hold.add_grant(use, [hold])
    come()
    assert not is_given_back(hold)
    assert 0 == hold.remove_grant(use.hold_ref)


def test_it_is_given_back_when_its_time_is_over(kept: Lingerer, hold: holds.Hold, clock: FakeClock) -> None:
    clock.now += LINGER_S - 0.1
    assert clock.now + 0.1 == pytest.approx(kept.end_if_expired(clock.now))
    clock.now += 0.1
    assert kept.end_if_expired(clock.now) is None
    assert is_given_back(hold)


def test_a_use_longer_than_that_harms_nothing(kept: Lingerer, hold: holds.Hold, clock: FakeClock) -> None:
    assert hold.add_grant(SimpleNamespace(), [hold])
    for _ in range(10):
        clock.now += LINGER_S
        assert kept.end_if_expired(clock.now) is not None
    assert 2 == hold.grant_count


def test_of_two_threads_that_keep_it_one_does(kept: Lingerer, hold: holds.Hold) -> None:
    told: list[str] = []
    Lingerer(hold, hold._background_worker, LINGER_S).begin(lambda: told.append("seen"))

    assert (["seen"], kept, 1) == (told, hold.linger, hold.grant_count)


@pytest.mark.parametrize("is_ended", [False, True])
def test_it_says_so_when_it_rests_for_long_and_takes_that_back(
    kept: Lingerer, hold: holds.Hold, client: Client, clock: FakeClock, is_ended: bool
) -> None:
    clock.now += _lingering.MARK_UNUSED_AFTER_S
    kept.end_if_expired(clock.now)
    client.answer((b'{"v":1}', ZnodeStat(*[0] * 4, 3, *[0] * 6)))
    assert (NODE.path, 3) == client.asked[-1][::2]
    assert b'"lingering_since":"' in client.asked[-1][1]

    assert hold.add_grant(SimpleNamespace(), [hold])
    if is_ended:
        kept.end()
    assert is_ended == (kept.end_if_expired(clock.now) is None)
    client.answer((client.asked[-2][1], ZnodeStat(*[0] * 4, 4, *[0] * 6)))
    assert (NODE.path, b'{"v":1,"lingering_since":null}', 4) == client.asked[-1]


def test_it_leaves_alone_what_somebody_else_has_written(
    kept: Lingerer, client: Client, clock: FakeClock
) -> None:
    clock.now += _lingering.MARK_UNUSED_AFTER_S
    kept.end_if_expired(clock.now)
    asked = len(client.asked)
    client.answer((b"written by somebody", ZnodeStat(*[0] * 11)))
    assert asked == len(client.asked)


def test_it_is_used_by_who_re_entered_it_also_when_it_lingers_no_more(
    kept: Lingerer, hold: holds.Hold
) -> None:
    assert hold.add_grant(SimpleNamespace(), [hold])
    assert not hold.is_idle
    kept.end()

    assert not hold.is_idle


def test_it_stays_unused_while_it_is_given_back(kept: Lingerer, hold: holds.Hold) -> None:
    """Its loss is told after whoever watches the lock's directory has given it back."""
    assert hold.is_idle
    kept.end()

    assert hold.is_idle


@pytest.mark.parametrize("is_used", [False, True])
def test_loss_is_that_of_a_use_also_if_the_use_ends_before_it_is_told(
    kept: Lingerer, hold: holds.Hold, is_used: bool
) -> None:
    """As after a pause of the process, if the holder's own thread finds out first."""
    told: list[str] = []
    session: Any = hold._background_worker
    session.on_hold_ended, session.on_loss = None, lambda path, token, reason, names: told.append(reason)
    if is_used:
        assert hold.add_grant(SimpleNamespace(), [hold])
    hold.lose(holds.LossReason.DEADLINE)
    if is_used:
        assert 1 == hold.remove_grant([hold])
    hold.notify_ended()
    assert (["deadline"] if is_used else []) == told
