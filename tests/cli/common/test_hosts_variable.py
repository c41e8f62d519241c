"""An empty or misspelt ZKCOORD_HOSTS is no request for the default server."""

import pytest

from zkcoord import ConfigError, Coordinator, configure_from_env
from zkcoord._stores.zookeeper.coordinator import coordinator
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes

pytestmark = pytest.mark.servers("embedded")

MISTAKES = [("ZKCOORD_HOSTS", ""), ("ZKCOORD_HOST", "zk.invalid"), ("zkcoord_hosts", "zk.invalid")]


@pytest.fixture(autouse=True)
def _only_named_hosts(monkeypatch):
    """Fail before anything could connect to the default port."""

    def checked(hosts, *given, **named):
        if hosts.endswith(":2181"):
            pytest.fail("this would have used the default server")
        return make(hosts, *given, **named)

    make = coordinator.make_client
    monkeypatch.setattr(coordinator, "make_client", checked)
    monkeypatch.delenv("ZKCOORD_HOSTS", raising=False)


@pytest.mark.parametrize(("name", "value"), MISTAKES)
@pytest.mark.parametrize(
    "command",
    [
        pytest.param("run /a -- true", marks=pytest.mark.system),
        "locks",
        "doctor",
        "pause /a --for 1h",
        "break /a --token 1",
    ],
)
def test_a_command_refuses(monkeypatch, capsys, name, value, command):
    monkeypatch.setenv(name, value)

    assert exit_codes.USAGE == run(command.split())
    assert "ZKCOORD_HOSTS" in capsys.readouterr().err


@pytest.mark.parametrize(("name", "value"), MISTAKES)
def test_the_library_refuses_and_named_hosts_win(monkeypatch, zkcoord, root, name, value):
    monkeypatch.setenv(name, value)

    for make in (Coordinator, Coordinator.from_env, configure_from_env):
        with pytest.raises(ConfigError, match="ZKCOORD_HOSTS"):
            make()
    assert exit_codes.OK == zkcoord("locks", root)[0]


@pytest.mark.parametrize(("name", "value"), MISTAKES)
def test_a_crontab_is_refused(monkeypatch, capsys, tmp_path, hosts, name, value):
    (crontab := tmp_path / "crontab").write_text(f'{name}="{value}"\n# job: /job\n0 3 * * * true\n')
    monkeypatch.setenv("ZKCOORD_HOSTS", hosts)

    assert exit_codes.USAGE == run(["cron", "--check", str(crontab)])
    assert "ZKCOORD_HOSTS" in capsys.readouterr().err
    assert exit_codes.OK == run(["cron", "--check", "--hosts", hosts, str(crontab)])
