"""
Imports on first use, from any thread.

A fork waits until they are finished. Otherwise the child could inherit a half-imported module whose import lock is
never released.
"""

import os
import sys
import threading
from collections.abc import Callable, Mapping
from importlib import import_module
from types import ModuleType

from zkcoord import _platform

#: Hold it for an import inside a function.
importing = threading.RLock()

#: Run in every forked child, newest first. This module registers them, because it comes with ``import zkcoord``: a hook
#: that the user registers after that may use locks, and must not find the parent's session.
child_hooks: list[Callable[[], None]] = []


def after_fork() -> None:
    """Run all hooks. Python calls this in forked children."""
    for hook in reversed(child_hooks):
        hook()


if _platform.CAN_FORK:
    # Not among the hooks: if they run later than the fork, a thread of the child may hold this lock.
    os.register_at_fork(after_in_child=_platform.unlocker(importing))
    os.register_at_fork(
        before=importing.acquire, after_in_parent=importing.release, after_in_child=after_fork
    )


def load(module: str) -> ModuleType:
    """Import a module by its full name."""
    with importing:
        try:
            return import_module(module)
        except ImportError as error:
            if (error.name or "").startswith("kazoo."):
                raise unfit_kazoo(str(error)) from error
            raise


def unfit_kazoo(why: str) -> Exception:
    """Return the `ConfigError` for a release of kazoo with which locks cannot work."""
    with importing:
        from zkcoord.errors import ConfigError

    version = getattr(sys.modules.get("kazoo.version"), "__version__", "as installed")
    return ConfigError(
        f"zkcoord cannot use kazoo {version} ({why}): pip install kazoo==2.11.0, or upgrade zkcoord"
    )


def exports(
    package: str, homes: Mapping[str, str]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return ``__getattr__`` and ``__dir__`` for a package that imports the names in `homes` on first use."""

    def get(name: str) -> object:
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        found: object = getattr(load(homes[name]), name)
        setattr(sys.modules[package], name, found)
        return found

    return get, lambda: sorted({*vars(sys.modules[package]), *homes})
