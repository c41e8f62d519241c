"""What a service registry stores, and how it picks: golden bytes of Curator's, and properties."""

import dataclasses
import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zkcoord import ConfigError, quote
from zkcoord.recipes import ServiceInstance, ServiceType
from zkcoord.recipes.service_registry import check_segment, choose, decode, encode

#: Written by Curator 5.4, with and without the field that its serializer leaves out unless asked for.
CURATORS = (
    b'{"name":"test","id":"id-1","address":"10.1.2.3","port":80,"sslPort":443,"payload":{"@class":"Dump$Details",'
    b'"description":"d","weight":3},"registrationTimeUTC":123,"serviceType":"DYNAMIC","uriSpec":{"parts":['
    b'{"value":"scheme","variable":true},{"value":"://","variable":false},{"value":"address","variable":true},'
    b'{"value":"/","variable":false},{"value":"[","variable":true},{"value":"ok","variable":false},'
    b'{"value":"]","variable":true}]}}',
    b'{"name":"test","id":"id-1","address":null,"port":null,"sslPort":null,"payload":["java.util.ArrayList",[1]],'
    b'"registrationTimeUTC":123,"serviceType":"PERMANENT","uriSpec":null,"enabled":false}',
)


class Picker:
    """A strategy that is told what it has picked last, as a registry does."""

    def __init__(self, strategy: str) -> None:
        self.strategy, self.last = strategy, ""

    def __call__(self, instances: list[ServiceInstance]) -> ServiceInstance | None:
        picked = choose(self.strategy, instances, self.last)
        self.last = picked.id if picked else self.last
        return picked


json_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)
segments = st.text(min_size=1, max_size=9).map(quote).filter(lambda text: text != "")
specs = st.lists(
    st.sampled_from(["{scheme}", "{ port }", "{}", "{[}", "{]}", "://", "a", "{ü}"]), max_size=6
).map("".join)
ports = st.none() | st.integers(0, 65535)
instances = st.builds(
    ServiceInstance,
    name=segments,
    id=segments,
    address=st.none() | st.text(max_size=9),
    port=ports,
    ssl_port=ports,
    payload=json_values,
    service_type=st.sampled_from(ServiceType),
    uri_spec=st.none() | specs,
    enabled=st.booleans(),
    registered_ms=st.integers(0, 2**63 - 1),
)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(instances)
def test_an_instance_is_the_same_when_it_was_written_and_read(instance: ServiceInstance) -> None:
    data = encode(instance)

    assert instance == decode(data)
    assert data == encode(decode(data) or instance)
    assert hash(instance) == hash(decode(data))


@pytest.mark.parametrize("data", CURATORS)
def test_what_curator_wrote_is_read_and_written_again_as_it_was(data: bytes) -> None:
    instance = decode(data)

    assert instance is not None
    assert data == encode(instance)


def test_what_curator_wrote_means_this() -> None:
    one, other = map(decode, CURATORS)
    assert one is not None
    assert other is not None
    assert ("https://10.1.2.3/{ok}", "ftp://10.1.2.3/{ok}") == (one.uri(), one.uri({"scheme": "ftp"}))
    assert ("{scheme}://{address}/{[}ok{]}", True) == (one.uri_spec, one.enabled)
    assert ([1], ServiceType.PERMANENT, False, "") == (
        other.payload,
        other.service_type,
        other.enabled,
        other.uri(),
    )
    # Its newest versions write a field more, and others may; old ones leave some out.
    least = decode(b'{"name":"n","id":"i","unknown":[1]}')
    assert least == ServiceInstance("n", id="i", registered_ms=0)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.binary(max_size=40) | json_values.map(lambda value: json.dumps(value).encode()))
