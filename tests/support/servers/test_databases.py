"""Which databases the tests take: installed ones, else containers; the latter with fakes."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.servers import databases
from tests.support.servers.databases import MariaDb, NoServerError, PgBouncer, Postgres, Redis


class FakeContainer:
    """Stands for testcontainers' DockerContainer, and for the container of docker's own that it wraps."""

    def __init__(self, image: str) -> None:
        self.events: list[object] = [image]
        self.status = "created"

    def with_env(self, name: str, value: str) -> None:
        self.events.append((name, value))

    def with_bind_ports(self, container: int, host: int) -> None:
        self.events.append(container)
        self.port = host

    def with_command(self, command: list[str]) -> None:
        self.events.append(command[0])

    def get_wrapped_container(self) -> FakeContainer:
        return self

    def start(self) -> None:
        self.status = "running"
        self.events.append("start")

    def kill(self, signal: int) -> None:
        self.status = "exited"

    def reload(self) -> None: ...

    def wait(self, timeout: float | None = None) -> None: ...

    def stop(self) -> None:
        self.events.append("stop")


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> list[FakeContainer]:
    """The containers made, since nothing is installed here and a Docker engine answers."""
    made: list[FakeContainer] = []

    def make(image: str) -> FakeContainer:
        made.append(FakeContainer(image))
        return made[-1]

    monkeypatch.setattr(databases, "find_program", lambda name: None)
    monkeypatch.setattr(databases, "ping_docker", lambda: True)
    monkeypatch.setattr(databases, "docker_container", make)
    return made


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (Redis, ["redis:7", 6379, "redis-server"]),
        (Postgres, ["postgres:16", ("POSTGRES_HOST_AUTH_METHOD", "trust"), 5432, "postgres"]),
        (MariaDb, ["mariadb:11", ("MARIADB_ALLOW_EMPTY_ROOT_PASSWORD", "1"), 3306]),
    ],
)
def test_container_is_started_again_with_its_data(
    kind: Any, expected: list[object], made: list[FakeContainer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kind, "is_ready", lambda server: True)
    with kind() as server:
        server.kill()
        server.start()
        assert server.port == made[0].port
    assert [*expected, "start", "start", "stop"] == made[0].events
    assert "exited" == made[0].status


def test_nothing_installed_and_no_engine_says_so(made: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(databases, "ping_docker", lambda: False)
    with pytest.raises(NoServerError, match="redis-server is not installed"):
        Redis()


def test_pgbouncer_must_be_installed(made: Any) -> None:
    with pytest.raises(NoServerError, match="pgbouncer is not installed"):
        PgBouncer(Postgres())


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
