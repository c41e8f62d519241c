"""What the refusals of several packages share."""

from functools import partial

import pytest

from zkcoord._core.refusals import ELSEWHERE, instead_of_client, is_closed_port, rejection
from zkcoord.errors import ConfigError
from zkcoord.recipes import Barrier, WorkQueue


@pytest.mark.parametrize("hosts", ["zk1:2181", "zk1:2181,zk2:2181/app", "[::1]:2181"])
def test_hosts_are_shown_in_a_coordinator(hosts):
    assert f'client=Coordinator("{hosts}")' in instead_of_client(hosts)


def test_a_text_that_may_have_a_password_is_not_repeated():
    assert 'client=Coordinator("host:port")' in instead_of_client("me:secret@zk1:2181")


@pytest.mark.parametrize("client", ["redis://redis:6379", 7])
def test_other_clients_are_sent_to_other_stores(client):
    assert ELSEWHERE == instead_of_client(client)


@pytest.mark.parametrize("make", [partial(WorkQueue, "/mail"), partial(Barrier, "/migration")])
def test_a_recipe_is_not_told_to_become_a_lock(make):
    with pytest.raises(ConfigError, match=rf"{make.func.__name__}[^.]* only on ZooKeeper"):
        make(client="redis://redis:6379")


def test_a_rejection_is_a_plain_config_error_with_a_mark():
    error = rejection("denied")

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
