"""The generated references are up to date, and have every public name and option."""

import builtins
import importlib
import inspect
import os
import re
import typing
from collections.abc import Callable
from typing import Literal

import click
import pytest

from tests.support.checks.manual import DOCS, REPOSITORY, anchors
from zkcoord import Coordinator
from zkcoord.cli.app import cli

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(REPOSITORY / "scripts")
    import make_reference
    from api_reference import contents, docstrings, sections, signatures

PYTHON = DOCS / "reference" / "python"


def entry(title, page="zkcoord"):
    """The text below a heading, on one line."""
    text = (PYTHON / f"{page}.md").read_text("utf-8")
    return " ".join(text.split(f"# {title}\n")[1].partition("\n#")[0].split())


def test_references_are_what_the_script_writes():
    # Versions of click break the lines of `--help` in different places.
    stale = [
        path.name
        for path, text in make_reference.generate().items()
        if path.read_text("utf-8").split() != text.split()
    ]

    assert [] == stale, "run .venv/bin/python scripts/make_reference.py, and commit the pages"


@pytest.mark.parametrize(
    "module",
    ["zkcoord", "zkcoord.celery", "zkcoord.compat", "zkcoord.recipes", "zkcoord.testing", "zkcoord.znodes"],
)
def test_reference_has_every_public_name(module):
    names = {name.lower() for name in importlib.import_module(module).__all__}
    helpers = {name for name in names if re.match(r"(mutex|picklable|at_end|safe_|check_)", name)}

    missing = names - anchors(PYTHON / f"{module.rpartition('.')[2]}.md")

    assert (helpers if module == "zkcoord.znodes" else set()) == missing


def test_each_type_that_a_public_method_returns_has_an_entry():
    text = "".join(page.read_text("utf-8") for page in PYTHON.glob("*.md"))
    results = re.findall(r"(?m)^```\n(?:\w+: |[^`]*\) -> )(.*)\n```", text)
    names = {name for result in results for name in re.findall(r"\b[A-Z]\w+", result)}
    of_others = {*dir(builtins), *typing.__all__, "Future", "KazooClient", "Path"}

    undescribed = names - of_others - set(re.findall(r"(?m)^### (\w+)$", text))

    assert {"Decorator", "SupplyingDecorator"} == undescribed  # They have no members.
    assert "set_data(path: str, value: bytes, version: int = -1)" in entry("Transaction.set_data")


def test_signatures_show_only_arguments_that_can_be_given():
    text = (PYTHON / "zkcoord.md").read_text("utf-8")

    arguments = "*, timeout: float | timedelta | Default | None = DEFAULT, until: StopSignal | None = None,"
    assert f"acquire( {arguments} )" in " ".join(text.split())
    assert "*given" not in text


def test_default_that_is_no_constant_is_not_shown():
    def function(one, limit=3, *, environ=os.environ): ...

    assert ["one", "limit=3", "*", "environ=..."] == signatures.parameters_of(function)


def test_name_without_a_group_is_an_error(monkeypatch):
    monkeypatch.setitem(contents.GROUPS, "zkcoord.compat", {"Locks": "install Lock ReadLock WriteLock"})

    with pytest.raises(LookupError, match=r"add \['Election'\] to the groups"):
        sections.Page("zkcoord.compat")


@pytest.mark.parametrize("module", ["zkcoord", "zkcoord.recipes"])
def test_each_field_of_an_error_is_described(module):
    package = importlib.import_module(module)
    not_fields = {"text", "note", "why", "what", "detail", "former", "is_newer"}

    for error in (getattr(package, name) for name in package.__all__ if name.endswith("Error")):
        text = "".join(docstrings.markdown(inspect.getdoc(base)) for base in error.__mro__)
        fields = set(inspect.signature(error).parameters) - not_fields
        assert set() == {field for field in fields if f"`{field}`" not in text}, error


@pytest.mark.parametrize("page", sorted(PYTHON.glob("*.md")), ids=lambda page: page.stem)
def test_no_two_headings_share_an_anchor(page):
    assert len(re.findall(r"(?m)^#+ ", page.read_text("utf-8"))) == len(anchors(page))


Choice = Literal["Choice"] | Callable[[Coordinator], None] | None


@pytest.mark.parametrize("annotation", [Choice, "Choice"], ids=["evaluated", "string"])
def test_types_have_no_modules_and_no_aliases(annotation):
    def function(one: annotation = None): ...

    expected = 'one: Literal["Choice"] | Callable[[Coordinator], None] | None = None'
    assert [expected] == signatures.parameters_of(function)


def test_results_are_what_the_caller_gets():
    assert "-> ZkGrant | None" in entry("ZkLock.try_acquire")
    assert "-> ContextManager[Term]" in entry("LeaderElection.lead", "recipes")


def test_names_are_links_unless_they_mean_something_else():
    assert "[`stop`](#leaderelectionstop)" in entry("LeaderElection.lead", "recipes")
    assert "[`ZkLock.acquire`](zkcoord.md#zklockacquire)" in entry("LeaderElection.lead", "recipes")
    assert "[`children`]" not in entry("Record.conflict", "znodes")  # its argument
    assert "[`delete`]" not in entry("transaction", "znodes")  # kazoo's


def test_shared_member_is_described_once():
    assert "[`acquire`](#zklockacquire) (returns [`SqlGrant`](#sqlgrant))" in entry("SqlLock")
    assert "sqllockacquire" not in anchors(PYTHON / "zkcoord.md")


def test_twin_shows_only_what_differs():
    threads = "A `Lock` of the calling thread.\n\nArgs:\n    a, b: as for `get`."
    tasks = "An `AsyncLock` of the running task. It needs a loop.\n\nArgs:\n    a, b, c: as for `get_async`."

    found = docstrings.differences(docstrings.markdown(tasks), docstrings.markdown(threads))

    assert ["It needs a loop.", "`c`: as for `get_async`."] == found


def test_twin_names_its_arguments_and_members():
    text = entry("AsyncZkLock")

    assert "AsyncZkLock(..., on_lost: " in text
    assert "Coroutines: [`acquire`]" in text
    assert "It has no `cancel`" in text
    assert "linger" not in text


def test_internal_members_are_not_shown_and_still_exist():
    internal = {"check_process", "disinherit", "last_problem", "patience_s", "tls_problem", "try_s"}

    assert internal <= set(dir(Coordinator)) - set(sections.members_of(Coordinator))


def test_reference_has_every_command_and_option():
    text = (DOCS / "reference" / "commands.md").read_text("utf-8")
    helps = dict(re.findall(r"Usage: zkcoord (\S+)(.*?)```", text, re.DOTALL))
    context = click.Context(cli)

    for name in cli.list_commands(context):
        if cli.get_command(context, name).hidden:
            continue
        options = [one for one in cli.get_command(context, name).params if isinstance(one, click.Option)]
        flags = [flag for one in options if not one.hidden for flag in one.opts]
        assert [] == [flag for flag in flags if flag not in helps[name] + helps["[OPTIONS]"]], name


def test_sections_of_a_docstring_become_lists_and_its_examples_code():
    docstring = (
        "Use ``it`` on <path>:\n\n    it(1)\n\nArgs:\n    one: a long\n        text.\n    two, three: more."
    )

    assert docstrings.markdown(docstring) == (
        "Use `it` on \\<path>:\n\n"
        "<!-- not run: a fragment from a docstring -->\n```python\nit(1)\n```\n\n"
        "**Arguments:**\n\n- `one`: a long text.\n- `two`, `three`: more.\n"
    )
