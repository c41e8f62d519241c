"""
Shortens the processes in a table, so that they can still be told apart.

The domain goes first, as far as hosts do not differ in it, and then the middle of the name. Its end stays, since the
pods of a Deployment and the machines of a group differ only there.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import accumulate, count

from rich.cells import cell_len, set_cell_size

from zkcoord.cli.common.columns import ProcessCell

#: The random end of a pod's name has so many characters.
_END = 5

#: A name that is cut to less is hard to recognize.
_RECOGNIZABLE = 15

#: An IP address has dots, but no domain.
_ADDRESS = re.compile(r"[\d.]+|.*:.*")


class ProcessNames:
    """The names in one table. Call `add_processes` with each row's processes before the other methods."""

    def __init__(self) -> None:
        self._hosts: set[str] = set()
        self._sharing: Counter[str] = Counter()  # how many hosts begin with these labels

    def add_processes(self, processes: Iterable[ProcessCell]) -> None:
        for host in {one.name for one in processes if one.is_host} - self._hosts:
            self._hosts.add(host)
            self._sharing.update(_beginnings(host))

    def widths(self, processes: Iterable[ProcessCell], *, with_state: bool) -> tuple[int, int, int]:
        """Return the width of a column: with whole names, without domains, and the least that tells them apart."""
        whole = 0
        short = 0
        least = 0
        names = {one: self._without_domain(one) for one in processes}
        different = set(names.values())
        room = next(
            room
            for room in count(_RECOGNIZABLE)
            if len({_cut_middle(name, room) for name in different}) == len(different)
        )
        for one, name in names.items():
            tail = len(one.suffix(with_state=with_state))
            whole = max(whole, cell_len(one.name) + tail)
            short = max(short, cell_len(name) + tail)
            least = max(least, min(cell_len(name), room) + tail)
        return whole, short, least

    def fitted_cells(self, processes: Sequence[ProcessCell], width: int, *, with_state: bool) -> list[str]:
        """Return the cells of a column. All names that lose their middle lose it at the same place."""
        parts = []
        room = width
        for one in processes:
            name = one.name
            tail = one.suffix(with_state=with_state)
            if cell_len(name) + len(tail) > width:
                name = self._without_domain(one)
            if is_cut := cell_len(name) + len(tail) > width:
                room = min(room, width - len(tail))
            parts.append((name, tail, is_cut))
        return [(_cut_middle(name, room) if is_cut else name) + tail for name, tail, is_cut in parts]

    def _without_domain(self, process: ProcessCell) -> str:
        host = process.name
        if not process.is_host or "." not in host or _ADDRESS.fullmatch(host):
            return host
        return next((start for start in _beginnings(host) if start and self._sharing[start] == 1), host)


def _beginnings(host: str) -> Iterable[str]:
    """Return "db", "db.eu" and "db.eu.example" for the last of them."""
    return accumulate(host.split("."), "{}.{}".format)


def _cut_middle(name: str, width: int) -> str:
    if cell_len(name) <= width:
        return name
    left = max(0, width - 1)
    size = min(left, max(_END, left // 3))
    end = name[len(name) - size :]
    while cell_len(end) > size:  # some characters are two columns wide
        end = end[1:]
    return f"{set_cell_size(name, left - size)}…{end}"
