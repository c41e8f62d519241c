"""The deadline is what the rule of `tests.promises.model.rules` says, for any order of answers."""

from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.promises.model.rules import RULE
from zkcoord._core.deadline import (
    CATCH_UP_S,
    SAMPLE_S,
    Proof,
    SessionDeadline,
    heartbeat_s,
    margin_s,
    report_gap_s,
)

NEVER = float("-inf")

#: The requests of a chain, each with the least time since the answer before it.
CHAIN = [step.rpartition(":") for step in RULE.split() if "=" not in step]

#: What may stand for each kind of request.
KINDS = {"read": Proof.HEARD, "sync": Proof.ORDERED, "either": Proof.ORDERED}

Answer = tuple[float, float, Proof]  # sent, arrived, what it proves


def is_chain(answers: tuple[Answer, ...], gaps: dict[str, float], deadline: float) -> bool:
    """Whether these prove that the leader heard of the session after the first was sent."""
    _, arrived, last = answers[-1]
    return (
        all(proof >= KINDS[kind] for (_, _, kind), (_, _, proof) in zip(CHAIN, answers, strict=True))
        and all(
            after[0] >= before[1] + gaps[gap]
            for (gap, _, _), before, after in zip(CHAIN[1:], answers, answers[1:], strict=False)
        )
        and (last is Proof.LED or arrived < deadline)
    )


def basis_by_definition(connections: list[tuple[float | None, list[Answer]]], timeout: float) -> float:
    """The newest moment T after which the session may end."""
    gaps = {"": 0.0, "D": CATCH_UP_S, "K": report_gap_s(timeout)}
    basis = NEVER
    for connect, answers in connections:
        heard, led = NEVER if connect is None else connect, NEVER
        for count, (sent, _, proof) in enumerate(answers):
            deadline = basis + timeout - margin_s(timeout)
            chains = [(*before, answers[count]) for before in combinations(answers[:count], len(CHAIN) - 1)]
            heard = max([heard, *(chain[0][0] for chain in chains if is_chain(chain, gaps, deadline))])
            led = max(led, sent) if proof is Proof.LED else led
            if proof is not Proof.HEARD:
                basis = max(basis, min(heard, led))
    return basis


@st.composite
def histories(draw: st.DrawFn, spacing: float) -> list[tuple[float | None, list[Answer]]]:
    """Connections of one session: when each Connect was sent, if seen, and its answers in order of arrival."""
    now, connections = 100.0, []
    for _ in range(draw(st.integers(1, 2))):
        connect, sent, answers = draw(st.sampled_from([None, now])), now, []
        for _ in range(draw(st.integers(0, 9))):
            now += draw(st.integers(1, 20)) * spacing
            sent = max(sent, now - draw(st.integers(0, 12)) * spacing)
            answers.append((sent, now, draw(st.sampled_from([Proof.HEARD, Proof.ORDERED, Proof.LED]))))
        connections.append((connect, answers))
        now += spacing
    return connections


def fed(connections: list[tuple[float | None, list[Answer]]], timeout: float) -> SessionDeadline:
    lease = SessionDeadline(timeout)
    for connect, answers in connections:
        lease.connected(connect)
        for answer in answers:
            lease.answered(*answer)
    return lease


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(histories(spacing=1 / 8), st.sampled_from([4.0, 6.0, 8.0]))
def test_the_basis_is_the_newest_proof_by_definition(
    connections: list[tuple[float | None, list[Answer]]], timeout: float
) -> None:
    assert basis_by_definition(connections, timeout) == fed(connections, timeout).basis


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(histories(spacing=1 / 512), st.sampled_from([0.25, 0.5]))
def test_keeping_answers_that_come_close_together_as_one_only_makes_the_proof_older(
    connections: list[tuple[float | None, list[Answer]]], timeout: float
) -> None:
    assert fed(connections, timeout).basis <= basis_by_definition(connections, timeout)
    assert 1 / 512 < SAMPLE_S


@pytest.mark.parametrize(
    ("timeout", "tolerated_s", "writes_per_s"),
    [(4.0, 1.9, 0.55), (6.0, 3.0, 0.4), (10.0, 6.8, 0.35), (15.0, 10.8, 0.3), (30.0, 22.9, 0.2)],
)
def test_heartbeats_tolerate_a_long_silence(timeout: float, tolerated_s: float, writes_per_s: float) -> None:
    """At the worst moment, one heartbeat after the newest answer; and few of them are writes."""
    lease, now, worst, writes = SessionDeadline(timeout), 100.0, float("inf"), 0
    lease.connected(now)
    lease.answered(now, now + 0.02, Proof.LED)
    for beat in range(200):
        now += heartbeat_s(timeout)
        if beat > 20:
            worst = min(worst, lease.deadline - now)
        is_write = lease.needs_write(now)
        writes += is_write
        lease.answered(now, now + 0.02, Proof.LED if is_write else Proof.ORDERED)

    assert worst > tolerated_s
    assert writes / (now - 100) < writes_per_s
