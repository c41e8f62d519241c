"""`Finding`: one result of ``zkcoord doctor``. The package of each store has its checks."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Finding:
    level: str
    check: str
    text: str
    where: str = "-"
