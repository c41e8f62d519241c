"""The source has one assignment a line, and variables that say what they hold."""

import ast
from pathlib import Path

import pytest

import zkcoord

VAGUE_NAMES = {"one", "it"}


def is_vague(node):
    if isinstance(node, ast.Name):
        return node.id in VAGUE_NAMES
    return isinstance(node, ast.arg) and node.arg in VAGUE_NAMES


def is_packed(node):
    """Return whether a statement assigns several values, or one value several times, and is no swap."""
    if not isinstance(node, ast.Assign):
        return False
    if len(node.targets) > 1:
        return True
    if not isinstance(node.targets[0], ast.Tuple) or not isinstance(node.value, ast.Tuple):
        return False
    targets = set(map(ast.unparse, node.targets[0].elts))
    values = set(map(ast.unparse, node.value.elts))
    return targets.isdisjoint(values)


def rejected_lines(source):
    lines = source.splitlines()
    rejected = set()
    for node in ast.walk(ast.parse(source)):
        if is_vague(node) or (is_packed(node) and "# |" not in lines[node.end_lineno - 1]):
            rejected.add(node.lineno)
    return sorted(rejected)


@pytest.mark.slow
def test_source_has_no_vague_variable_and_no_packed_assignment():
    paths = Path(zkcoord.__file__).parent.rglob("*.py")
    assert [] == [f"{path}:{line}" for path in paths for line in rejected_lines(path.read_text("utf-8"))]


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("names = [one.name for one in members]", [1]),
        ("def wake(it): pass", [1]),
        ("path, name = member.path, member.name", [1]),
        ("began = ended = 0", [1]),
        ("due, self._due = self._due, []", []),
        ("self.id, self.is_up = session, True  # |", []),
        ("path, name = key", []),
    ],
)
def test_what_is_rejected(source, lines):
    assert lines == rejected_lines(source)
