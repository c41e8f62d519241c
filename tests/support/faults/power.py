"""
A disk whose power can be cut: each file keeps what was synced, and any part of what was written since.

It stands in for the module ``os`` where the journal writes. Parts are sectors of 512 bytes, kept or lost by chance.
"""

import os
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

SECTOR_BYTES = 512


class PowerCutError(Exception):
    """The power is gone; nothing more is written."""


@dataclass
class _File:
    disk: bytearray = field(default_factory=bytearray)
    unsynced: list[tuple[int, bytes]] = field(default_factory=list)


class Disk:
    """
    Args:
        random: decides when the power is cut and what is kept.
        syncs: at the latest with this sync the power is gone.
    """

    def __init__(self, random: Random, syncs: int) -> None:
        self._random = random
        self._left = random.randint(1, syncs)
        self._files: dict[str, _File] = {}
        self._paths: dict[int, str] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def open(self, path: str | Path, flags: int, mode: int = 0o777) -> int:
        fd = os.open(path, flags, mode)
        if flags & os.O_RDWR:
            content = Path(path).read_bytes()
            self._files[str(path)] = _File(bytearray(content))
            self._paths[fd] = str(path)
        return fd

    def pwrite(self, fd: int, data: Any, at: int) -> int:
        self._files[self._paths[fd]].unsynced.append((at, bytes(data)))
        return os.pwrite(fd, data, at)

    def fsync(self, fd: int) -> None:
        file = self._files.get(self._paths.get(fd, ""))
        if file is None:
            return  # a folder: new names survive, which the journal makes sure of before it uses them
        self._left -= 1
        if self._left == 0:
            raise PowerCutError
        for at, data in file.unsynced:
            _put(file.disk, at, data)
        file.unsynced.clear()

    fdatasync = fsync

    def restore(self) -> None:
        """Leave in each file what a power cut may leave."""
        for name, file in self._files.items():
            if not Path(name).exists():
                continue
            for at, data in file.unsynced:
                start = 0
                while start < len(data):
                    end = min(start + SECTOR_BYTES - (at + start) % SECTOR_BYTES, len(data))
                    if self._random.random() < 0.5:
                        _put(file.disk, at + start, data[start:end])
                    start = end
            Path(name).write_bytes(file.disk)


def _put(disk: bytearray, at: int, data: bytes) -> None:
    disk.extend(bytes(max(0, at + len(data) - len(disk))))
    disk[at : at + len(data)] = data
