"""Release 2.4.0 from the repository's history. It knows no amendments, no margin and no windows in use."""

import subprocess
from types import ModuleType

import pytest

from tests.releases.running import REPOSITORY

COMMIT = "28845908"


def require_history():
    if subprocess.run(["git", "cat-file", "-e", COMMIT], cwd=REPOSITORY).returncode:
        pytest.skip("it needs the history of the repository")


def load_rule():
    """Return one module with that release's stored form and rule, which do no I/O."""
    require_history()
    module = ModuleType("rate_limit_2_4_0")
    for name in ("record", "rule"):
        path = f"{COMMIT}:zkcoord/recipes/_rate_limit/{name}.py"
        lines = subprocess.check_output(["git", "show", path], cwd=REPOSITORY, encoding="utf-8").splitlines()
        source = "\n".join(line for line in lines if not line.startswith("from zkcoord.recipes._rate_limit"))
        exec(compile(source, path, "exec"), vars(module))
    return module
