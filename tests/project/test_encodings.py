"""No text file is opened without an encoding: under ``-X warn_default_encoding``, that is a warning or an error."""

import ast
import re
from pathlib import Path

import zkcoord

#: The position of `encoding` among the arguments.
POSITIONS = {"open": 3, "os.fdopen": 3, ".open": 2, ".read_text": 0, ".write_text": 1}

CALL = re.compile(r"(?<!def )\b(fd)?open\(|\.(read|write)_text\(")


def without_encoding(text):
    for node in ast.walk(ast.parse(text)) if CALL.search(text) else ():
        if not isinstance(node, ast.Call):
            continue
        name = ast.unparse(node.func)
        name = name if name in (*POSITIONS, "os.open") else f".{getattr(node.func, 'attr', '')}"
        texts = [one.value for one in node.args if isinstance(getattr(one, "value", None), str)]
        modes = [one for one in texts if re.fullmatch(r"[rwax][bt+]*", one)]
        is_text = "b" not in "".join(modes) and (name != ".open" or modes)  # other things are opened, too
        is_given = any(one.arg == "encoding" for one in node.keywords)
        if name in POSITIONS and is_text and len(node.args) <= POSITIONS[name] and not is_given:
            yield ast.unparse(node)


def test_calls_without_an_encoding_are_noticed():
    bad = ["open(a)", "open(a, mode)", "a.open('w')", "a.read_text()", "a.write_text(b)"]
    good = ["open(a, 'rb')", "open(a, encoding=b)", "a.open()", "os.open(a, b)", "a.read_text('utf-8')"]
    assert bad == list(without_encoding("\n".join(bad + good)))


def test_each_text_file_has_an_encoding():
    files = Path(zkcoord.__file__).parent.rglob("*.py")
    assert [] == [(file.name, call) for file in files for call in without_encoding(file.read_text("utf-8"))]
