"""
``import recipes`` gives `zkcoord.recipes`, unless the application has a `recipes` of its own.

``zkcoord.pth`` puts this folder late on ``sys.path``. Namespace packages and editable installs come later still, so
this module looks for them.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder


def _choose() -> None:
    here = os.path.dirname(os.path.realpath(__file__))
    others = [entry for entry in sys.path if os.path.realpath(entry) != here]
    finders: list[object] = [*sys.meta_path]
    if any(
        finder.find_spec("recipes", others if finder is PathFinder else None)
        for finder in finders
        if hasattr(finder, "find_spec")
    ):
        sys.path[:] = others
        sys.modules.pop("recipes", None)
        if __name__ != "__main__":
            import_module("recipes")
    else:  # `sys.path` stays as it is: the children of `multiprocessing` get a copy
        import_module("zkcoord._aliases.short_name").install()


_choose()


def __getattr__(name: str) -> object:
    """A thread that has waited for another one's import gets this module instead of the chosen one."""
    return getattr(sys.modules["recipes"], name)


if __name__ == "__main__":
    import_module("runpy").run_module("recipes", run_name="__main__", alter_sys=True)
