"""A wait without a server says which address it tries, and where that comes from."""

import socket

import pytest

import zkcoord
from tests.support.waiting import wait_until
from zkcoord._runtime import configured
from zkcoord._stores.zookeeper.coordinator import coordinator
from zkcoord._stores.zookeeper.session import service

ADDRESSES = {"zookeeper": "{}", "redis": "redis://{}/0", "postgres": "postgresql://me:s3cret@{}/shop"}
DEFAULT = "the default, since ZKCOORD_HOSTS is not set"


@pytest.fixture
def refused_hosts():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.mark.parametrize(
    ("store", "source"),
    [
        *((store, source) for store in ADDRESSES for source in ("ZKCOORD_HOSTS", "the program")),
        ("zookeeper", DEFAULT),
    ],
)
def test_the_warning_names_the_address_and_its_source(store, source, refused_hosts, monkeypatch, caplog):
    hosts = ADDRESSES[store].format(refused_hosts)
    monkeypatch.setattr(service, "_OUTAGE_WARNING_AFTER_S", 0.0)
    monkeypatch.setattr(coordinator, "DEFAULT_HOSTS", refused_hosts)
    monkeypatch.delenv("ZKCOORD_HOSTS", raising=False)
    if source == "ZKCOORD_HOSTS":
        monkeypatch.setenv(source, hosts)
    default = configured.Configuration({"hosts": hosts} if source == "the program" else {})
    monkeypatch.setattr(configured, "current", default)

    def said():
        return [text for text in caplog.messages if refused_hosts in text and "source=" in text]

    def tries_until_said():
        with pytest.raises(zkcoord.ConnectionLostError):
            zkcoord.Lock("/a").acquire(timeout=0.3)
        return said()

    try:
        first, *_ = wait_until(tries_until_said)
    finally:
        if default.coordinator is not None:
            default.coordinator.close()
        zkcoord.close_connections()
    assert (True, False) == (source in first.partition("source=")[2], "s3cret" in first)
