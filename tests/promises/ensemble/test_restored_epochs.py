"""Tokens rise over a restore of three servers whose epochs are kept, as docs/howto/run-an-ensemble.md says."""

import shutil
from pathlib import Path

import pytest

from tests.promises.ensemble.conftest import started
from tests.support.servers.ensemble import Ensemble, Member
from tests.support.waiting import PATIENCE_S
from zkcoord import Coordinator, ZkLock

pytestmark = pytest.mark.timing

EPOCHS = ("acceptedEpoch", "currentEpoch")


def data_of(member: Member) -> Path:
    assert member._directory is not None
    return member._directory / "data" / "version-2"


def next_token(coordinator: Coordinator) -> int:
    with ZkLock("/locks/orders", client=coordinator, timeout=PATIENCE_S) as grant:
        return grant.token


def elect_another(ensemble: Ensemble) -> None:
    leader = ensemble.leader()
    leader.kill()
    ensemble.wait_until_serving([member for member in ensemble.members if member is not leader])
    leader.start()
    ensemble.wait_until_serving()


def restore(ensemble: Ensemble, backup: Path, epoch: int) -> None:
    """As the page says: stop all, put the backup in the place of each one's data, write the epoch, start all."""
    for member in ensemble.members:
        member.kill()
    for member in ensemble.members:
        shutil.rmtree(data_of(member))
        shutil.copytree(backup, data_of(member))
        for name in EPOCHS:
            (data_of(member) / name).write_text(str(epoch))
    ensemble.start_members(ensemble.members)
    ensemble.wait_until_serving()


@pytest.mark.timeout(240)
def test_tokens_rise_over_a_restore_that_keeps_the_epochs(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with started(tick_time_ms=500, sync_limit=5) as ensemble:
        ensemble.wait_until_serving()
        with Coordinator(ensemble.hosts, session_timeout=4.0) as before:
            first = next_token(before)
            shutil.copytree(data_of(ensemble.leader()), backup)
            elect_another(ensemble)
            newest = next_token(before)
            epochs = {(data_of(member) / name).read_text() for member in ensemble.members for name in EPOCHS}

            restore(ensemble, backup, newest >> 32)

            # The last epoch is the upper half of the newest token: it can be had from a store when the disks are lost.
            assert {str(newest >> 32)} == epochs
            with Coordinator(ensemble.hosts, session_timeout=4.0) as after:
                token = next_token(after)
            assert first < newest < token
            # The servers know a later transaction than any client has seen, so old ones are let in, too.
            assert newest < next_token(before)
