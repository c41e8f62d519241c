"""The pages of the manual, with their sections and anchors."""

import re
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
PAGES = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("*.md"))]
DOCS = REPOSITORY / "docs"
FENCED = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)


def prose(page: Path) -> str:
    """A page without its code blocks."""
    return FENCED.sub("", page.read_text("utf-8"))


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them."""
    kept = (re.sub(r"[^\w\- ]", "", heading.lower()) for heading in HEADING.findall(prose(page)))
    return {heading.strip().replace(" ", "-") for heading in kept}


def section(page: Path, heading: str) -> str:
    """The text between a heading of the second level and the next one."""
    parts = re.split(r"^## ", prose(page), flags=re.MULTILINE)
    found = [part for part in parts if part.partition("\n")[0] == heading]
    assert 1 == len(found), f"{page.name} needs one section {heading!r}"
    return found[0]
