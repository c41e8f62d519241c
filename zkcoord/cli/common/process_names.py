"""
Shortens the ``host:pid`` cells of a table that is too wide, so that the processes can still be distinguished.

A host first loses as much of its domain as is not needed to distinguish it, and then the middle of its name. The end of
the name is kept, since the pods of a Kubernetes Deployment and the machines of a group differ only there.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import accumulate, count

from rich.cells import cell_len, set_cell_size

from zkcoord.cli.common.columns import ProcessCell

#: The minimum number of characters to keep at a name's end: the length of the random suffix of a pod's name.
_MIN_END_WIDTH = 5

#: A name that is cut to fewer columns than this is hard to recognize.
_MIN_NAME_WIDTH = 15

#: Matches an IP address, which may have dots but has no domain.
_ADDRESS = re.compile(r"[\d.]+|.*:.*")


class ProcessNames:
    """Shortens the names in one table. Pass all of its processes to `add_processes` before the other methods."""

    def __init__(self) -> None:
        self._hosts: set[str] = set()
        self._hosts_by_prefix: Counter[str] = Counter()  # by prefix, such as "db.eu": how many hosts have it

    def add_processes(self, processes: Iterable[ProcessCell]) -> None:
        """Register hosts, so that no other host is shortened to a prefix that they share."""
        for host in {process.name for process in processes if process.is_host} - self._hosts:
            self._hosts.add(host)
            self._hosts_by_prefix.update(_prefixes(host))

    def widths(self, processes: Iterable[ProcessCell], *, with_state: bool) -> tuple[int, int, int]:
        """
        Return three widths for a column with these processes.

        They are the width with whole names, the width without domains, and the smallest width at which the names are
        still recognizable and distinct. `with_state` says whether the cells include a state such as "(frozen)".
        """
        whole_width = 0
        short_width = 0
        min_width = 0
        names = {process: self._without_domain(process) for process in processes}
        distinct_names = set(names.values())
        # Find the smallest width, from `_MIN_NAME_WIDTH` on, at which no two names are cut to the same text.
        name_width = next(
            name_width
            for name_width in count(_MIN_NAME_WIDTH)
            if len({_cut_middle(name, name_width) for name in distinct_names}) == len(distinct_names)
        )
        for process, name in names.items():
            # The suffix is the rest of the cell, such as ":1234". It is never cut.
            suffix_width = len(process.suffix(with_state=with_state))
            whole_width = max(whole_width, cell_len(process.name) + suffix_width)
            short_width = max(short_width, cell_len(name) + suffix_width)
            min_width = max(min_width, min(cell_len(name), name_width) + suffix_width)
        return whole_width, short_width, min_width

    def fitted_cells(self, processes: Sequence[ProcessCell], width: int, *, with_state: bool) -> list[str]:
        """Return the cells of a column, shortened to `width`. All names that lose their middle get the same length."""
        parts = []
        name_width = width
        for process in processes:
            name = process.name
            suffix = process.suffix(with_state=with_state)
            if cell_len(name) + len(suffix) > width:
                name = self._without_domain(process)
            if is_cut := cell_len(name) + len(suffix) > width:
                name_width = min(name_width, width - len(suffix))
            parts.append((name, suffix, is_cut))
        return [
            (_cut_middle(name, name_width) if is_cut else name) + suffix for name, suffix, is_cut in parts
        ]

    def _without_domain(self, process: ProcessCell) -> str:
        """
        Return the shortest prefix of the host that no other host has; the whole name if there is none, or no domain.
        """
        host = process.name
        if not process.is_host or "." not in host or _ADDRESS.fullmatch(host):
            return host
        return next(
            (prefix for prefix in _prefixes(host) if prefix and self._hosts_by_prefix[prefix] == 1), host
        )


def _prefixes(host: str) -> Iterable[str]:
    """Return the prefixes of a host: "db", "db.eu" and "db.eu.example" for "db.eu.example"."""
    return accumulate(host.split("."), "{}.{}".format)


def _cut_middle(name: str, width: int) -> str:
    """
    Fit a name into `width` columns by replacing its middle with "…". Its end gets a third, or at least
    `_MIN_END_WIDTH`.
    """
    if cell_len(name) <= width:
        return name
    available = max(0, width - 1)
    end_width = min(available, max(_MIN_END_WIDTH, available // 3))
    end = name[len(name) - end_width :]
    while cell_len(end) > end_width:  # some characters are two columns wide
        end = end[1:]
    return f"{set_cell_size(name, available - end_width)}…{end}"
