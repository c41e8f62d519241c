"""Which stalls of a thread are noticed, and blamed for a loss."""

import pytest

from zkcoord._core.stalls import StallTracker


@pytest.mark.parametrize(
    ("runs", "said"),
    [
        (range(0, 21), ""),
        ([0, *range(9, 21)], ""),
        ([*range(13), *range(14, 21)], ""),
        (range(0, 21, 2), "5.0 of the last 10.0 s"),
        (range(13), "7.0 of the last 10.0 s"),
    ],
    ids=["none", "long ago", "short", "many", "still stalled"],
)
def test_only_a_stall_that_mattered_is_blamed(runs, said):
    stalls = StallTracker()
    for moment in runs:
        stalls.record_run(moment, moment + 1)
    assert said == stalls.explain(20.0, 20.0, 10.0, "lease").partition("stalled for ")[2].partition(" (")[0]


def test_longest_stall_is_of_those_that_ended_since():
    stalls = StallTracker()
    for moment in (0, 6, 9, 10):
        stalls.record_run(moment, moment + 1)
    assert [5, 2, 0] == [stalls.longest_s(since) for since in (6, 7, 10)]


def test_running_time_leaves_out_the_stalls():
    stalls = StallTracker()
    for moment in (0, 6, 9, 10):
        stalls.record_run(moment, moment + 1)
    assert [3, 2, 1] == [stalls.running_s(since, 10) for since in (0, 3, 9)]
