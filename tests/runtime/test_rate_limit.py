"""A frequent warning is logged once a minute for each key, and for a bounded number of keys."""

from types import SimpleNamespace

from zkcoord._runtime import rate_limit
from zkcoord._runtime.rate_limit import MOST_KEYS, PERIOD_S, RateLimit


def test_each_period_admits_a_bounded_number_of_keys_once(monkeypatch):
    limit, keys = RateLimit(), [str(number) for number in range(2 * MOST_KEYS)]

    def admitted_at(moment):
        monkeypatch.setattr(rate_limit, "clock", SimpleNamespace(now=lambda: moment))
        return [key for key in keys for _ in range(2) if limit.admit(key)]

    assert keys[:MOST_KEYS] == admitted_at(5)
    assert [] == admitted_at(4 + PERIOD_S)
    assert keys[:MOST_KEYS] == admitted_at(5 + PERIOD_S)
