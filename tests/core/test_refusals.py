"""What the refusals of several packages share."""

from functools import partial

import pytest

from zkcoord._core.refusals import ZOOKEEPER_ONLY_HINT, access_denied_error, is_closed_port, wrong_client_hint
from zkcoord.errors import ConfigError
from zkcoord.recipes import Barrier, WorkQueue


@pytest.mark.parametrize("hosts", ["zk1:2181", "zk1:2181,zk2:2181/app", "[::1]:2181"])
def test_hosts_are_shown_in_a_coordinator(hosts):
    assert f'client=Coordinator("{hosts}")' in wrong_client_hint(hosts)


def test_a_text_that_may_have_a_password_is_not_repeated():
    assert 'client=Coordinator("host:port")' in wrong_client_hint("me:secret@zk1:2181")


@pytest.mark.parametrize("client", ["redis://redis:6379", 7])
def test_other_clients_are_sent_to_other_stores(client):
    assert ZOOKEEPER_ONLY_HINT == wrong_client_hint(client)


@pytest.mark.parametrize("make", [partial(WorkQueue, "/mail"), partial(Barrier, "/migration")])
def test_a_recipe_is_not_told_to_become_a_lock(make):
    with pytest.raises(ConfigError, match=rf"{make.func.__name__}[^.]* only on ZooKeeper"):
        make(client="redis://redis:6379")


def test_a_rejection_is_a_plain_config_error_with_a_mark():
    error = access_denied_error("denied")

    assert (ConfigError, True, False) == (
        type(error),
        error._is_rejection,
        ConfigError("wrong")._is_rejection,
    )


@pytest.mark.parametrize(
    ("problem", "is_closed"), [("socket connection error: Connection refused", True), ("timed out", False)]
)
def test_closed_port_is_told_from_silence(problem, is_closed):
    assert is_closed == is_closed_port(problem)
