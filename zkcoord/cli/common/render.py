"""Prints views as a table, tab-separated lines or JSON. Lines appear while others are still being read."""

import json
import math
import sys
import textwrap
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import replace
from itertools import zip_longest
from typing import TYPE_CHECKING

from rich.cells import cell_len, chop_cells, set_cell_size

from zkcoord._runtime import clock
from zkcoord.cli.common.views import Entry, View

if TYPE_CHECKING:
    from rich.console import Console

#: Narrower terminals get fewer columns.
_WIDE = 120

#: Width of a table that is not printed to a terminal.
_FILE_WIDTH = 160

#: Rows are printed in chunks of this many, or after this time. A table's column widths come from its first chunk.
_CHUNK = 500
_CHUNK_S = 0.5

#: A cell of more characters is rather cut than made room for.
_LONG = 32

#: Spaces between two columns of a table.
GAP = 2

#: Columns with paths. They are never wrapped, so that users can copy them.
_UNBROKEN = frozenset(
    ("LOCK", "HOLDS", "WAITS FOR", "AND THAT", "ELECTION", "JOB", "NODE", "PARENT", "WHERE")
)

#: Columns with numbers and times, which are never wrapped either.
_WHOLE = frozenset(("PID", "TOKEN", "SESSION", "WHEN"))


def show(
    view: View,
    output: str | None,
    is_missing: Callable[[], bool] = bool,
    begin: Callable[[], object] = bool,
) -> int:
    """
    Print a view to stdout, row by row; return the number of rows.

    Args:
        view: what to print.
        output: "table", "plain" (a line for each row, with tabs between the fields; headings first) or "json" (a list
            of objects, in ASCII); None = a table on a terminal, else plain.
        is_missing: called for an empty view: does its path not exist? That is no error, since the directory of a free
            lock may be deleted.
        begin: called before anything is printed, perhaps more than once.
    """

    def chunks() -> Iterator[list[Entry]]:
        for chunk in _chunks(view.entries, is_quick=not is_table(output)):
            begin()
            yield chunk
        begin()

    if output == "json":
        return _json(chunks())
    count = _table(view, chunks()) if is_table(output) else _plain(view, chunks())
    if not count:
        missing = ": there is no such path now" if is_missing() else ""
        print(f"{view.empty}{missing}", file=sys.stderr)
    return count


def is_table(output: str | None) -> bool:
    """Return whether `show` prints a table."""
    return output == "table" or (output is None and sys.stdout.isatty())


def _json(chunks: Iterable[list[Entry]]) -> int:
    count = 0
    try:
        for chunk in chunks:
            for entry in chunk:
                # `default=dict` is for mappings of other types.
                text = textwrap.indent(json.dumps(entry.data, indent=2, default=dict), "  ")
                print(f"{',' if count else '['}\n{text}", end="")
                count += 1
            sys.stdout.flush()
    finally:
        if count:
            print("\n]")  # even after an error, so that the output is valid JSON
    if not count:
        print("[]")
    return count


def _plain(view: View, chunks: Iterable[list[Entry]]) -> int:
    count = 0
    for chunk in chunks:
        rows = [view.row(entry) for entry in chunk]
        sys.stdout.writelines("\t".join(row) + "\n" for row in (rows if count else [view.columns, *rows]))
        sys.stdout.flush()
        count += len(rows)
    return count


