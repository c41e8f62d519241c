"""The watched critical section notices visitors that no lock keeps apart."""

import asyncio
from contextlib import ExitStack, nullcontext

import pytest

from tests.support.checks.section import READER, Section


@pytest.mark.parametrize(
    ("limit", "weights", "fits"),
    [
        (1, (1, 1), False),
        (5, (2, 3), True),
        (5, (3, 3), False),
        (1, (READER, READER), True),
        (1, (READER, 1), False),
        (1, (1, READER), False),
    ],
)
def test_visitors_must_fit_together(limit, weights, fits):
    section = Section(limit)
    with ExitStack() as stack:
        for weight in weights:
            stack.enter_context(section.occupied(weight))

    with nullcontext() if fits else pytest.raises(AssertionError, match="too many inside"):
        section.check(visits=2)


def test_tasks_without_a_lock_meet():
    async def main():
        await asyncio.gather(section.visit_async(), section.visit_async())

    section = Section()
    asyncio.run(main())

    with pytest.raises(AssertionError, match="too many inside"):
        section.check()


def test_missing_visits_are_noticed():
    section = Section()
    with pytest.raises(AssertionError, match="no visits"):
        section.check()

    section.visit()
    section.visit()

    section.check(visits=2)
    with pytest.raises(AssertionError, match="2 visits instead of 3"):
        section.check(visits=3)
