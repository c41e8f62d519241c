"""
The public names of a package, each imported on first use.

Everything else that is slow or optional has a plain ``import`` statement inside a function, without a lock. Such a
function runs on the caller's thread before a background thread needs the module: a fork in the middle of another
thread's import would leave the child a module that is half imported and locked forever.

A public module whose first import is this one needs ``import zkcoord`` above that. Otherwise its thread could hold
this module's lock and wait for `zkcoord`, while a thread that is importing `zkcoord` waits for this module.
"""

import os
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from types import ModuleType

from zkcoord import _platform

#: Run in every forked child, newest first. This module registers them, because it comes with ``import zkcoord``: a hook
#: that the user registers after that may use locks, and must not find the parent's session.
child_hooks: list[Callable[[], None]] = []


def after_fork() -> None:
    """Run all hooks. Python calls this in forked children."""
    for hook in reversed(child_hooks):
        hook()


if _platform.CAN_FORK:
    os.register_at_fork(after_in_child=after_fork)


def import_part(module: str) -> ModuleType:
    """
    Import a module of zkcoord that a table names.

    The table's file also needs an ``import`` statement for it under ``TYPE_CHECKING``, which PyInstaller follows.
    """
    try:
        return import_module(module)
    except ImportError as error:
        if (error.name or "").startswith("kazoo."):
            raise unfit_kazoo(str(error)) from error
        raise


def unfit_kazoo(why: str) -> Exception:
    """Return the `ConfigError` for a release of kazoo with which locks cannot work."""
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
        found: object = getattr(import_part(homes[name]), name)
        setattr(sys.modules[package], name, found)
        return found

    return get, lambda: sorted({*vars(sys.modules[package]), *homes})
