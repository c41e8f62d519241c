"""The messages that the troubleshooting page quotes are those of today's code."""

import ast
import functools
import re
from pathlib import Path

import pytest

import zkcoord
from tests.support.checks.manual import DOCS

#: zkcoord passes these words of PostgreSQL and Redis on.
OF_OTHERS = {"permission denied", "NOPERM"}


def quoted_messages():
    """Return the code spans in the headings under "Error messages", and in the first column of its table."""
    section = (DOCS / "howto/troubleshooting.md").read_text("utf-8").split("\n## Error messages")[1]
    section = section.partition("\n## ")[0]
    cells = re.findall(r"^(?:### |\| )([^|\n]*)", section, re.MULTILINE)
    return [message for cell in cells for message in re.findall(r"`([^`]+)`", cell)]


def template(node):
    """Return the string of a literal or an f-string, with "…" for each field."""
    if isinstance(node, ast.JoinedStr):
        return "".join(part.value if isinstance(part, ast.Constant) else "…" for part in node.values)
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


@functools.cache
def sources():
    return [path.read_text("utf-8") for path in Path(zkcoord.__file__).parent.rglob("*.py")]


def is_in_the_code(message):
    """Return whether a string in the package contains the message. Docstrings and comments do not count."""
    wanted = re.sub(r"\d+", "…", message.removesuffix(" …"))
    words = re.findall(r"\w+", wanted)
    for source in sources():
        if all(word in source for word in words):
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            if any(wanted in template(node) for node in nodes if node not in docstrings):
                return True
    return False


@pytest.mark.parametrize("message", [message for message in quoted_messages() if message not in OF_OTHERS])
def test_quoted_message_is_in_the_code(message):
    assert is_in_the_code(message)


def test_each_reason_of_a_loss_is_explained():
    assert set() == set(zkcoord.errors._LOSS_TEXTS.values()) - set(quoted_messages())


def test_the_check_reads_headings_and_tables_and_can_fail():
    assert {"grant.dropped", "its max_hold has expired", *OF_OTHERS} <= set(quoted_messages())
    assert not is_in_the_code("the semaphore has 4 permits, never 5")
