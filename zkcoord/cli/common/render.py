"""Prints views as a table, tab-separated lines or JSON. Lines appear while others are still being read."""

import json
import math
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from rich.cells import cell_len, chop_cells, set_cell_size

from zkcoord._runtime import clock
from zkcoord.cli.common.columns import NEEDED, Column, Kind
from zkcoord.cli.common.masking import exact_stdout
from zkcoord.cli.common.views import PATH_LIMIT, Entry, View

#: Narrower terminals get fewer columns.
_WIDE = 120

#: Width of a table that is not printed to a terminal.
_FILE_WIDTH = 160

#: Rows are printed in chunks of this many, or after this time. A table's column widths come from its first chunk.
_CHUNK = 500
_CHUNK_S = 0.5

#: Cells are truncated to this width, and paths to the second, before any column is dropped. So one long label does
#: not cost a whole column.
_LONG, _LONG_PATH = 20, 48

#: When cells must be cut, other columns shrink to this width before any path is cut.
_SHORT = 10

#: Spaces between two columns of a table.
GAP = 2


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
                print(f"{',' if count else '['}\n{text}", end="", file=exact_stdout())
                count += 1
            sys.stdout.flush()
    finally:
        if count:
            print("\n]")  # even after an error, so that the output is valid JSON
    if not count:
        print("[]")
    return count


def _plain(view: View, chunks: Iterable[list[Entry]]) -> int:
    count, headings = 0, [column.heading for column in view.columns]
    for chunk in chunks:
        rows = [view.row(entry) for entry in chunk]
        exact_stdout().writelines("\t".join(row) + "\n" for row in (rows if count else [headings, *rows]))
        sys.stdout.flush()
        count += len(rows)
    return count


def _table(view: View, chunks: Iterable[list[Entry]]) -> int:
    from rich.console import Console  # slow to load, and only needed here
    from rich.text import Text

    console = Console(file=sys.stdout, width=None if sys.stdout.isatty() else _FILE_WIDTH)
    count, table = 0, _Table(view, console.width)
    try:
        for chunk in chunks:
            if not count:
                table.choose_columns(chunk)
            headings, *lines = table.lines(chunk)
            if not count:
                console.print(Text(cut(view.title, console.width), style="italic"), soft_wrap=True)
                console.print(Text(headings, style="bold"), soft_wrap=True)
            # Not with rich, which needs a millisecond for each row.
            sys.stdout.writelines(line + "\n" for line in lines)
            sys.stdout.flush()
            count += len(lines)
    finally:
        sys.stdout.writelines(line + "\n" for line in table.details)
        sys.stdout.flush()
        sys.stderr.writelines(f"in full: {path}\n" for path in table.cut_paths)
    return count


class _Table:
    """
    Lays out a view with one line for each entry. If that is too wide, it drops columns, and only then cuts cells.

    Attributes:
        details: the lines of `Entry.details` of the entries that were cut.
        cut_paths: the paths that were cut, as keys.
    """

    def __init__(self, view: View, width: int) -> None:
        self._view = view
        self._width = width
        self._is_short = False
        self._widest: list[str] = []  # the widest cell of each column so far
        self.details: list[str] = []
        self.cut_paths: dict[str, None] = {}

    def choose_columns(self, entries: list[Entry]) -> None:
        """Drop as many columns as these entries require."""
        view = self._view
        if self._width < _WIDE:
            self._drop(*(column for column in view.columns if column.is_wide_only))
        widest = dict(zip(self._view.columns, _widest(self._rows(entries)), strict=True))
        if len(entries) < _CHUNK:  # Otherwise, later rows may need the column.
            self._drop(*(column for column in widest if column.is_optional and widest[column] == "-"))
        self._is_short = self._is_too_wide(entries)
        if self._is_short and len(entries) < _CHUNK:
            self._drop(*empty_columns(view, entries))
        spare = [column for column in widest if column.priority < NEEDED]
        for column in sorted(spare, key=lambda one: (widest[one] != "-", one.priority)):  # empty ones first
            if self._is_too_wide(entries):
                self._drop(column)
        while len(self._view.columns) > 1 and self._least_width(entries) > self._width:
            self._drop(self._view.columns[-1])

    def lines(self, entries: list[Entry]) -> list[str]:
        """Return the headings, and a line for each entry. Columns never become narrower than in earlier calls."""
        rows = self._rows(entries)
        self._widest = _widest([*rows, self._widest] if self._widest else rows)
        headings, _, *lines = cut_rows(self._view.columns, [self._widest, *rows], self._width)
        for entry, row, line in zip(entries, rows, lines, strict=True):
            cells = zip(self._view.columns, row, strict=True)
            self._note(entry, {column: cell for column, cell in cells if cell not in line})
        return [line.rstrip() for line in (headings, *lines)]

    def _note(self, entry: Entry, cut_cells: dict[Column, str]) -> None:
        if cut_cells and entry.details:
            text, *places = entry.details.splitlines()
            self.details += ["", *wrap(text, self._width), *places]
        for column, cell in cut_cells.items():
            # A cell of `PATH_LIMIT` characters was already truncated, so it has no full path to repeat.
            if column.kind is Kind.PATH and len(cell) < PATH_LIMIT:
                self.cut_paths[cell.strip()] = None

    def _rows(self, entries: list[Entry]) -> list[list[str]]:
        if self._is_short:
            entries = [replace(entry, cells={**entry.cells, **entry.short}) for entry in entries]
        return [*map(self._view.row, entries)]

    def _drop(self, *columns: Column) -> None:
        self._view = replace(
            self._view, columns=tuple(one for one in self._view.columns if one not in columns)
        )

    def _is_too_wide(self, entries: list[Entry]) -> bool:
        return self._width_within(entries, _LONG, _LONG_PATH) > self._width

    def _least_width(self, entries: list[Entry]) -> int:
        return self._width_within(entries, 0, 0)

    def _width_within(self, entries: list[Entry], text_limit: int, path_limit: int) -> int:
        """Return the width of the table if cells are cut to these limits, but not below their headings."""
        widths = []
        limits = {Kind.WHOLE: math.inf, Kind.PATH: path_limit, Kind.TEXT: text_limit}
        for column, cell in zip(self._view.columns, _widest(self._rows(entries)), strict=True):
            widths.append(max(cell_len(column.heading), int(min(cell_len(cell), limits[column.kind]))))
        return _total(widths)


