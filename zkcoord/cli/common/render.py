"""
Prints a `View`, which is a command's list of rows, as a table, as tab-separated lines or as JSON.

Rows are printed in *chunks*, so that the first appear while others are still being read. A table is fitted to the
terminal: it drops columns by their `ColumnPriority`, and cuts cells by their `ColumnKind`. The priorities are, from the
lowest: WIDE (only for the output "wide"), DETAIL, USEFUL, IMPORTANT and NEEDED.

A *process* is a cell of the form ``host:pid``, which `process_names` shortens. Its *state*, such as "frozen", says that
something is wrong with it. A column for *liveness* shows whether a row's process is alive.
"""

import json
import math
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from rich.cells import cell_len, chop_cells, set_cell_size

from zkcoord._runtime import clock
from zkcoord.cli.common.columns import Column, ColumnKind, ColumnPriority, ProcessCell
from zkcoord.cli.common.masking import unmasked_stdout
from zkcoord.cli.common.process_names import ProcessNames
from zkcoord.cli.common.views import MAX_PATH_LENGTH, Summary, View, ViewRow

#: Width of a table that is not printed to a terminal.
_FILE_WIDTH = 160

#: The maximum number of rows in a chunk. A table's columns are chosen by its first chunk.
_CHUNK_ROWS = 500
#: Seconds after which the next row ends a chunk, even if the chunk is not full.
_CHUNK_S = 0.5

#: Spaces between two columns of a table.
_GAP = 2


class _WidthLimits(NamedTuple):
    """The widths to which the cells of text columns and of path columns may be cut."""

    text: int
    path: int
    keeps_processes: bool = False  # if False, processes may be shortened as long as they stay distinct


#: A column is kept if the table fits once its cells are cut, so that one long label or path does not cost a column.
#: These limits apply to a column of `ColumnPriority.DETAIL`.
_ROOMY = _WidthLimits(30, 48, keeps_processes=True)
#: The limits for a column of `ColumnPriority.USEFUL` or `ColumnPriority.IMPORTANT`.
_TIGHT = _WidthLimits(14, 48)
#: The limits for a column of `ColumnPriority.NEEDED`.
_NARROWEST = _WidthLimits(0, 10)

#: The limits that are applied, one after another, to a table that is too wide.
_SHRINK_LIMITS = (_ROOMY, _TIGHT, _WidthLimits(10, 48), _WidthLimits(10, 10), _NARROWEST)


class _ColumnWidths(NamedTuple):
    """
    The widths that a column's cells need: uncut, without the hosts' domains, and at their shortest.

    The three differ only in a column of processes.
    """

    whole: int
    without_domains: int
    least: int


