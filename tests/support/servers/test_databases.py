"""Which databases the tests take, and where these keep their data."""

import pytest

from tests.support.servers import databases
from tests.support.servers.databases import MariaDb, NoServerError, Postgres, Redis, Sentinel


@pytest.mark.parametrize("kind", [Redis, Sentinel, Postgres, MariaDb])
def test_server_that_is_not_installed_says_so(kind, monkeypatch):
    monkeypatch.setattr(databases, "find_program", lambda name: None)

    with pytest.raises(NoServerError, match=f"^{kind.programs[0]} is not installed$"):
        kind()


@pytest.mark.parametrize(
    ("kind", "has_profile", "is_in_memory"),
    [(MariaDb, False, True), (MariaDb, True, False), (Redis, True, True)],
)
def test_data_is_in_shared_memory_unless_a_profile_forbids_locks_there(
    kind, has_profile, is_in_memory, tmp_path, monkeypatch
):
    monkeypatch.setattr(databases, "find_program", lambda name: name)
    monkeypatch.setattr(databases, "SHARED_MEMORY", tmp_path)
    monkeypatch.setattr(databases, "MARIADB_PROFILE", tmp_path / "profile")
    if has_profile:
        databases.MARIADB_PROFILE.touch()

    folder = kind().folder
    folder.rmdir()

    assert is_in_memory == (folder.parent == tmp_path)
