"""The stored form of a rate limit: what it must always read, and what it refuses."""

import json

import pytest

from zkcoord import QueueConflictError
from zkcoord._lock.records import StoredRecord
from zkcoord._lock.reservation_records import RecordsSnapshot
from zkcoord.recipes._rate_limit.record import Need, Snapshot, WindowRule
from zkcoord.recipes._rate_limit.rule import Plan
from zkcoord.recipes._rate_limit.usage import usage_of

WRITTEN_MS = 1_800_000_000_000

REMEDY = "damaged: run zkcoord unreserve /rate %place-rate-7,"

#: As release 2.4.0 writes it.
RECORD = {
    "v": 1,
    "recipe": "reservation",
    "ttl_ms": 60_200,
    "holder": "web-1:7 start-0123456789ab",
    "token": 1,
    "places": 1,
    "read_ms": WRITTEN_MS - 2,
    "old": [["main", 1000, [[-900, 3]]], ["tokens", 60_000, [[-900, 5400]]]],
    "new": [["main", 1000, [[200, 1]]], ["tokens", 60_000, [[200, 1800]]]],
    "windows": [["main", 50, 1000], ["tokens", 2_000_000, 60_000]],
    "claims": [["0123456789ab-01234567", WRITTEN_MS - 500, WRITTEN_MS + 2998, [["main", 50, 1000, 50]]]],
}

#: The fields that release 2.5.0 adds.
NEW_FIELDS = {"receipts": [7, 4_000_000_000], "in_use": [["main", 1020, WRITTEN_MS + 4018]]}


def survey_of(fields, age_ms=0):
    data = fields if isinstance(fields, bytes) else json.dumps(fields, separators=(",", ":")).encode()
    return RecordsSnapshot({"/rate/%place-rate-7": StoredRecord(data, 1, WRITTEN_MS)}, WRITTEN_MS + age_ms)


def with_each_value_replaced(value, replacement):
    """Yield copies of a list or a dict, each with one value replaced, at any depth."""
    for key in value if isinstance(value, dict) else range(len(value)):
        variants = [replacement]
        if isinstance(value[key], list):
            variants += with_each_value_replaced(value[key], replacement)
        for variant in variants:
            copy = value.copy()
            copy[key] = variant
            yield copy


@pytest.mark.parametrize(
    ("age_ms", "main", "tokens", "waiting"), [(0, 3, 7200, 1), (98, 1, 7200, 1), (59_500, 0, 1800, 0)]
)
def test_a_record_of_2_4_0_is_read(age_ms, main, tokens, waiting):
    usage = usage_of(survey_of(RECORD, age_ms))

    assert (("main", main, 50, 1), ("tokens", tokens, 2_000_000, 60)) == usage.windows
    assert waiting == usage.waiting_processes


def test_a_record_of_2_5_0_is_read():
    snapshot = Snapshot(survey_of(RECORD | NEW_FIELDS, age_ms=110))

    assert [7, 4_000_000_000] == snapshot.receipts
    assert ("main", 1021, -1012, 3) in snapshot.rows


def test_what_is_written_suits_2_4_0():
    window = WindowRule("main", 5, 1000)
    free_window = WindowRule("tokens", 100, 1000)
    needs = (Need(window, 5), Need(free_window, 0))
    plan = Plan(Snapshot(survey_of(RECORD | {"old": [], "new": [], "claims": []})), "owner", None)

    assert [0, None] == [plan.book(needs, latest_ms=5000) for _ in range(2)]
    fields = json.loads(plan.data())
    assert [["main", 1020, [[0, 5]]]] == fields["new"]
    assert [["main", 5, 1000], ["tokens", 100, 1000]] == fields["windows"]
    assert [[["main", 5, 1000, 5]]] == [claim[3] for claim in fields["claims"]]


def test_a_start_that_is_booked_before_an_older_booking_does_not_hide_it():
    window = WindowRule("main", 2, 100)
    fields = RECORD | {"old": [], "new": [["main", 100, [[150, 1]]]], "claims": []}
    plan = Plan(Snapshot(survey_of(fields)), "owner", None)

    assert 0 == plan.book((Need(window, 1),), latest_ms=499)
    assert plan.book((Need(window, 2),), latest_ms=499) >= 250


@pytest.mark.parametrize("wrong", [None, True, 1.5, "a b", -(10**30), 10**30, {}, [[]]], ids=repr)
def test_any_wrong_inner_value_is_refused_with_a_remedy(wrong):
    inner_fields = {
        name: RECORD[name] for name in ("read_ms", "old", "new", "windows", "claims")
    } | NEW_FIELDS
    damaged = list(with_each_value_replaced(inner_fields, wrong))

    assert len(damaged) > 40
    for fields in damaged:
        with pytest.raises(QueueConflictError, match=REMEDY):
            usage_of(survey_of(RECORD | fields))


@pytest.mark.parametrize(
    "fields",
    [
        {"new": [["main", 1000, [[-1, 1]]]]},
        {"old": [["main", 1000, [[0, 0]]]]},
        {"ttl_ms": 0},
        {"ttl_ms": 60_199},
    ],
    ids=str,
)
def test_values_that_no_writer_stores_are_refused(fields):
    with pytest.raises(QueueConflictError, match=REMEDY):
        usage_of(survey_of(RECORD | fields))


@pytest.mark.parametrize("data", [b"", b"\xff", b"[]", json.dumps(RECORD | {"holder": 5}).encode()], ids=len)
def test_a_record_whose_outer_fields_are_wrong_is_refused(data):
    with pytest.raises(QueueConflictError, match=REMEDY):
        usage_of(survey_of(data))


def test_a_damaged_record_is_harmless_once_it_has_expired():
    assert () == usage_of(survey_of(RECORD | {"old": None}, age_ms=60_200)).windows


def test_a_record_of_a_newer_release_is_not_called_damaged():
    with pytest.raises(QueueConflictError, match="upgrade this client"):
        usage_of(survey_of(RECORD | {"v": 2}))