class _Chunk(NamedTuple):
    """Rows that are printed together. `is_last` is set only if it is known that no more rows follow."""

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
        begin: called before anything is printed, perhaps more than once. It lets a command cancel its message that
            it is still waiting for the store.

    The default of the last two, `bool`, serves as a function that only returns False.
    """

    def chunks() -> Iterator[_Chunk]:
        for chunk in _chunks(view.rows, is_quick=not is_table(output)):
            begin()
            yield chunk
        begin()

    if output == "json":
        return _print_json(chunks())
    count = (
        _print_table(view, chunks(), is_wide=output == "wide")
        if is_table(output)
        else _print_plain(view, chunks())
    )
    if not count:
        missing = ": there is no such path now" if is_missing() else ""
        print(f"{view.empty_text}{missing}", file=sys.stderr)
    return count


def is_table(output: str | None) -> bool:
    """Return whether `show` prints a table."""
    return output in ("table", "wide") or (output is None and sys.stdout.isatty())


def _print_json(chunks: Iterable[_Chunk]) -> int:
    """Print the rows as a JSON list, and return their number."""
    count = 0
    try:
        for chunk in chunks:
            for row in chunk.entries:
                # `default=dict` is for mappings of other types.
                text = textwrap.indent(json.dumps(row.data, indent=2, default=dict), "  ")
                print(f"{',' if count else '['}\n{text}", end="", file=unmasked_stdout())
                count += 1
            sys.stdout.flush()
    finally:
        if count:
            print("\n]")  # even after an error, so that the output is valid JSON
    if not count:
        print("[]")
    return count


def _print_plain(view: View, chunks: Iterable[_Chunk]) -> int:
    """Print the headings and the rows as tab-separated lines, and return the number of rows. No rows, no headings."""
    count = 0
    for chunk in chunks:
        rows = [view.plain_fields(row) for row in chunk.entries]
        # `sys.stdout` may hide the password of a URL. Output for programs must keep stored names as they are.
        unmasked_stdout().writelines(
            "\t".join(row) + "\n" for row in (rows if count else [view.plain_headings, *rows])
        )
        sys.stdout.flush()
        count += len(rows)
    return count


def _print_table(view: View, chunks: Iterable[_Chunk], *, is_wide: bool) -> int:
    """
    Print the rows as a table, and return their number.

    Below it come the details of rows that were cut, the cut paths in full (on stderr), and the view's summary.
    """
    from rich.text import Text  # slow to load

    console = _stdout_console()
    width = sys.maxsize if is_wide else console.width
    count = 0
    table = TableLayout(view.columns, width)
    try:
        for rows, is_last in chunks:
            if not (count or is_wide):
                table.choose_columns(rows, are_all=is_last)
            headings, *lines = (line.rstrip() for line in table.lines(rows))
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
        sys.stdout.write("\n")
        print_summary(view.summary)
    return count


def print_summary(summary: Summary) -> None:
    """Print a summary to stdout, as wide as a table."""
    sys.stdout.writelines(line + "\n" for line in _summary_lines(summary, _stdout_console().width))
    sys.stdout.flush()


def _stdout_console() -> Any:
    """Return a console for stdout, with the width of the terminal, or else that for a file."""
    from rich.console import Console  # slow to load

    return Console(file=sys.stdout, width=None if sys.stdout.isatty() else _FILE_WIDTH)


def _summary_lines(summary: Summary, width: int) -> Iterator[str]:
    """Yield the lines of a summary, wrapped to `width`. Hosts, paths and the command are not broken, for copying."""
    for sentence in summary.sentences:
        yield from wrap(sentence, width, breaks_words=False)
    hint = f"hint: {summary.hint}{':' if summary.command else ''}"
    if cell_len(f"{hint} {summary.command}") <= width:
        yield f"{hint} {summary.command}".rstrip()
    else:
        yield from wrap(hint, width, breaks_words=False)
        if summary.command:
            yield f"  {summary.command}"


class TableLayout:
    """
    Lays out rows with one line for each. If the table is too wide, it drops columns and cuts cells.

    Call `choose_columns` once, unless all columns are wanted, and then `lines` for each chunk.

    Attributes:
        details: the lines to print below the table: the `ViewRow.details` of each row that was cut.
        cut_paths: the full text of the paths that were cut. The dict serves as an ordered set.
    """

    def __init__(self, columns: Sequence[Column], width: int) -> None:
        self._columns = columns
        self._width = width
        self._uses_short_cells = False  # whether the rows' `short_cells` are used
        self._names = ProcessNames()
        self._sizes: dict[Column, _ColumnWidths] = {}  # the greatest widths of all rows so far
        self.details: list[str] = []
        self.cut_paths: dict[str, None] = {}

    def choose_columns(self, rows: list[ViewRow], *, are_all: bool) -> None:
        """
        Choose the columns that fit with these rows. If the rows `are_all` of the table, drop the empty columns.

        1. If the columns above DETAIL do not fit within `_ROOMY`, use the rows' `short_cells` from now on.
        2. Take the NEEDED columns. If not even these fit, drop them from the right, and processes last.
        3. Add each other column, by priority, if the table still fits. A DETAIL column must fit within `_ROOMY`, so
           that it causes no deep cuts; a higher one within `_TIGHT`. A column that is empty so far may be filled by
           later rows. It comes last, on the terms of a DETAIL column.
        """
        offered = [column for column in self._columns if column.priority > ColumnPriority.WIDE]
        cells = self._cells(offered, rows)
        # The first column never counts as empty.
        empty = {column for column in offered[1:] if set(cells[column]) == {"-"}}
        if are_all:
            offered = [column for column in offered if column not in empty]
        # A table without a column for liveness shows the states in the cells of its processes, so measure both cases.
        sizes = {with_state: self._measure(cells, with_state) for with_state in (False, True)}

        def fits(columns: list[Column], limits: _WidthLimits) -> bool:
            column_sizes = sizes[_lacks_liveness(columns)]
            return (
                _table_width([_width_within(column, column_sizes[column], limits) for column in columns])
                <= self._width
            )

        main_columns = [column for column in offered if column.priority > ColumnPriority.DETAIL]
        if any(row.short_cells for row in rows) and not fits(main_columns, _ROOMY):
            self._uses_short_cells = True
            cells = self._cells(offered, rows)
            sizes = {with_state: self._measure(cells, with_state) for with_state in (False, True)}
        chosen = [column for column in offered if column.priority is ColumnPriority.NEEDED]
        while len(chosen) > 1 and not fits(chosen, _NARROWEST):
            # `min` returns the first column from the right that is no process; else the rightmost one.
            chosen.remove(min(reversed(chosen), key=lambda column: column.kind is ColumnKind.PROCESS))
        others = (column for column in offered if column.priority < ColumnPriority.NEEDED)
        for column in sorted(others, key=lambda column: (column in empty, -column.priority)):
            is_detail = column.priority is ColumnPriority.DETAIL or column in empty
            if fits([*chosen, column], _ROOMY if is_detail else _TIGHT):
                chosen.append(column)
        self._columns = [column for column in offered if column in chosen]

    def lines(self, rows: list[ViewRow]) -> list[str]:
        """Return the line of headings, and a line for each row. Columns also fit the cells of earlier calls."""
        cells = self._cells(self._columns, rows)
        with_state = _lacks_liveness(self._columns)
        for column, size in self._measure(cells, with_state).items():
            self._sizes[column] = _ColumnWidths(*map(max, size, self._sizes.get(column, size)))
        padded_columns = []
        cut_cells = dict[int, dict[Column, str]]()
        for column, width in _fit(self._sizes, self._width).items():
            if column.kind is ColumnKind.PROCESS:
                # This drops a host's domain if necessary, and then cuts the middle of its name.
                texts = self._names.fitted_cells(_processes(cells[column]), width, with_state=with_state)
            else:
                texts = [*map(str, cells[column])]
            keeps_end = column.kind in (ColumnKind.PATH, ColumnKind.PROCESS)
            for index, text in enumerate(texts):
                if cell_len(text) > width:
                    cut_cells.setdefault(index, {})[column] = text
                    texts[index] = truncate(text, width, keeps_end=keeps_end)
            padded_columns.append(
                [set_cell_size(text, width) for text in (truncate(column.heading, width), *texts)]
            )
        for index in sorted(cut_cells):
            self._record_cut_row(rows[index], cut_cells[index])
        return [(" " * _GAP).join(row) for row in zip(*padded_columns, strict=True)]

    def _record_cut_row(self, row: ViewRow, cut_cells: dict[Column, str]) -> None:
        """Add the details and the full paths of a row that was cut to `details` and `cut_paths`."""
        if row.details:
            first_line, *other_lines = row.details.splitlines()
            self.details += ["", *wrap(first_line, self._width), *other_lines]
        for column, cell in cut_cells.items():
            # A cell of `MAX_PATH_LENGTH` characters was already truncated, so it has no full path to repeat.
            if column.kind is ColumnKind.PATH and len(cell) < MAX_PATH_LENGTH:
                self.cut_paths[cell.strip()] = None

    def _cells(self, columns: Sequence[Column], entries: list[ViewRow]) -> dict[Column, list[object]]:
        """Return the cells of each column, with "-" for an empty one. Also register the hosts among them."""
        # A table prefers a row's `table_cells` to its `cells`, which the plain output uses. `short_cells` are shorter
        # forms for a table that is too wide.
        cells_by_row = [
            {**entry.cells, **entry.table_cells, **(entry.short_cells if self._uses_short_cells else {})}
            for entry in entries
        ]
        cells: dict[Column, list[object]] = {}
        for column in columns:
            values = (row.get(column.heading) for row in cells_by_row)
            cells[column] = ["-" if cell in (None, "") else cell for cell in values]
            if column.kind is ColumnKind.PROCESS:
                # `ProcessNames` must know all hosts, so that it shortens none to a prefix that another one shares.
                self._names.add_processes(_processes(cells[column]))
        return cells

    def _measure(self, cells: dict[Column, list[object]], with_state: bool) -> dict[Column, _ColumnWidths]:
        """Return the widths that each column needs. `with_state` says whether the processes show their states."""
        sizes = {}
        for column, column_cells in cells.items():
            if column.kind is ColumnKind.PROCESS:
                sizes[column] = _ColumnWidths(
                    *self._names.widths(_processes(column_cells), with_state=with_state)
                )
            else:
                widest = max((cell_len(str(cell)) for cell in set(column_cells)), default=0)
                sizes[column] = _ColumnWidths(widest, widest, widest)
        return sizes


def _processes(cells: list[object]) -> list[ProcessCell]:
    """Return the cells of a column of processes, with any plain text wrapped in a `ProcessCell`."""
    return [
        cell if isinstance(cell, ProcessCell) else ProcessCell(str(cell), is_host=False) for cell in cells
    ]


def _lacks_liveness(columns: Iterable[Column]) -> bool:
    return all(column.kind is not ColumnKind.LIVENESS for column in columns)


def _width_within(column: Column, size: _ColumnWidths, limits: _WidthLimits) -> int:
    """Return the width of a column whose cells are cut to these limits, but not below its heading."""
    process_width = size.whole if limits.keeps_processes else size.least
    # Other kinds of column, such as numbers and times, are never cut.
    limit = {
        ColumnKind.TEXT: limits.text,
        ColumnKind.PATH: limits.path,
        ColumnKind.PROCESS: process_width,
    }.get(column.kind, size.whole)
    return max(len(column.heading), min(size.whole, limit))


def _fit(sizes: dict[Column, _ColumnWidths], width: int) -> dict[Column, int]:
    """
    Return the width of each column: that of its longest cell, or less, so that the table fits into `width`.

    What is least missed goes first. The hosts lose their domains, unless cutting texts and paths to `_ROOMY` is enough.
    Then each of `_SHRINK_LIMITS` is applied, only as far as necessary. The columns were chosen for the first chunk, so
    later rows can still be too wide. Then cells are cut down to one character, and processes last.
    """
    keeps_domains = (
        _table_width([_width_within(column, size, _ROOMY) for column, size in sizes.items()]) <= width
    )
    widths = {
        column: min(width, max(len(column.heading), size.whole if keeps_domains else size.without_domains))
        for column, size in sizes.items()
    }
    for limits in _SHRINK_LIMITS:
        _shrink(
            widths, {column: _width_within(column, size, limits) for column, size in sizes.items()}, width
        )
    for kinds in ((ColumnKind.TEXT, ColumnKind.PATH), (ColumnKind.PROCESS,)):
        _shrink(widths, {column: 1 for column in sizes if column.kind in kinds}, width)
    return widths


def _shrink(widths: dict[Column, int], min_widths: dict[Column, int], width: int) -> None:
    """
    Change `widths`: narrow the widest column of `min_widths`, again and again, until the table fits into `width`.

    No column becomes narrower than its minimum.
    """
    for _ in range(_table_width([*widths.values()]) - width):
        if not (shrinkable := [column for column in min_widths if widths[column] > min_widths[column]]):
            return
        widths[max(shrinkable, key=widths.__getitem__)] -= 1


def truncate(text: str, width: int, *, keeps_end: bool = False) -> str:
    """Truncate a string that is too wide. `keeps_end` is for paths, whose end matters most."""
    if cell_len(text) <= width:
        return text
    if not keeps_end:
        return set_cell_size(text, max(0, width - 1)) + ("…" if width > 0 else "")
    text = text[max(0, len(text) - max(0, width - 1)) :]  # most characters are at least one column wide
    while cell_len(text) > width - 1 > 0:
        text = text[1:]
    return "…" + text


def _table_width(widths: list[int]) -> int:
    """Return the width of a table with columns of these widths, including the gaps."""
    return sum(widths) + _GAP * (len(widths) - 1)


def wrap(text: str, width: int, *, breaks_words: bool = True) -> list[str]:
    """Wrap a string between words; break only words that are wider than `width`, and only with `breaks_words`."""
    if cell_len(text) <= width:
        return [text]
    lines: list[str] = []
    for word in re.split("(?<! pid) ", text):  # a pid stays with its word
        if lines and cell_len(lines[-1]) + 1 + cell_len(word) <= width:
            lines[-1] += f" {word}"
        else:
            lines += chop_cells(word, width) if breaks_words else [word]
    return lines


def _chunks(rows: Iterable[ViewRow], *, is_quick: bool = False) -> Iterator[_Chunk]:
    """Group rows into chunks. With `is_quick`, the first row is a chunk of its own, so that it is not delayed."""
    chunk: list[ViewRow] = []
    # For a table, the first chunk's time runs from its first row. Otherwise, on a slow connection, that row alone would
    # decide the columns.
    began = -math.inf if is_quick else None
    try:
        for row in rows:
            chunk.append(row)
            began = clock.now() if began is None else began
            if len(chunk) >= _CHUNK_ROWS or clock.now() - began > _CHUNK_S:
                yield _Chunk(chunk)
                chunk = []
                began = clock.now()
    except Exception:
        if chunk:
            yield _Chunk(chunk, is_last=True)  # show what was found before the error
        raise
    if chunk:
        yield _Chunk(chunk, is_last=True)