def test_foreign_data_is_no_instance_and_no_error(data: bytes) -> None:
    assert decode(data) is None


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(instances, st.sampled_from(sorted(json.loads(CURATORS[0]))), json_values)
def test_a_field_of_anything_is_no_error(instance: ServiceInstance, field: str, value: object) -> None:
    fields = {**json.loads(encode(instance)), "uriSpec": {"parts": [value]}, field: value}

    decoded = decode(json.dumps(fields).encode())

    assert decoded is None or encode(decoded)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[" * 100_000,
        b'{"name":"n","id":"i","payload":NaN}',
        b'{"name":"n","id":"a/b"}',
        b'{"name":"n","id":"i","port":"80"}',
        b'{"name":"n","id":"i","port":70000}',
        b'{"name":"n","id":"i","serviceType":"OTHER"}',
        b'{"name":"n","id":"i","uriSpec":{"parts":{}}, "uriSpec":{"parts":[{"value":"a}","variable":true}]}}',
        b'\xff{"name":"n","id":"i"}',
    ],
)
def test_unreadable(data: bytes) -> None:
    assert decode(data) is None


@pytest.mark.parametrize(
    "wrong",
    [
        {"name": "a/b"},
        {"name": ""},
        {"name": None},
        {"name": ".."},
        {"id": "a\x00"},
        {"address": 5},
        {"port": "80"},
        {"port": True},
        {"port": -1},
        {"ssl_port": 65536},
        {"service_type": "dynamic"},
        {"service_type": None},
        {"uri_spec": "{a"},
        {"uri_spec": "a}"},
        {"uri_spec": "{a{b}}"},
        {"enabled": 1},
        {"registered_ms": None},
    ],
)
def test_wrong_fields(wrong: dict[str, object]) -> None:
    with pytest.raises(ConfigError):
        ServiceInstance(**{"name": "orders", **wrong})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "payload", [object(), {1: 2}, (1, 2), float("nan"), {"a": {1, 2}}, b"bytes", "x" * 1_000_001]
)
def test_payloads_that_json_cannot_hold(payload: object) -> None:
    with pytest.raises(ConfigError):
        encode(ServiceInstance("orders", payload=payload))


def test_a_segment_is_one_name() -> None:
    assert "ordérs 1" == check_segment("name", "ordérs 1")


# --- picking

ids = st.lists(st.sampled_from("abcdefg"), unique=True, max_size=7).map(sorted)


def of(names: list[str]) -> list[ServiceInstance]:
    return [ServiceInstance("orders", id=name) for name in names]


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.lists(ids, min_size=1, max_size=30))
def test_round_robin_comes_back_only_after_all_who_stayed(history: list[list[str]]) -> None:
    pick = Picker("round robin")
    picked: list[str | None] = []
    for names in history:
        one = pick(of(names))
        assert (one is None) == (not names)
        picked.append(one.id if one else None)
        if one is None or one.id not in picked[:-1]:
            continue
        last = len(picked) - 2 - picked[:-1][::-1].index(one.id)
        stayed = set.intersection(*map(set, history[last : len(picked)]))
        assert stayed <= set(picked[last:]), (history, picked)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.lists(ids, min_size=1, max_size=30))
def test_sticky_changes_only_when_its_choice_has_gone(history: list[list[str]]) -> None:
    pick = Picker("sticky")
    last: str | None = None
    for names in history:
        one = pick(of(names))
        assert (one is None) == (not names)
        if one is not None:
            assert one.id in names
            assert last not in names or one.id == last
            last = one.id


def test_sticky_gives_its_choice_as_it_is_now() -> None:
    pick = Picker("sticky")
    one = ServiceInstance("orders", id="a")
    assert one is pick([one])
    changed = dataclasses.replace(one, payload="new")
    assert changed is pick([ServiceInstance("orders", id="0"), changed])


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(ids, st.sampled_from(["round robin", "random", "sticky"]))
def test_whatever_is_picked_is_there(names: list[str], strategy: str) -> None:
    pick = Picker(strategy)
    for _ in range(10):
        one = pick(of(names))
        assert (one.id in names) if one else not names
