"""Docstrings as Markdown, and what one says that another does not."""

import ast
import re
import textwrap

#: The line that begins a section of a docstring.
SECTION = re.compile(r"(Args|Attributes|Raises|Returns|Yields)\b.*:\n")

#: An indented block, or a paragraph. The line above an indented block is the last of its paragraph.
PARAGRAPH = re.compile(r"(?m)((?:^    .*\n(?:\n(?=    ))?)+)|((?:^.+\n(?!    ))*^.+\n)")

#: Words for asyncio, and those that say the same for threads.
SYNONYMS = {
    r"\b(async|await) |\bAsync(?=[A-Z])|_async\b": "",
    r"\b([Aa])n\b": r"\1",
    r"\brunning task": "calling thread",
    r"\btask": "thread",
    r"\bTask": "Thread",
    r"`cancel`, or ": "",  # the twin says that it has no `cancel`
}


def markdown(docstring: str | None) -> str:
    """Return a docstring as Markdown: its sections become lists, and its indented examples blocks of code."""
    parts: list[str] = []
    for indented, prose in PARAGRAPH.findall(f"{docstring or ''}\n"):
        text = textwrap.dedent(indented)
        if prose:
            parts.append(_escaped(prose))
        elif parts and SECTION.fullmatch(parts[-1]):
            parts[-1] = _section(parts[-1].rstrip(":\n").replace("Args", "Arguments"), text)
        else:
            parts.append(f"<!-- not run: a fragment from a docstring -->\n```{_language(text)}\n{text}```\n")
    return "\n".join(parts)


def _language(example: str) -> str:
    try:
        ast.parse(example)
    except SyntaxError:  # a table, or a command
        return ""
    return "python"


def _section(title: str, text: str) -> str:
    if title in ("Returns", "Yields"):
        return f"**{title}:** {_escaped(text)}"
    entries = [_entry(one) for one in re.split(r"\n(?=\S)", text.strip())]
    return f"**{title}:**\n\n" + "".join(f"- {one}\n" for one in entries)


def _entry(text: str) -> str:
    """Return an entry of a section on one line, with its names as code. A list within it stays a list."""
    lines = "\n  - ".join(" ".join(one.split()) for one in re.split(r'\n +(?:- |(?="\w+": ))', text))
    names = r"^[\w*.]+(, [\w*.]+)*(?=( and others)?: )"
    return _escaped(re.sub(names, lambda found: f"`{found[0].replace(', ', '`, `')}`", lines))


def _escaped(text: str) -> str:
    """Write code in single quotes, and keep ``<name>`` outside of them from being taken for HTML."""
    parts = text.replace(":func:", "").replace("``", "`").split("`")
    parts[::2] = [part.replace("<", r"\<") for part in parts[::2]]
    return "`".join(parts)


def differences(text: str, original: str) -> list[str]:
    """Return the statements of an asyncio twin's Markdown that the `original` for threads does not make."""
    known = {for_threads(one) for one in _statements(original)}
    return [one for one in _statements(text) if for_threads(one) not in known]


def for_threads(text: str) -> str:
    """Return a text without the words that merely say that it is for asyncio."""
    for pattern, replacement in SYNONYMS.items():
        text = re.sub(pattern, replacement, text)
    return text


def _statements(text: str) -> list[str]:
    """Return the entries of lists, and the sentences of the prose."""
    found = []
    for block in re.split(r"\n\n|\n(?=- )", re.sub(r"(?ms)^<!--.*?^```$", "", text)):
        line = " ".join(block.split())
        if line.startswith("- "):
            found += _one_for_each_name(line.removeprefix("- "))
        elif line and not line.endswith(":**"):
            found += re.split(r"(?<=\.) (?=[A-Z`])", line)
    return found


def _one_for_each_name(entry: str) -> list[str]:
    names, colon, text = entry.partition(": ")
    verb = "Raises " if names.endswith("Error`") else ""
    return [f"{verb}{name}: {text}" for name in names.split(", ")] if colon else [entry]
