"""What only the store in memory does. The contracts of locks and jobs run on it, too."""

import pytest

from tests.support.virtual_time.faulty_store import MemoryLock
from zkcoord import ConfigError
from zkcoord._stores.memory.store import MemoryStore


def test_url_alone_makes_no_store():
    """As a service's setting, it would let each worker take each lock."""
    with pytest.raises(ConfigError, match="this process has no store memory://locks"):
        MemoryLock("/a", client="memory://locks")


def test_two_stores_share_nothing():
    one, other = MemoryStore(), MemoryStore()
    with MemoryLock("/a", client=one.url):
        assert () == MemoryLock("/a", client=other.url).queue()
        assert 1 == len(MemoryLock("/a", client=f"{one.url}/another").queue())
