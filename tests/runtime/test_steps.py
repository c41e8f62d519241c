"""
Marked lines are steps: no signal handler can run between them. Their bytecode is read.

Consecutive lines that end in ``# |`` are one step. Its first line may call something before it stores the result, and
its last line may end with one call; nothing else in it may be a place where CPython looks for signals.
"""

import ast
import dis
import re
from collections.abc import Iterator
from pathlib import Path
from types import CodeType

import pytest

import zkcoord

#: Where CPython looks for signals, in any of the versions that are supported.
LOOKS = re.compile("CALL(?!_INTRINSIC)|(POP_)?JUMP_BACKWARD|RESUME|SEND|IMPORT_NAME")
#: What comes after a call whose result is thrown away, or returned.
ENDS = re.compile(
    "POP_TOP|CACHE|JUMP_FORWARD|NOP|LOAD_(COMMON_)?CONST|RETURN|POP_EXCEPT|NOT_TAKEN|EXTENDED_ARG|JUMP_BACKWARD"
)

SOURCES = sorted(path for path in Path(zkcoord.__path__[0]).rglob("*.py") if b"# |" in path.read_bytes())


def steps(source: str) -> list[list[int]]:
    """Return the numbers of the lines of each step."""
    found: list[list[int]] = []
    for number, line in enumerate(source.splitlines(), 1):
        if re.search(r"# \|", line):
            if found and found[-1][-1] == number - 1:
                found[-1].append(number)
            else:
                found.append([number])
    return found


def codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes(constant)


def stores(instruction: dis.Instruction) -> bool:
    """Whether it changes something; ``+=`` does, but to read an item is a binary operation too."""
    name, what = instruction.opname, instruction.argrepr
    return name.startswith("STORE") or (name == "BINARY_OP" and what.endswith("="))


def gaps(source: str) -> list[int]:
    """Return the lines within a step at which a signal could strike."""
    found = set()
    for code in codes(compile(source, "source", "exec")):
        by_line: dict[int, list[dis.Instruction]] = {}
        for instruction in dis.get_instructions(code):
            if instruction.positions is not None and instruction.positions.lineno is not None:
                by_line.setdefault(instruction.positions.lineno, []).append(instruction)
        for lines in steps(source):
            for number in lines:
                for place, instruction in enumerate(by_line.get(number, [])):
                    if not LOOKS.match(instruction.opname):
                        continue
                    later = [one for one in by_line[number][place + 1 :] if not ENDS.match(one.opname)]
                    is_first = number == lines[0] and any(map(stores, later))
                    is_last = number == lines[-1] and not later
                    if not is_first and not is_last and not leaves(by_line[lines[0]], instruction):
                        found.add(number)
    return sorted(found)


def leaves(first_line: list[dis.Instruction], jump: dis.Instruction) -> bool:
    """Whether it jumps back to before the step, whose condition does not hold: nothing has changed."""
    if jump not in first_line or "JUMP_BACKWARD" not in jump.opname:
        return False
    before = first_line[: first_line.index(jump)]
    return jump.argval < first_line[0].offset and not any(map(stores, before))


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: path.stem)
def test_no_signal_can_strike_within_a_step(path: Path) -> None:
    assert [] == gaps(path.read_text())


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: path.stem)
def test_a_marked_statement_is_not_wrapped(path: Path) -> None:
    """The formatter leaves the mark on the last line only, so the step would be read as two, with a gap."""
    source = path.read_text()
    marked_lines = {number for lines in steps(source) for number in lines}

    wrapped_lines = [
        node.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.stmt | ast.expr)
        and not hasattr(node, "body")
        and node.end_lineno in marked_lines
        and node.lineno not in marked_lines
    ]

    assert [] == wrapped_lines


def test_there_are_steps() -> None:
    assert 10 < sum(len(steps(path.read_text())) for path in SOURCES)


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("a = 1  # |\nb = 2  # |", []),
        ("a += map(f, x)  # |\nb = a[0]  # |\ndel a[0]  # |\ng(b)  # |", []),
        ("a = 1  # |\nb = f()  # |\nc = 2  # |", [2]),
        ("f()  # |\nb = 2  # |", [1]),
        ("for b in c: pass  # |\na = 1  # |", [1]),
        ("for b in c:\n    if b in d:  # |\n        del d[b]  # |", []),
        ("if a:  # |\n    b = f(g())  # |\n    c = 1  # |", [2]),
    ],
)
def test_gap_is_found(source: str, lines: list[int]) -> None:
    assert lines == gaps(source)