def _table(view: View, chunks: Iterable[list[Entry]]) -> int:
    from rich.console import Console  # slow to load, and only needed here
    from rich.text import Text

    console = Console(file=sys.stdout, width=None if sys.stdout.isatty() else _FILE_WIDTH)
    if view.spare:
        return _one_line_each(view, [entry for chunk in chunks for entry in chunk], console)
    left_out = view.wide_only if console.width < _WIDE else ()
    headings = [heading for heading in view.columns if heading not in left_out]
    view = replace(view, columns=tuple(headings))
    paths = [index for index, heading in enumerate(headings) if heading in _UNBROKEN]
    count, layout = 0, _Layout([headings], console.width, paths)
    for chunk in chunks:
        rows = [view.row(entry) for entry in chunk]
        if not count:
            layout = _Layout([headings, *rows], console.width, paths)
            console.print(Text(view.title, style="italic"), soft_wrap=True)
            for line in layout.headings():
                console.print(Text(line, style="bold"), soft_wrap=True)
        # Not with rich, which needs a millisecond for each row.
        sys.stdout.writelines(line + "\n" for row in rows for line in layout.lines(row))
        sys.stdout.flush()
        count += len(rows)
    return count


def _one_line_each(view: View, entries: list[Entry], console: "Console") -> int:
    """Print a table whose rows are never wrapped; see `View.spare`."""

    def rows() -> list[list[str]]:
        return [[*view.columns], *map(view.row, entries)]

    def is_too_wide() -> bool:
        # One long label is no reason to leave out whole columns.
        return _total([min(width, _LONG) for width in fit(rows(), 2**31)]) > console.width

    if not entries:
        return 0
    if console.width < _WIDE and is_too_wide():
        entries = [replace(entry, cells={**entry.cells, **entry.short}) for entry in entries]
    for heading in view.spare:
        if is_too_wide():
            view = replace(view, columns=tuple(name for name in view.columns if name != heading))
    headings, *texts = (text.rstrip() for text in cut_rows(rows(), console.width))
    console.print(view.title, style="italic", soft_wrap=True, markup=False, highlight=False, emoji=False)
    console.print(headings, style="bold", soft_wrap=True, highlight=False)
    sys.stdout.writelines(text + "\n" for text in texts)
    sys.stdout.flush()
    paths = (str(entry.cells["LOCK"]) for entry in entries)
    for path in dict.fromkeys(path for path, text in zip(paths, texts, strict=True) if path not in text):
        print(f"in full: {path}", file=sys.stderr)  # for the user to copy
    return len(texts)


def cut_rows(rows: list[list[str]], width: int) -> list[str]:
    """Return one line for each row, headings first; cells that are too wide are cut."""
    widths = fit(rows, width)
    return [
        (" " * GAP).join(
            set_cell_size(cut(cell, size, keeps_end=heading == "LOCK"), size)
            for cell, size, heading in zip(row, widths, rows[0], strict=True)
        )
        for row in rows
    ]


def cut(text: str, width: int, *, keeps_end: bool = False) -> str:
    """Cut a text that is too wide. `keeps_end` is for paths, whose end matters most."""
    if cell_len(text) <= width:
        return text
    if not keeps_end:
        return set_cell_size(text, max(0, width - 1)) + "…" * (width > 0)
    text = text[max(0, len(text) - max(0, width - 1)) :]  # most characters are at least one column wide
    while cell_len(text) > width - 1 > 0:
        text = text[1:]
    return "…" + text


