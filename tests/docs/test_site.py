"""The documentation site builds without a network, all its links lead somewhere, and its search knows the words."""

import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

pytest.importorskip("sphinx", reason="the extra `docs` is not installed")

REPOSITORY = Path(__file__).resolve().parents[2]
pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]  # to build it is much work for a busy machine


class Page(HTMLParser):
    """The anchors of a page, its links, and what a browser loads for it."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors, self.links, self.loaded = {""}, set(), set()
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        found = dict(attrs)
        self.anchors.add(found.get("id") or "")
        self.links |= {found["href"]} if found.get("href") else set()
        self.loaded |= {found["src"]} if found.get("src") else set()
        self.loaded |= {found["href"]} if tag == "link" and found.get("rel") == "stylesheet" else set()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("site")
    # Its trees live to the end: the garbage collector would go through them again and again.
    program = "import gc; gc.set_threshold(500_000); import sphinx.__main__"
    sphinx = [sys.executable, "-c", program, "--fail-on-warning", "--keep-going", "--quiet"]
    # Ours takes a third of the time for the menu, which it writes into each page.
    sphinx += ["-D", "html_theme=basic"]
    done = subprocess.run(
        [*sphinx, "--conf-dir", "docs", ".", str(out)], cwd=REPOSITORY, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return out


def test_all_links_lead_somewhere_and_nothing_is_loaded_from_elsewhere(site: Path) -> None:
    pages = {path: Page(path) for path in site.rglob("*.html")}
    broken = []
    for path, page in pages.items():
        for link in page.links | page.loaded:
            parts = urlsplit(link)
            if parts.scheme in {"http", "https"} and link not in page.loaded:
                continue
            target = (path.parent / unquote(parts.path)).resolve() if parts.path else path
            if not target.exists() or (
                target in pages and unquote(parts.fragment) not in pages[target].anchors
            ):
                broken.append(f"{path.relative_to(site)}: {link}")

    assert [] == broken


def test_search_knows_the_pages(site: Path) -> None:
    assert '"docs/howto/lock"' in (site / "searchindex.js").read_text("utf-8")


def test_pages_stand_below_their_chapter(site: Path) -> None:
    page = Page(site / "docs/howto/lock.html")

    assert {"../README.html", "connect.html", "kinds-of-locks.html"} <= page.links


def test_code_blocks_get_a_copy_button(site: Path) -> None:
    assert any("copybutton.js" in name for name in Page(site / "docs/howto/lock.html").loaded)


def test_warnings_are_rendered_as_boxes(site: Path) -> None:
    text = "".join(path.read_text("utf-8") for path in site.glob("docs/**/*.html"))

    assert 'class="admonition warning"' in text
    assert [] == [mark for mark in ("[!WARNING]", "[!NOTE]") if mark in text]


def test_no_link_downloads_source_or_a_page(site: Path) -> None:
    assert [] == [path.name for path in site.glob("_downloads/*/*") if path.suffix in {".py", ".md"}]
