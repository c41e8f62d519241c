"""Prints views as a table, tab-separated lines or JSON. Lines appear while others are still being read."""

import json
import math
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from rich.cells import cell_len, chop_cells, set_cell_size

from zkcoord._runtime import clock
from zkcoord.cli.common.columns import Column, ColumnKind, ColumnPriority, ProcessCell
from zkcoord.cli.common.masking import unmasked_stdout
from zkcoord.cli.common.process_names import ProcessNames
from zkcoord.cli.common.views import MAX_PATH_LENGTH, Summary, View, ViewRow

#: Width of a table that is not printed to a terminal.
_FILE_WIDTH = 160

#: Rows are printed in chunks of this many, or after this time. A table's column widths come from its first chunk.
_CHUNK = 500
_CHUNK_S = 0.5

#: Spaces between two columns of a table.
_GAP = 2


class _WidthLimits(NamedTuple):
    """To which widths cells may be cut."""

    text: int
    path: int
    keeps_processes: bool = False  # otherwise, they are shortened as far as they can be told apart


#: One long label or path does not cost a column: those of `ColumnPriority.DETAIL` must fit with the first limits, the
#: more important ones with the second, and those of `ColumnPriority.NEEDED` with the last.
_ROOMY = _WidthLimits(30, 48, keeps_processes=True)
_TIGHT = _WidthLimits(14, 48)
_LEAST = _WidthLimits(0, 10)

#: The steps in which a table that is too wide shrinks.
_STEPS = (_ROOMY, _TIGHT, _WidthLimits(10, 48), _WidthLimits(10, 10), _LEAST)


class _ColumnWidths(NamedTuple):
    """The widths that a column's cells need. They differ only for processes."""

    whole: int
    without_domains: int
    least: int


