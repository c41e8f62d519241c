"""Reads the dataclasses that the first release pickled."""

from dataclasses import fields
from typing import Any


class OnceSlotted:
    """A dataclass that had slots, so that its old pickles have the fields as a list. Add new fields at its end."""

    def __setstate__(self: Any, state: dict[str, object] | list[object]) -> None:
        names = (field.name for field in fields(self))
        vars(self).update(state if isinstance(state, dict) else zip(names, state, strict=False))
