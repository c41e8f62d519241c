"""The pages as Markdown. Links are relative and use GitHub's anchors, which the site understands too."""

import re
from collections.abc import Iterator

from api_reference import contents
from api_reference.sections import Page, Section, anchor

#: Its group is inline code. It skips examples, existing links, and the arguments that begin an entry.
CODE = re.compile(r"(?ms)^```.*?^```|\[`\w+`\]|^- `[a-z*][\w*`, ]*`:|`([^`]+)`")


def python_pages() -> dict[str, str]:
    """Return the text of each page, by the name of its file."""
    pages = {module: Page(module) for module in contents.HEADS}
    return {page.file: "\n".join(_parts(page, pages["zkcoord"])) for page in pages.values()}


def _parts(page: Page, main: Page) -> Iterator[str]:
    links = {name: f"#{anchor(title)}" for name, title in page.titles.items()}
    for name, title in main.titles.items():
        links[f"zkcoord.{name}"] = f"{'' if page is main else main.file}#{anchor(title)}"
        if name[0].isupper():
            links.setdefault(name, links[f"zkcoord.{name}"])

    yield contents.HEADS[page.module]
    yield _index(page, links)
    for section in page.sections:
        yield f"{'#' * section.level} {section.title}\n"
        if section.signature:
            yield f"```\n{section.signature}\n```\n"
        if section.text:
            yield _linked(section, links)


def _index(page: Page, links: dict[str, str]) -> str:
    lines = [
        f"- [{heading}](#{anchor(heading)}): {', '.join(f'[`{name}`]({links[name]})' for name in names)}\n"
        for heading, names in page.groups.items()
    ]
    return "".join(lines) + ("- [Errors](#errors)\n" if page.errors else "")


def _linked(section: Section, links: dict[str, str]) -> str:
    """Return the text of a section, with a link for each name that another section describes."""
    owner = section.title.partition(".")[0]
    plain = {owner, *section.arguments, *contents.NO_LINKS.get(section.title, ())}

    def link(code: re.Match[str]) -> str:
        name = (code[1] or "").removesuffix("()")
        if re.fullmatch(r"docs/\S+\.md(#\S+)?", name):
            return f"[{code[0]}](../../{name.removeprefix('docs/')})"
        target = links.get(f"{owner}.{name}") or links.get(name)
        if not target and re.fullmatch(r"[A-Z]\w+\.\w+", name):  # an attribute, which its class describes
            target = links.get(name.partition(".")[0])
        if name in plain or target in (None, f"#{anchor(section.title)}"):
            return code[0]
        return f"[{code[0]}]({target})"

    text = CODE.sub(link, section.text.rstrip()) + "\n"
    # A block of code cannot hold links, so the type of the result gets one here.
    result = section.signature.partition(" -> " if "(" in section.signature else ": ")[2]
    for name in re.findall(r"\b[A-Z]\w+", result):
        if name in links and name != owner and f"({links[name]})" not in text:
            summary, gap, rest = text.rstrip().partition("\n\n")
            text = f"{summary} See [`{name}`]({links[name]}).{gap}{rest}\n"
    return text