class _Chunk(NamedTuple):
    entries: list[ViewRow]
    is_last: bool = False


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
        output: "table", "wide" (a table with all columns, of any width), "plain" (a line for each row, with tabs
            between the fields; headings first) or "json" (a list of objects, in ASCII); None = a table on a
            terminal, else plain.
        is_missing: called for an empty view: does its path not exist? That is no error, since the directory of a free
            lock may be deleted.
        begin: called before anything is printed, perhaps more than once.
    """

    def chunks() -> Iterator[_Chunk]:
        for chunk in _chunks(view.rows, is_quick=not is_table(output)):
            begin()
            yield chunk
        begin()

    if output == "json":
        return _json(chunks())
    count = _table(view, chunks(), is_wide=output == "wide") if is_table(output) else _plain(view, chunks())
    if not count:
        missing = ": there is no such path now" if is_missing() else ""
        print(f"{view.empty_text}{missing}", file=sys.stderr)
    return count


def is_table(output: str | None) -> bool:
    """Return whether `show` prints a table."""
    return output in ("table", "wide") or (output is None and sys.stdout.isatty())


def _json(chunks: Iterable[_Chunk]) -> int:
    count = 0
    try:
        for chunk in chunks:
            for entry in chunk.entries:
                # `default=dict` is for mappings of other types.
                text = textwrap.indent(json.dumps(entry.data, indent=2, default=dict), "  ")
                print(f"{',' if count else '['}\n{text}", end="", file=unmasked_stdout())
                count += 1
            sys.stdout.flush()
    finally:
        if count:
            print("\n]")  # even after an error, so that the output is valid JSON
    if not count:
        print("[]")
    return count


def _plain(view: View, chunks: Iterable[_Chunk]) -> int:
    count = 0
    for chunk in chunks:
        rows = [view.plain_fields(entry) for entry in chunk.entries]
        unmasked_stdout().writelines(
            "\t".join(row) + "\n" for row in (rows if count else [view.plain_headings, *rows])
        )
        sys.stdout.flush()
        count += len(rows)
    return count


def _table(view: View, chunks: Iterable[_Chunk], *, is_wide: bool) -> int:
    from rich.console import Console  # slow to load, and only needed here
    from rich.text import Text

    console = Console(file=sys.stdout, width=None if sys.stdout.isatty() else _FILE_WIDTH)
    width = sys.maxsize if is_wide else console.width
    count = 0
    table = TableLayout(view.columns, width)
    try:
        for entries, is_last in chunks:
            if not (count or is_wide):
                table.choose_columns(entries, are_all=is_last)
            headings, *lines = (line.rstrip() for line in table.lines(entries))
            if not count:
                console.print(Text(truncate(view.title, width), style="italic"), soft_wrap=True)
                console.print(Text(headings, style="bold"), soft_wrap=True)
            # Not with rich, which needs a millisecond for each row.
            sys.stdout.writelines(line + "\n" for line in lines)
            sys.stdout.flush()
            count += len(lines)
    finally:
        sys.stdout.writelines(line + "\n" for line in table.details)
        sys.stdout.flush()
        sys.stderr.writelines(f"in full: {path}\n" for path in table.cut_paths)
    if view.summary:
        sys.stdout.writelines(line + "\n" for line in _answer_lines(view.summary, console.width))
        sys.stdout.flush()
    return count


def _answer_lines(answer: Summary, width: int) -> Iterator[str]:
    """Hosts, paths and the command stay on one line, for users to copy."""
    yield ""
    for sentence in answer.sentences:
        yield from wrap(sentence, width, breaks_words=False)
    hint = f"hint: {answer.hint}{':' if answer.command else ''}"
    if cell_len(f"{hint} {answer.command}") <= width:
        yield f"{hint} {answer.command}".rstrip()
    else:
        yield from wrap(hint, width, breaks_words=False)
        if answer.command:
            yield f"  {answer.command}"


class TableLayout:
    """
    Lays out entries with one line for each. If that is too wide, it drops columns, and cuts cells.

    Attributes:
        details: the lines of `ViewRow.details` of the entries that were cut.
        cut_paths: the paths that were cut, as keys.
    """

    def __init__(self, columns: Sequence[Column], width: int) -> None:
        self._columns = columns
        self._width = width
        self._is_short = False
        self._names = ProcessNames()
        self._sizes: dict[Column, _ColumnWidths] = {}  # of all lines so far
        self.details: list[str] = []
        self.cut_paths: dict[str, None] = {}

    def choose_columns(self, entries: list[ViewRow], *, are_all: bool) -> None:
        """Keep the columns for which these entries leave room. If they `are_all`, drop the empty ones."""
        offered = [column for column in self._columns if column.priority > ColumnPriority.WIDE]
        cells = self._cells(offered, entries)
        empty = {column for column in offered[1:] if set(cells[column]) == {"-"}}
        if are_all:
            offered = [column for column in offered if column not in empty]
        sizes = {with_state: self._measure(cells, with_state) for with_state in (False, True)}

        def fits(columns: list[Column], limits: _WidthLimits) -> bool:
            known = sizes[_lacks_liveness(columns)]
            return _total([_within(column, known[column], limits) for column in columns]) <= self._width

        main = [column for column in offered if column.priority > ColumnPriority.DETAIL]
        if any(entry.short_cells for entry in entries) and not fits(main, _ROOMY):
            self._is_short = True
            cells = self._cells(offered, entries)
            sizes = {with_state: self._measure(cells, with_state) for with_state in (False, True)}
        chosen = [column for column in offered if column.priority is ColumnPriority.NEEDED]
        while len(chosen) > 1 and not fits(chosen, _LEAST):
            chosen.remove(min(reversed(chosen), key=lambda column: column.kind is ColumnKind.PROCESS))
        others = (column for column in offered if column.priority < ColumnPriority.NEEDED)
        for column in sorted(others, key=lambda column: (column in empty, -column.priority)):
            is_detail = column.priority is ColumnPriority.DETAIL or column in empty
            if fits([*chosen, column], _ROOMY if is_detail else _TIGHT):
                chosen.append(column)
        self._columns = [column for column in offered if column in chosen]

    def lines(self, entries: list[ViewRow]) -> list[str]:
        """Return the headings, and a line for each entry. Columns keep room for the cells of earlier calls."""
        cells = self._cells(self._columns, entries)
        with_state = _lacks_liveness(self._columns)
        for column, size in self._measure(cells, with_state).items():
            self._sizes[column] = _ColumnWidths(*map(max, size, self._sizes.get(column, size)))
        laid_out = []
        cut_cells = dict[int, dict[Column, str]]()
        for column, width in _fit(self._sizes, self._width).items():
            if column.kind is ColumnKind.PROCESS:
                texts = self._names.fitted_cells(_processes(cells[column]), width, with_state=with_state)
            else:
                texts = [*map(str, cells[column])]
            keeps_end = column.kind in (ColumnKind.PATH, ColumnKind.PROCESS)
            for at, text in enumerate(texts):
                if cell_len(text) > width:
                    cut_cells.setdefault(at, {})[column] = text
                    texts[at] = truncate(text, width, keeps_end=keeps_end)
            laid_out.append(
                [set_cell_size(text, width) for text in (truncate(column.heading, width), *texts)]
            )
        for at in sorted(cut_cells):
            self._note(entries[at], cut_cells[at])
        return [(" " * _GAP).join(row) for row in zip(*laid_out, strict=True)]

    def _note(self, entry: ViewRow, cut_cells: dict[Column, str]) -> None:
        if entry.details:
            text, *places = entry.details.splitlines()
            self.details += ["", *wrap(text, self._width), *places]
        for column, cell in cut_cells.items():
            # A cell of `MAX_PATH_LENGTH` characters was already truncated, so it has no full path to repeat.
            if column.kind is ColumnKind.PATH and len(cell) < MAX_PATH_LENGTH:
                self.cut_paths[cell.strip()] = None

    def _cells(self, columns: Sequence[Column], entries: list[ViewRow]) -> dict[Column, list[object]]:
        rows = [
            {**entry.cells, **entry.table_cells, **(entry.short_cells if self._is_short else {})}
            for entry in entries
        ]
        cells: dict[Column, list[object]] = {}
        for column in columns:
            found = (row.get(column.heading) for row in rows)
            cells[column] = ["-" if cell in (None, "") else cell for cell in found]
            if column.kind is ColumnKind.PROCESS:
                self._names.add_processes(_processes(cells[column]))
        return cells

    def _measure(self, cells: dict[Column, list[object]], with_state: bool) -> dict[Column, _ColumnWidths]:
        sizes = {}
        for column, own in cells.items():
            if column.kind is ColumnKind.PROCESS:
                sizes[column] = _ColumnWidths(*self._names.widths(_processes(own), with_state=with_state))
            else:
                widest = max((cell_len(str(cell)) for cell in set(own)), default=0)
                sizes[column] = _ColumnWidths(widest, widest, widest)
        return sizes


def _processes(cells: list[object]) -> list[ProcessCell]:
    return [
        cell if isinstance(cell, ProcessCell) else ProcessCell(str(cell), is_host=False) for cell in cells
    ]


def _lacks_liveness(columns: Iterable[Column]) -> bool:
    return all(column.kind is not ColumnKind.LIVENESS for column in columns)


def _within(column: Column, size: _ColumnWidths, limits: _WidthLimits) -> int:
    """Return the width of a column whose cells are cut to these limits, but not below its heading."""
    process = size.whole if limits.keeps_processes else size.least
    limit = {ColumnKind.TEXT: limits.text, ColumnKind.PATH: limits.path, ColumnKind.PROCESS: process}.get(
        column.kind, size.whole
    )
    return max(len(column.heading), min(size.whole, limit))


def _fit(sizes: dict[Column, _ColumnWidths], width: int) -> dict[Column, int]:
    """Return the width of each column: that of its longest cell, or less, so that the table fits into `width`."""
    keeps_domains = _total([_within(column, size, _ROOMY) for column, size in sizes.items()]) <= width
    widths = {
        column: min(width, max(len(column.heading), size.whole if keeps_domains else size.without_domains))
        for column, size in sizes.items()
    }
    for limits in _STEPS:
        _shrink(widths, {column: _within(column, size, limits) for column, size in sizes.items()}, width)
    # Rows that come after the first chunk can need even that.
    for kinds in ((ColumnKind.TEXT, ColumnKind.PATH), (ColumnKind.PROCESS,)):
        _shrink(widths, {column: 1 for column in sizes if column.kind in kinds}, width)
    return widths


def _shrink(widths: dict[Column, int], least: dict[Column, int], width: int) -> None:
    """Narrow the widest of some columns until the table fits into `width`, or each has its `least` width."""
    for _ in range(_total([*widths.values()]) - width):
        if not (wide := [column for column in least if widths[column] > least[column]]):
            return
        widths[max(wide, key=widths.__getitem__)] -= 1


def truncate(text: str, width: int, *, keeps_end: bool = False) -> str:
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
    return sum(widths) + _GAP * (len(widths) - 1)


def wrap(text: str, width: int, *, breaks_words: bool = True) -> list[str]:
    """Wrap a string between words; break only words that are wider than `width`, and only with `breaks_words`."""
    if cell_len(text) <= width:
        return [text]
    found: list[str] = []
    for word in re.split("(?<! pid) ", text):  # a pid stays with its word
        if found and cell_len(found[-1]) + 1 + cell_len(word) <= width:
            found[-1] += f" {word}"
        else:
            found += chop_cells(word, width) if breaks_words else [word]
    return found


def _chunks(entries: Iterable[ViewRow], *, is_quick: bool = False) -> Iterator[_Chunk]:
    """Group entries that are printed together; with `is_quick`, the first one is not delayed."""
    chunk: list[ViewRow] = []
    # A table's time runs from its first entry. Otherwise, that alone would choose the columns on a slow link.
    began = -math.inf if is_quick else None
    try:
        for entry in entries:
            chunk.append(entry)
            began = clock.now() if began is None else began
            if len(chunk) >= _CHUNK or clock.now() - began > _CHUNK_S:
                yield _Chunk(chunk)
                chunk = []
                began = clock.now()
    except Exception:
        if chunk:
            yield _Chunk(chunk, is_last=True)  # show what was found before the error
        raise
    if chunk:
        yield _Chunk(chunk, is_last=True)
