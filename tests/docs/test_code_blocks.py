"""Every Python block and every ``$ zkcoord`` command of README.md and docs/ runs against a real ZooKeeper."""

import builtins
import importlib.util
import re
import shlex
import symtable
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from tests.support.checks.manual import PAGES, REPOSITORY
from tests.support.servers.databases import NoServerError, Redis
from tests.support.subprocesses import programs
from tests.support.subprocesses.doc_pages import (
    LOCAL_REDIS,
    SHARED_LOCK,
    python_blocks,
    read_blocks,
    zkcoord_commands,
)
from zkcoord.testing.find import is_real_required

#: Runs the Python blocks of the page that it is given.
PAGES_PYTHON = "tests.support.subprocesses.doc_pages"

#: Runs a Python module with arguments.
Run = Callable[..., tuple[int, str, str]]


def page_name(page: object) -> str:
    return str(page.relative_to(REPOSITORY)) if isinstance(page, Path) else ""


@pytest.fixture
def run(zk: KazooClient, hosts: str, root: str, tmp_path: Path) -> Run:
    """``run(module, *arguments)`` in a folder and a chroot of its own; gives exit code, stdout and stderr."""
    zk.create(root)  # other suites use the same server, and their locks may be stuck on purpose
    env = {**programs.environment(), "ZKCOORD_HOSTS": hosts + root}

    def run(*command: str) -> tuple[int, str, str]:
        done = programs.run([sys.executable, "-W", "error", "-m", *command], env=env, cwd=tmp_path)
        assert SHARED_LOCK not in done.stdout + done.stderr
        return done.returncode, done.stdout, done.stderr

    return run


def missing_packages(page: Path) -> list[str]:
    """What the page is about, and is not installed here. Pages import it at the beginning of a line."""
    code = "".join(block.code for block in python_blocks(page))
    names = set(re.findall(r"^(?:from|import) (\w+)", code, re.MULTILINE))
    return sorted(name for name in names if importlib.util.find_spec(name) is None)


@pytest.fixture
def redis_url() -> Iterator[str]:
    """A Redis server of the test's own, in place of the reader's."""
    try:
        with Redis() as server:
            yield f"redis://127.0.0.1:{server.port}"
    except NoServerError as error:
        if is_real_required():
            raise
        pytest.skip(str(error))


