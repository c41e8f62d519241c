"""The manual's examples pass mypy and pyright."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.plugins.type_checkers import pyright as pyright
from tests.support.subprocesses.doc_pages import python_blocks

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

REPOSITORY = Path(__file__).resolve().parents[2]
PAGES = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("*.md"))]


@pytest.fixture
def examples(tmp_path):
    """A directory with a module for each page, in which the code has the page's line numbers, and the programs."""
    for page in filter(python_blocks, PAGES):
        lines = []
        for block in python_blocks(page):
            lines += [""] * (block.line - 1 - len(lines)) + block.code.splitlines()
        if any(
            "@app.task" in line for line in lines
        ):  # Celery ships no types, so a task counts as a function
            lines[0] = "# pyright: reportFunctionMemberAccess=false"
        name = re.sub(r"\W", "_", str(page.relative_to(REPOSITORY)))
        (tmp_path / f"{name}.py").write_text("\n".join(lines), "utf-8")
    shutil.copytree(REPOSITORY / "docs/examples/shop/shop", tmp_path / "shop")
    for program in REPOSITORY.glob("recipes/[!_]*.py"):
        shutil.copy(program, tmp_path)
    return tmp_path


def test_mypy_accepts_the_examples(examples):
    (examples / "mypy.ini").write_text(
        f"[mypy]\nmypy_path = {REPOSITORY}\nfollow_imports = silent\nstrict = True\n"
        # An example need not have annotations, and Django ships no types.
        "disallow_untyped_defs = False\ndisallow_untyped_calls = False\ndisallow_subclassing_any = False\n"
        # The blocks of a page are separate programs, so they may use a name again.
        "allow_redefinition = True\ndisable_error_code = import-untyped, no-redef\n"
        "[mypy-shop.migrations.*]\nignore_errors = True\n"  # Django has generated them.
    )
    command = [sys.executable, "-m", "mypy", "--cache-dir", REPOSITORY / ".mypy_cache" / "manual", "."]
    done = subprocess.run(command, cwd=examples, capture_output=True, text=True)
    assert 0 == done.returncode, done.stdout + done.stderr


def test_pyright_accepts_the_examples(examples, pyright):
    # Django and kazoo ship no types, and what pyright guesses from their code is wrong.
    settings = {
        "extraPaths": [str(REPOSITORY)],
        "reportRedeclaration": False,
        "useLibraryCodeForTypes": False,
    }
    (examples / "pyrightconfig.json").write_text(json.dumps(settings))
    done = subprocess.run(
        [*pyright, "--pythonpath", sys.executable], cwd=examples, capture_output=True, text=True
    )
    assert 0 == done.returncode, done.stdout + done.stderr
