"""A frequent warning is logged once a minute for each key, and for a bounded number of keys."""

from types import SimpleNamespace

from zkcoord._runtime import log_throttle
from zkcoord._runtime.log_throttle import MAX_KEYS, PERIOD_S, LogThrottle


def test_each_period_admits_a_bounded_number_of_keys_once(monkeypatch):
    limit, keys = LogThrottle(), [str(number) for number in range(2 * MAX_KEYS)]

    def admitted_at(moment):
        monkeypatch.setattr(log_throttle, "clock", SimpleNamespace(now=lambda: moment))
        return [key for key in keys for _ in range(2) if limit.should_log(key)]

    assert keys[:MAX_KEYS] == admitted_at(5)
    assert [] == admitted_at(4 + PERIOD_S)
    assert keys[:MAX_KEYS] == admitted_at(5 + PERIOD_S)