class _Layout:
    """
    The layout of a table.

    A row is one line if it fits. Otherwise its paths come on a line of their own above the other cells. If not even the
    headings fit, each row is printed as a list of "HEADING: cell".

    The widths are computed from the first `rows`, headings first. `paths` are the indexes of the columns with paths.
    """

    def __init__(self, rows: list[list[str]], width: int, paths: list[int]) -> None:
        columns = range(len(rows[0]))
        is_wide = _total(fit(rows, 2**31)) > width
        has_paths = any(row[index] != "-" for row in rows[1:] for index in paths)
        self._above = paths if is_wide and has_paths else []
        self._rest = [index for index in columns if index not in self._above]
        self._indent = " " * GAP if self._above else ""
        self._widths = fit([[row[index] for index in self._rest] for row in rows], width - len(self._indent))
        self._free = [place for place, index in enumerate(self._rest) if index in paths]
        self._paths = fit([[row[index] for index in self._above] for row in rows], 2**31)
        self._is_stacked = _total(self._paths) > width
        self._headings = rows[0]
        least = _total([cell_len(rows[0][index]) for index in self._rest]) + len(self._indent)
        self._is_list = is_wide and least > width

    def headings(self) -> Iterator[str]:
        if self._is_list:
            return
        if self._above and self._is_stacked:
            yield (" " * GAP).join(self._headings[index] for index in self._above)
        elif self._above:
            yield from self._beside(self._headings)
        yield from self._below(self._headings)

    def lines(self, row: list[str]) -> Iterator[str]:
        if self._is_list:
            yield from (
                f"{name}: {cell}" for name, cell in zip(self._headings, row, strict=True) if cell != "-"
            )
            yield ""
            return
        if self._is_stacked:
            yield from (row[index] for index in self._above if row[index] != "-")
        elif any(row[index] != "-" for index in self._above):
            yield from self._beside(row)
        yield from self._below(row)

    def _beside(self, row: list[str]) -> Iterator[str]:
        cells = [row[index] for index in self._above]
        return lines(cells, _widened(cells, self._paths, range(len(cells))))

    def _below(self, row: list[str]) -> Iterator[str]:
        cells = [row[index] for index in self._rest]
        return (self._indent + line for line in lines(cells, _widened(cells, self._widths, self._free)))


def _total(widths: list[int]) -> int:
    return sum(widths) + GAP * (len(widths) - 1)


def _widened(cells: list[str], widths: list[int], paths: Container[int]) -> list[int]:
    """Widen the columns with paths if a path is longer than those in the first rows."""
    return [
        max(width, cell_len(cells[place])) if place in paths else width for place, width in enumerate(widths)
    ]


def lines(row: list[str], widths: list[int]) -> Iterator[str]:
    """Yield the lines of a row; cells that are too wide are wrapped."""
    cells = [wrap(cell, width) for cell, width in zip(row, widths, strict=True)]
    for parts in zip_longest(*cells, fillvalue=""):
        yield (
            (" " * GAP)
            .join(part + " " * (width - cell_len(part)) for part, width in zip(parts, widths, strict=True))
            .rstrip()
        )


def wrap(text: str, width: int) -> list[str]:
    """Wrap a text between words; break only words that are wider than `width`."""
    if cell_len(text) <= width:
        return [text]
    found: list[str] = []
    for word in text.split(" "):
        if found and cell_len(found[-1]) + 1 + cell_len(word) <= width:
            found[-1] += f" {word}"
        else:
            found += chop_cells(word, width)
    return found


def fit(rows: list[list[str]], width: int) -> list[int]:
    """
    Return the width of each column so that the table fits into `width`. The first row has the headings.

    Each column is as wide as its longest cell; if that is too much, the widest columns shrink. They become narrower
    than their headings only as a last resort.
    """
    widths = [min(width, max(cell_len(row[index]) for row in rows)) for index in range(len(rows[0]))]
    for least in ([cell_len(heading) for heading in rows[0]], [1] * len(widths)):
        while _total(widths) > width:
            wide = [
                index
                for index, heading in enumerate(rows[0])
                if heading not in _WHOLE and widths[index] > least[index]
            ]
            if not wide:
                break
            widths[max(wide, key=widths.__getitem__)] -= 1
    return widths


def _chunks(entries: Iterable[Entry], *, is_quick: bool = False) -> Iterator[list[Entry]]:
    """Group entries that are printed together; with `is_quick`, the first one is not delayed."""
    chunk: list[Entry] = []
    began = -math.inf if is_quick else clock.now()
    try:
        for entry in entries:
            chunk.append(entry)
            if len(chunk) >= _CHUNK or clock.now() - began > _CHUNK_S:
                yield chunk
                chunk, began = [], clock.now()
    except Exception:
        if chunk:
            yield chunk  # show what was found before the error
        raise
    if chunk:
        yield chunk
