"""`recipes` as a second name of `zkcoord.recipes`, of its modules and of their loggers."""

import logging
import sys
from importlib.util import find_spec

from zkcoord import recipes
from zkcoord._moved import Finder

_LOGGERS = "config_watch group leader_election partitioner service_registry work_queue".split()


class _Submodules(Finder):
    """The first of ``sys.meta_path``: Python's own finder would load each file a second time."""

    def homes(self, name: str) -> list[str] | None:
        is_ours = name.startswith("recipes.") and sys.modules.get("recipes") is recipes
        if is_ours and name != "recipes.__main__" and find_spec(f"zkcoord.{name}"):
            return [f"zkcoord.{name}"]
        return None


def install() -> None:
    """Take the name. Only for programs that have no `recipes` of their own."""
    if not any(isinstance(finder, _Submodules) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Submodules())
    # Each old logger stands between its successor and that one's parent, so levels and handlers of both apply.
    for name in ("recipes", *(f"recipes.{recipe}" for recipe in _LOGGERS)):
        old, new = logging.getLogger(name), logging.getLogger(f"zkcoord.{name}")
        old.parent = logging.getLogger(new.name.rpartition(".")[0])
        new.parent = old
        new.setLevel(new.level)  # clears the cache of effective levels
    sys.modules["recipes"] = recipes
