"""Which databases the tests take, and where these keep their data."""

import shutil
from types import SimpleNamespace

import pytest

from tests.support.servers import databases
from tests.support.servers.databases import MariaDb, NoServerError, Postgres, Redis, Sentinel
from zkcoord.testing import installed


@pytest.mark.parametrize("kind", [Redis, Sentinel, Postgres, MariaDb])
def test_server_that_is_not_installed_says_so(kind, monkeypatch):
    monkeypatch.setattr(databases, "find_program", lambda name: None)

    with pytest.raises(NoServerError, match=f"^{kind.programs[0]} is not installed$"):
        kind()


@pytest.mark.parametrize(
    ("kind", "has_profile", "free_mb", "is_in_memory"),
    [
        (Postgres, False, 64, False),
        (MariaDb, False, 64, False),
        (MariaDb, False, 4096, True),
        (MariaDb, True, 4096, False),
        (Redis, True, 4096, True),
    ],
)
def test_data_is_in_shared_memory_unless_that_is_small_or_a_profile_forbids_locks_there(
    kind, has_profile, free_mb, is_in_memory, tmp_path, monkeypatch
):
    monkeypatch.setattr(databases, "find_program", lambda name: name)
    monkeypatch.setattr(installed, "RAM_DISK", tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free_mb * 2**20))
    monkeypatch.setattr(databases, "MARIADB_PROFILE", tmp_path / "profile")
    if has_profile:
        databases.MARIADB_PROFILE.touch()

    folder = kind().folder
    folder.rmdir()

    assert is_in_memory == (folder.parent == tmp_path)
