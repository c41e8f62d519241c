"""The lowest declared version of each dependency, in a new environment. Only as the long run ``lowest``."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.support.servers.databases import Redis
from tests.support.servers.zookeeper import free_port

REPOSITORY = Path(__file__).parents[2]

#: Tools for development, and what must be compiled against a system library.
LEFT_OUT = {"dev", "docs", "kerberos"}

KEPT = "kept_by_sessions.py", "kept_by_connections.py"


def test_lowest_versions_work(tmp_path):
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text("utf-8"))["project"]
    extras = [f"--extra={name}" for name in project["optional-dependencies"].keys() - LEFT_OUT]
    uv, python = [sys.executable, "-m", "uv"], tmp_path / "venv" / "bin" / "python"
    subprocess.run([*uv, "venv", "--python", sys.executable, tmp_path / "venv"], check=True)
    install = "pip install --resolution lowest-direct --requirement pyproject.toml .".split()
    subprocess.run([*uv, *install, "--python", python, *extras], cwd=REPOSITORY, check=True)
    (tmp_path / "test_use.py").write_bytes(Path(__file__).with_name("lowest_use.py").read_bytes())
    for name in KEPT:
        (tmp_path / name).write_bytes((REPOSITORY / "tests/support/checks" / name).read_bytes())

    with Redis() as redis:
        env = {**os.environ, "REDIS": f"redis://127.0.0.1:{redis.port}", "PORT": str(free_port())}
        done = subprocess.run([python, "-m", "pytest", "-q", "test_use.py"], cwd=tmp_path, env=env)

    assert 0 == done.returncode
