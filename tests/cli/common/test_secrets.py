"""Where the command line takes credentials from, and where they do not go."""

import os
from types import SimpleNamespace

import pytest

from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes
from zkcoord.cli.run.loop import child_environment

#: Nobody listens there.
NOWHERE = ("--hosts", "127.0.0.1:1", "--timeout", "0.1")


@pytest.mark.parametrize(
    ("mode", "text", "code"),
    [
        (0o600, "# ours\n\ndigest:app:s3cret\n", exit_codes.UNAVAILABLE),
        (0o644, "digest:app:s3cret\n", exit_codes.USAGE),
        (0o440, "digest:app:s3cret\n", exit_codes.USAGE if os.getuid() else exit_codes.UNAVAILABLE),
        (0o600, "s3cret\n", exit_codes.USAGE),
    ],
)
def test_file_of_credentials_is_its_owners_alone(tmp_path, capsys, mode, text, code):
    path = tmp_path / "auth"
    path.write_text(text)
    path.chmod(mode)

    assert code == run(["locks", *NOWHERE, "--auth-file", str(path)])
    assert "s3cret" not in capsys.readouterr().err
    assert exit_codes.USAGE == run(["locks", *NOWHERE, "--auth-file", str(tmp_path / "none")])


@pytest.mark.parametrize("password", ["s3cret", "s3crét"])
def test_password_in_place_of_its_hash_is_refused_and_not_repeated(capsys, password):
    assert exit_codes.USAGE == run(["locks", *NOWHERE, "--acl", f"digest:app:{password}:r"])

    error = capsys.readouterr().err
    assert "HASH is not the password" in error
    assert password not in error


def test_command_does_not_get_our_credentials(monkeypatch):
    monkeypatch.setenv("ZKCOORD_AUTH", "digest:app:s3cret")
    monkeypatch.setenv("ZKCOORD_AUTH_FILE", "/etc/zkcoord/auth")
    access = SimpleNamespace(session_id=1, qualified_path=str, node_of=str)
    grant = SimpleNamespace(path="/a", name="b", token=5)

    found = child_environment(
        grant, SimpleNamespace(store_client=access, lock_options=SimpleNamespace(mode="lock"))
    )

    assert "s3cret" not in str(found)
    assert "/etc/zkcoord/auth" == found["ZKCOORD_AUTH_FILE"]
