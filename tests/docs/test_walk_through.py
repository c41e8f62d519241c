"""
Pages that are a walk-through: every ``sh`` block is executed, word for word, in order, in one shell.

What a block prints, on stdout and stderr together, is what the ``text`` block behind it says; ``…`` stands for anything
in a line. Without one it prints nothing.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.checks.manual import REPOSITORY
from tests.support.servers.zookeeper import find_classpath, find_java, free_port
from tests.support.subprocesses.doc_pages import read_blocks
from zkcoord.testing.find import is_real_required

pytestmark = pytest.mark.system

SECURE = REPOSITORY / "docs" / "howto" / "secure-zookeeper.md"
TIMEOUT_S = 180

#: The interpreter and the command under test, whatever is installed on the path. It leaves port 8080 alone.
HEAD = """\
set -eo pipefail
python() { "$ZKCOORD_PYTHON" "$@"; }
zkcoord() { python -c 'import sys, zkcoord.cli.common.liveness
zkcoord.cli.common.liveness._ADMIN_PORT = 0
sys.exit(zkcoord.cli.main())' "$@"; }
export -f python zkcoord
"""


@dataclass(frozen=True)
class Step:
    """A block, and what it prints."""

    line: int
    code: str
    prints: str


def steps(page: Path) -> Iterator[Step]:
    blocks = [block for block in read_blocks(page) if block.not_run is None]
    for block, after in zip(blocks, [*blocks[1:], None], strict=True):
        if block.language == "sh":
            is_shown = after is not None and after.language == "text"
            yield Step(block.line, block.code, after.code if is_shown and after else "")


def script(page: Path, directory: Path) -> str:
    """All steps, each with its output in a file of its own."""
    parts = (f"{{\n{step.code}}} >{directory}/{step.line}.out 2>&1\n" for step in steps(page))
    return HEAD + "".join(parts)


def is_as_shown(prints: str, shown: str) -> bool:
    pattern = "[^\n]*".join(re.escape(part) for part in shown.split("…"))
    return re.fullmatch(pattern, prints) is not None


def run_walk(page: Path, directory: Path, **variables: str) -> None:
    path = os.pathsep.join(filter(None, (str(REPOSITORY), os.environ.get("PYTHONPATH"))))
    kept = {name: value for name, value in os.environ.items() if not name.startswith("ZKCOORD_")}
    work = directory / "work"
    work.mkdir()
    done = subprocess.run(
        ["bash", "-c", script(page, directory)],
        env={**kept, "PYTHONPATH": path, "ZKCOORD_PYTHON": sys.executable, **variables},
        cwd=work,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        stdin=subprocess.DEVNULL,
    )
    for step in steps(page):
        output = directory / f"{step.line}.out"
        printed = output.read_text() if output.exists() else "(it was not reached)"
        assert is_as_shown(printed, step.prints), f"{page.name}:{step.line}\n{step.code}\nprinted:\n{printed}"
    assert 0 == done.returncode, done.stderr


@pytest.mark.timeout(TIMEOUT_S + 60)
def test_page_about_tls_and_acls_is_executed(tmp_path: Path) -> None:
    missing = [
        name for name, found in (("Java", find_java()), ("ZooKeeper", find_classpath())) if found is None
    ] + [name for name in ("openssl", "bash") if shutil.which(name) is None]
    if missing:
        if is_real_required():
            pytest.fail(
                f"ZKCOORD_REQUIRE_REAL is set, but there is no {' and no '.join(missing)}", pytrace=False
            )
        pytest.skip(f"there is no {' and no '.join(missing)}")
    server = tmp_path / "work" / "zookeeper-tls" / "server.pid"
    try:
        jars = {"ZOOKEEPER_JARS": find_classpath() or ""} if "ZOOKEEPER_HOME" in os.environ else {}
        run_walk(SECURE, tmp_path, ZK_PORT=str(free_port()), **jars)
    finally:
        if server.exists():
            subprocess.run(["kill", "-KILL", server.read_text().strip()], check=False, capture_output=True)


# --- the test of the test

PAGE = """\
```sh
greeting=hello
```

```sh
echo "$greeting, world"; echo oops >&2
```

```text
hello, …
oops
```

<!-- not run: it is dangerous -->
```sh
exit 1
```
"""


def test_blocks_share_a_shell_and_print_what_is_shown(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(PAGE, "utf-8")
    run_walk(page, tmp_path)


@pytest.mark.parametrize(
    ("shown", "other"),
    [("\nhello, …", "\ngood day, …"), ("\noops\n", "\noops!\n"), ("\noops\n", "\noops\nmore\n")],
)
def test_what_is_not_printed_is_found(tmp_path: Path, shown: str, other: str) -> None:
    page = tmp_path / "page.md"
    page.write_text(PAGE.replace(shown, other), "utf-8")
    with pytest.raises(AssertionError, match=r"page\.md:6"):
        run_walk(page, tmp_path)


def test_step_that_fails_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("```sh\nfalse\n```\n", "utf-8")
    with pytest.raises(AssertionError):
        run_walk(page, tmp_path)