def empty_columns(view: View, entries: Iterable[Entry]) -> list[Column]:
    """Return the columns, except the first, that are empty in these entries; none without entries."""
    cells = _widest([*map(view.row, entries)])
    return [column for column, cell in zip(view.columns[1:], cells[1:], strict=False) if cell == "-"]


def _widest(rows: list[list[str]]) -> list[str]:
    """Return the widest cell of each column; "-" only if there is no other."""
    return [max(cells, key=lambda cell: (cell_len(cell), cell != "-")) for cells in zip(*rows, strict=True)]


def cut_rows(columns: Sequence[Column], rows: list[list[str]], width: int) -> list[str]:
    """Return one line for each row, headings first; cells that are too wide are cut."""
    rows = [[column.heading for column in columns], *rows]
    widths = fit(columns, rows, width)
    return [
        (" " * GAP).join(
            set_cell_size(cut(cell, size, keeps_end=column.kind is Kind.PATH), size)
            for cell, size, column in zip(row, widths, columns, strict=True)
        )
        for row in rows
    ]


def cut(text: str, width: int, *, keeps_end: bool = False) -> str:
    """Truncate a string that is too wide. `keeps_end` is for paths, whose end matters most."""
    if cell_len(text) <= width:
        return text
    if not keeps_end:
        return set_cell_size(text, max(0, width - 1)) + "…" * (width > 0)
    text = text[max(0, len(text) - max(0, width - 1)) :]  # most characters are at least one column wide
    while cell_len(text) > width - 1 > 0:
        text = text[1:]
    return "…" + text


def _total(widths: list[int]) -> int:
    return sum(widths) + GAP * (len(widths) - 1)


def wrap(text: str, width: int) -> list[str]:
    """Wrap a string between words; break only words that are wider than `width`."""
    if cell_len(text) <= width:
        return [text]
    found: list[str] = []
    for word in text.split(" "):
        if found and cell_len(found[-1]) + 1 + cell_len(word) <= width:
            found[-1] += f" {word}"
        else:
            found += chop_cells(word, width)
    return found


def fit(columns: Sequence[Column], rows: list[list[str]], width: int) -> list[int]:
    """
    Return the width of each column so that the table fits into `width`. The first row has the headings.

    Each column is as wide as its longest cell. If that is too much, the widest columns shrink: first text, then paths.
    They become narrower than their headings only as a last resort.
    """
    widths = [min(width, cell_len(cell)) for cell in _widest(rows)]
    for text_least, path_least in ((_LONG, _LONG_PATH), (_SHORT, _LONG_PATH), (_SHORT, _SHORT), (0, 0)):
        least = [
            max(cell_len(one.heading), path_least if one.kind is Kind.PATH else text_least) for one in columns
        ]
        _shrink(widths, least, columns, width)
    _shrink(widths, [1] * len(widths), columns, width)
    return widths


def _shrink(widths: list[int], least: list[int], columns: Sequence[Column], width: int) -> None:
    """Narrow the widest columns until the table fits into `width`, or each has its `least` width."""
    while _total(widths) > width:
        wide = [
            index
            for index, column in enumerate(columns)
            if column.kind is not Kind.WHOLE and widths[index] > least[index]
        ]
        if not wide:
            return
        widths[max(wide, key=widths.__getitem__)] -= 1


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
