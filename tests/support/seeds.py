"""Where tests that draw begin, and how much: the same in each ordinary run, elsewhere in each batch of a full run."""

import os

#: Whether all tests are run, which has a time limit: some loops are shorter then than in a test that is run by itself.
IS_WHOLE = "ZKCOORD_TEST_WHOLE" in os.environ

#: In front of a command that only computes, for long. In a run of everything, it gets the time that the tests leave.
NICE = ("nice",) if IS_WHOLE else ()

SEED = int(os.environ.get("ZKCOORD_SEED", "0"))


def examples(count: int) -> int:
    """Return how many to draw: a fifth of `count` in a run of everything; mutants get all."""
    return count // 5 if IS_WHOLE else count


def every(step: int) -> int:
    """Return the step of a loop over moments at which something strikes: 1, unless in a run of everything."""
    return step if IS_WHOLE else 1
