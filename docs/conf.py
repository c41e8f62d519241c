"""
The documentation site. ``scripts/docs`` builds it into ``site/``, without a network.

The site mirrors the repository: a link between two files there works on the site as well. The menu comes from the
headings and tables of ``docs/README.md``.
"""

import re
from pathlib import Path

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

INDEX = "docs/README"


def toctree(entries: list[str]) -> str:
    """Return entries of the menu, which the page itself does not show."""
    return "\n".join(["\n```{toctree}\n:hidden:\n", *entries, "```\n"])


def with_chapters(index: str) -> str:
    """Make each section of the index a title with its pages below it, which the theme folds."""
    text, *chapters = index.split("\n## ")
    for chapter in chapters:
        links = re.findall(r"^\| \[(.+?)\]\((.+?)\.md\)", chapter, re.MULTILINE)
        text += f"\n# {chapter}" + toctree([f"{title} <{name}>" for title, name in links])
    return text


def add_menu(app: Sphinx, page: str, source: list[str]) -> None:
    """Add the menu, which only the site has. Pages may be outside it; the tests check which."""
    app.env.metadata[page]["orphan"] = True
    if page == root_doc:
        source[0] += toctree([INDEX])
    elif page == INDEX:
        source[0] = with_chapters(source[0])


def write_front_page(app: Sphinx, _error: Exception | None) -> None:
    """Lead from the site's address to its first page."""
    page = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'
    Path(app.outdir, "index.html").write_text(page, "utf-8")


def setup(app: Sphinx) -> None:
    """Called by Sphinx."""
    app.add_lexer("cron", BashLexer)
    app.connect("source-read", add_menu)
    app.connect("build-finished", write_front_page)