@pytest.mark.system
@pytest.mark.parametrize("page", [page for page in PAGES if python_blocks(page)], ids=page_name)
def test_python_of_page_runs(page: Path, run: Run, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    if missing := missing_packages(page):
        pytest.skip(f"the extra `dev` is not installed as a whole: no {' and no '.join(missing)}")
    program, text = page, page.read_text("utf-8")
    if any(LOCAL_REDIS in block.code for block in python_blocks(page)):
        program = write(tmp_path, text.replace(LOCAL_REDIS, request.getfixturevalue("redis_url")))

    code, out, err = run(PAGES_PYTHON, str(program))

    assert code == 0, f"{page_name(page)} failed:\n{out}{err}"
    for block in read_blocks(page):
        if "text" == block.language:
            assert block.code in out, f"{page_name(page)}:{block.line} shows what its code does not print"


@pytest.mark.system
@pytest.mark.parametrize(
    ("page", "line", "command"),
    [(page, line, command) for page in PAGES for line, command in zkcoord_commands(page)],
    ids=lambda value: page_name(value) or str(value),
)
def test_command_of_page_runs(page: Path, line: int, command: str, run: Run) -> None:
    code, out, err = run(*shlex.split(command))

    assert code == 0, f"{page_name(page)}:{line}: {command}\n{out}{err}"


def undefined_names(code: str) -> set[str]:
    """The global names that a program uses without importing or defining them."""
    module = symtable.symtable(code, "example", "exec")
    defined = {one.get_name() for one in module.get_symbols() if one.is_assigned() or one.is_imported()}
    scopes, used = [module], set()
    for scope in scopes:
        scopes += scope.get_children()
        used |= {one.get_name() for one in scope.get_symbols() if one.is_global() and one.is_referenced()}
    return used - defined - set(dir(builtins))


@pytest.mark.parametrize("page", [page for page in PAGES if python_blocks(page)], ids=page_name)
def test_each_example_can_be_pasted_alone(page: Path) -> None:
    found = {block.line: undefined_names(block.code) for block in python_blocks(page)}

    assert {} == {line: names for line, names in found.items() if names}


#: The site cuts off longer lines.
COLUMNS = 88


@pytest.mark.parametrize("page", [page for page in PAGES if page.parent.name != "python"], ids=page_name)
def test_python_fits_the_width_of_the_site(page: Path) -> None:
    blocks = [block for block in read_blocks(page) if block.language == "python"]

    assert [] == [line for block in blocks for line in block.code.splitlines() if len(line) > COLUMNS]


#: Blocks that other tests run or parse, by page; None stands for every page.
CHECKED_ELSEWHERE = {
    "cron": None,
    "yaml": None,
    "systemd": None,
    "ini": {"one-server", "run-an-ensemble"},
    "sh": {"secure-zookeeper"},
}


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_each_block_is_run_or_marked(page: Path) -> None:
    for block in read_blocks(page):
        if block.not_run or block.language in {"python", "text", "output", ""}:
            continue
        if block.language == "console":
            assert {"zkcoord"} == set(re.findall(r"^\$ (\S+)", block.code, re.MULTILINE)), block.line
        else:
            pages = CHECKED_ELSEWHERE.get(block.language, ())
            assert pages is None or page.stem in pages, block.line


#: What calls the functions that a page only defines.
CALLS = {
    "web-service": """
import asyncio, httpx

async def main():
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        async with AsyncZkLock("/howto/web/17", owner="another"):
            assert 409 == (await client.post("/orders/17/ship")).status_code
        assert 200 == (await client.post("/orders/17/ship")).status_code

asyncio.run(main())
""",
    "celery": """
from celery.contrib.testing.worker import start_worker

with start_worker(import_feed.app, pool="solo", perform_ping_check=False):
    assert import_feed.delay("prices").get(timeout=30).startswith("imported prices")
with start_worker(report.app, pool="solo", perform_ping_check=False):
    assert "sent" == report.delay().get(timeout=30)
""",
}


@pytest.mark.system
@pytest.mark.parametrize("name", CALLS)
def test_program_of_page_works_in_its_framework(name: str, run: Run, tmp_path: Path) -> None:
    text = (REPOSITORY / "docs" / "howto" / f"{name}.md").read_text("utf-8")
    page = write(tmp_path, f"{text}\n```python{CALLS[name]}```\n")
    if missing := missing_packages(page):
        pytest.skip(f"the extra `dev` is not installed as a whole: no {' and no '.join(missing)}")

    code, out, err = run(PAGES_PYTHON, str(page))

    assert code == 0, out + err


# --- the test of the test --------------------------------------------------------------------------------------------

PAGE = """\
# A page

```python
import os
value = 1
```

Text, then a list:

- ```python
  assert os.environ["ZKCOORD_HOSTS"]
  value += 1
  ```

<!-- not run: shows a failure -->
```python
raise SystemExit("this block must not run")
```

```python
assert 2 == value
print("done", value)
```

```console
$ zkcoord locks \\
    --json
some output
$ ls
```

<!-- not run: needs a person -->
```console
$ zkcoord demo
```
"""


def write(tmp_path: Path, text: str) -> Path:
    page = tmp_path / "page.md"
    page.write_text(text, "utf-8")
    return page


@pytest.mark.system
def test_blocks_of_a_page_share_a_namespace_in_order(run: Run, tmp_path: Path) -> None:
    assert (0, "done 2\n", "") == run(PAGES_PYTHON, str(write(tmp_path, PAGE)))


@pytest.mark.system
def test_failing_block_is_reported_with_its_line(run: Run, tmp_path: Path) -> None:
    page = write(tmp_path, "# Title\n\n```python\nx = 1\nassert x == 2\n```\n")

    code, _out, err = run(PAGES_PYTHON, str(page))

    assert code == 1
    assert f'File "{page}", line 5' in err


TWO_CALLERS = """\
```python
from concurrent.futures import ThreadPoolExecutor
from zkcoord import ZkLock

pool, lock = ThreadPoolExecutor(1), ZkLock("/orders")
with pool.submit(lock.acquire).result(), pool.submit(lock.acquire).result():
    pass
```
"""


@pytest.mark.system
def test_page_that_lets_two_callers_into_a_lock_fails(run: Run, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=SHARED_LOCK):
        run(PAGES_PYTHON, str(write(tmp_path, TWO_CALLERS)))


def test_only_zkcoord_commands_are_taken_and_continued_lines_are_joined(tmp_path: Path) -> None:
    assert [(26, "zkcoord locks --json")] == zkcoord_commands(write(tmp_path, PAGE))


def test_name_from_another_block_is_found() -> None:
    assert {"lock", "os"} == undefined_names("import sys\ndef f(a):\n    print(a, sys, os)\nwith lock: f(1)")


def test_exclusion_needs_a_reason_directly_above(tmp_path: Path) -> None:
    text = "<!-- not run: -->\n```python\n1\n```\n<!-- not run: why -->\n\n```python\n2\n```\n"

    assert [None, None] == [block.not_run for block in read_blocks(write(tmp_path, text))]


def test_block_that_is_never_closed_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="never closed"):
        list(read_blocks(write(tmp_path, "```python\n1\n")))
