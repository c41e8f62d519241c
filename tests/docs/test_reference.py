"""The generated references are up to date, and have every public name and option."""

import importlib
import os
import re
import runpy

import click
import pytest

from tests.docs.test_pages import DOCS, REPOSITORY, anchors
from zkcoord.cli.app import cli

SCRIPT = runpy.run_path(str(REPOSITORY / "scripts" / "make_reference.py"))
PYTHON = DOCS / "reference" / "python"


def test_references_are_what_the_script_writes():
    # Versions of click break the lines of `--help` in different places.
    stale = [
        path.name
        for path, text in SCRIPT["generate"]().items()
        if path.read_text("utf-8").split() != text.split()
    ]

    assert [] == stale, "run .venv/bin/python scripts/make_reference.py, and commit the pages"


@pytest.mark.parametrize(
    "module", ["zkcoord", "zkcoord.compat", "zkcoord.recipes", "zkcoord.testing", "zkcoord.znodes"]
)
def test_reference_has_every_public_name(module):
    names = {name.lower() for name in importlib.import_module(module).__all__}
    helpers = {name for name in names if re.match(r"(mutex|picklable|at_end|safe_|check_)", name)}

    missing = names - anchors(PYTHON / f"{module.rpartition('.')[2]}.md")

    assert (helpers if module == "zkcoord.znodes" else set()) == missing


def test_signatures_show_only_arguments_that_can_be_given():
    text = (PYTHON / "zkcoord.md").read_text("utf-8")

    assert "acquire(*, timeout=DEFAULT)" in text
    assert "*given" not in text


def test_default_that_is_no_constant_is_not_shown():
    def function(one, limit=3, *, environ=os.environ): ...

    assert ["one", "limit=3", "*", "environ=..."] == SCRIPT["parameters_of"](function)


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


def test_reference_lists_the_connection_options_once():
    text = (DOCS / "reference" / "commands.md").read_text("utf-8")

    for flag in ("--hosts", "--session-timeout", "--auth-file", "--kerberos-service"):
        assert 1 == len(re.findall(rf"(?m)^  {flag} ", text)), flag


def test_sections_of_a_docstring_become_lists_and_its_examples_code():
    docstring = (
        "Use ``it`` on <path>:\n\n    it(1)\n\nArgs:\n    one: a long\n        text.\n    two, three: more."
    )

    assert SCRIPT["markdown"](docstring) == (
        "Use `it` on \\<path>:\n\n"
        "<!-- not run: a fragment from a docstring -->\n```python\nit(1)\n```\n\n"
        "**Arguments:**\n\n- `one`: a long text.\n- `two, three`: more.\n"
    )
