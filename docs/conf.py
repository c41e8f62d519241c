"""
The documentation site. ``scripts/docs`` builds it into ``site/``, without a network.

The site mirrors the repository: a link between two files there works on the site as well. The menu comes from the
headings and tables of ``docs/README.md``. The references are generated here: each page in
``docs/reference/python`` gets the docstrings of its public names, and ``cli.md`` the ``--help`` of each command.
"""

import importlib
import inspect
import re
from pathlib import Path
from posixpath import normpath

import click
from pygments.lexers.shell import BashLexer
from sphinx.application import Sphinx

from zkcoord._version import VERSION
from zkcoord.cli.app import cli
from zkcoord.recipes.__main__ import listing

project = "zkcoord"
html_title = f"zkcoord {VERSION}"

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
include_patterns = ["*.md", "docs/**.md"]
exclude_patterns = [".*", "site", "stubs", "tests", "zkcoord"]  # not even looked through
root_doc = "README"
myst_heading_anchors = 4

html_theme = "furo"
html_copy_source = False
html_show_copyright = False
html_use_index = False
html_domain_indices = False

default_role = "py:obj"
autodoc_member_order = "bysource"
autodoc_typehints = "none"
autodoc_use_type_comments = False
napoleon_custom_sections = ["Safety"]
napoleon_use_ivar = True
add_module_names = False
toc_object_entries = False
maximum_signature_line_length = 90

#: The module that each page of the reference describes.
MODULES = {
    "docs/reference/python/zkcoord": "zkcoord",
    "docs/reference/python/recipes": "zkcoord.recipes",
    "docs/reference/python/compat": "zkcoord.compat",
    "docs/reference/python/testing": "zkcoord.testing",
    "docs/reference/python/znodes": "zkcoord.znodes",
}
#: Exported only for programs written against earlier releases.
UNLISTED = re.compile(r"zkcoord\.znodes\.(Mutex|Picklable|at_end|safe_\w+|check_\w+)")
MEMBERS = "   :members:\n   :inherited-members: BaseException,Enum,str,tuple\n"
INDEX = Path(__file__).with_name("README.md")


def menu() -> str:
    """Return one part of the menu for each section of the index."""
    parts = []
    for section in INDEX.read_text("utf-8").split("\n## ")[1:]:
        heading, _, table = section.partition("\n")
        links = re.findall(r"^\| \[(.+?)\]\((.+?)\.md\)", table, re.MULTILINE)
        pages = "\n".join(f"{title} <{normpath(f'/docs/{name}')}>" for title, name in links)
        parts.append(f"```{{toctree}}\n:hidden:\n:caption: {heading}\n\n{pages}\n```\n")
    return "\n```{toctree}\n:hidden:\n\nAll pages </docs/README>\n```\n" + "".join(parts)


def directive(module: str, name: str, *, has_members: bool) -> str:
    """Return the block that shows the signature and docstring of one name."""
    value = getattr(importlib.import_module(module), name)
    kind = "class" if inspect.isclass(value) else "function" if inspect.isroutine(value) else "data"
    options = {"class": MEMBERS if has_members else "", "function": "", "data": "   :no-value:\n"}[kind]
    return f"```{{eval-rst}}\n.. auto{kind}:: {module}.{name}\n{options}```\n"


def names_of(module: str) -> str:
    """Return a section for each public name. A twin for asyncio stands beside the name for threads."""
    exported = importlib.import_module(module).__all__
    names = [name for name in exported if not UNLISTED.fullmatch(f"{module}.{name}")]
    twins = {name: [twin for twin in (f"Async{name}", f"{name}_async") if twin in names] for name in names}
    parts = []
    for name in sorted(
        set(names).difference(*twins.values()), key=lambda n: (n.endswith("Error"), n.lower())
    ):
        parts += [f"\n## {name}\n", directive(module, name, has_members=True)]
        parts += [directive(module, twin, has_members=False) for twin in twins[name]]
    return "\n".join(parts)


def recipe_heads() -> str:
    """Return the problem, guarantee, cost and limits of each recipe, from the head of its module."""
    return "".join(
        f"\n### {line.partition(':')[0]}\n\n```{{eval-rst}}\n.. automodule:: zkcoord.recipes.{name}\n```\n"
        for name, line in listing()
    )


def with_help(page: str) -> str:
    """Return the page with a section for each command: its ``--help``, then what the page says of it."""
    root = click.Context(cli, info_name="zkcoord", terminal_width=88, **cli.context_settings)
    helps = {"zkcoord": root.get_help()}
    for name in cli.list_commands(root):
        helps[f"zkcoord {name}"] = click.Context(cli.get_command(root, name), root, name).get_help()
    head, *rest = page.split("\n## ")
    sections = dict(section.split("\n", 1) for section in rest)
    for heading, text in helps.items():
        sections[heading] = f"\n```text\n{text}\n```\n{sections.pop(heading, '')}"
    return "\n## ".join([head, *(f"{heading}\n{text}" for heading, text in sections.items())])


def complete(_app: Sphinx, page: str, source: list[str]) -> None:
    """Add to a page what only the site has."""
    if page == root_doc:
        source[0] += menu()
    elif page == "docs/reference/cli":
        source[0] = with_help(source[0])
    elif page in MODULES:
        source[0] += (recipe_heads() if MODULES[page] == "zkcoord.recipes" else "") + names_of(MODULES[page])


def mark_examples(
    _app: Sphinx, _kind: str, _name: str, _value: object, _options: object, lines: list[str]
) -> None:
    """Set an indented block behind a paragraph as code. Docstrings are plain text, without the ``::`` for that."""
    for at in range(len(lines) - 1, 1, -1):
        before = lines[at - 2]
        if (
            lines[at].startswith("    ")
            and not lines[at - 1]
            and before[:1].strip()
            and not before.endswith("::")
        ):
            lines[at:at] = ["::", ""]


def drop_refused_arguments(
    _app: Sphinx,
    _kind: str,
    _name: str,
    value: object,
    _options: object,
    signature: str | None,
    returns: str | None,
) -> tuple[str, str | None] | None:
    """Leave out parameters of the type `Never`: they exist only to explain a wrong call."""
    if inspect.isclass(value) and signature == "(*given, **named)":
        return "", None  # a record that only zkcoord creates
    if not signature or not inspect.isfunction(value):
        return None
    for name, annotation in value.__annotations__.items():
        if str(annotation).removeprefix("typing.") == "Never":
            signature = signature.replace(f", **{name}", "").replace(f"*{name}", "*")
    return signature, returns


def is_internal(
    _app: Sphinx, _kind: str, _name: str, value: object, _skip: bool, _options: object
) -> bool | None:
    """Leave out members whose docstring says that they are not for users."""
    return "For zkcoord itself" in " ".join(str(value.__doc__).split()) or None


def write_front_page(app: Sphinx, _error: Exception | None) -> None:
    """Lead from the site's address to its first page."""
    page = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'
    Path(app.outdir, "index.html").write_text(page, "utf-8")


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.add_lexer("cron", BashLexer)
    app.connect("source-read", complete)
    app.connect("autodoc-process-docstring", mark_examples, priority=400)  # before napoleon
    app.connect("autodoc-process-signature", drop_refused_arguments)
    app.connect("autodoc-skip-member", is_internal)
    app.connect("build-finished", write_front_page)
