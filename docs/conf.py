"""
The documentation site. ``scripts/docs`` builds it into ``site/``, without a network.

The site mirrors the repository: a link between two files there works on the site as well. The menu comes from the
headings and tables of ``docs/README.md``.
"""

import re
from pathlib import Path
from posixpath import normpath

from pygments.lexers.shell import BashLexer
from sphinx.application import Sphinx

from zkcoord._version import VERSION

project = "zkcoord"
html_title = f"zkcoord {VERSION}"

extensions = ["myst_parser", "sphinx_copybutton"]
copybutton_exclude = ".linenos, .gp, .go"  # of a console block, copy only the commands
include_patterns = ["*.md", "docs/**.md", "recipes/README.md"]
exclude_patterns = [".*", "site", "stubs", "tests", "zkcoord"]  # not even looked through
root_doc = "README"
smartquotes = False  # readers copy values such as "curator" into code
myst_heading_anchors = 4
myst_enable_extensions = ["alert"]  # GitHub's `> [!WARNING]`

html_theme = "furo"
html_copy_source = False
html_show_copyright = False
html_use_index = False
html_domain_indices = False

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


def add_menu(_app: Sphinx, page: str, source: list[str]) -> None:
    """Give the first page the menu, which only the site has."""
    if page == root_doc:
        source[0] += menu()


def write_front_page(app: Sphinx, _error: Exception | None) -> None:
    """Lead from the site's address to its first page."""
    page = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'
    Path(app.outdir, "index.html").write_text(page, "utf-8")


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.add_lexer("cron", BashLexer)
    app.connect("source-read", add_menu)
    app.connect("build-finished", write_front_page)
