"""
Adapts zkcoord to gevent, which may patch the standard library after zkcoord was imported.

That happens under ``gunicorn -k gevent --preload``. zkcoord's modules then still have the names that they imported
before: a wait for such a queue would stop all greenlets, and all greenlets would count as one thread, and so could
all re-enter a lock that one of them holds. `adopt_patches` updates these names. It changes no module but zkcoord's own.
"""

import sys
from collections.abc import Callable

from zkcoord.errors import ConfigError

#: The patched names that zkcoord's modules may import with ``from``.
PATCHED_NAMES = (("queue", "SimpleQueue"), ("threading", "get_ident"))

#: Functions that `adopt_patches` calls. Each updates other things that a module has derived from the standard library.
hooks: list[Callable[[], None]] = []

# Whether `adopt_patches` has succeeded. Other modules read this to call it only once, and to wait in gevent's way.
has_adopted_patches = False


def threads_are_greenlets() -> bool:
    """Return whether gevent has patched `threading`, so that each new thread is a greenlet."""
    if "gevent.monkey" not in sys.modules:
        return False
    is_patched = getattr(sys.modules["gevent.monkey"], "is_module_patched", None)  # None during its import
    return is_patched is not None and bool(is_patched("threading"))


def adopt_patches() -> None:
    """Make zkcoord's modules use gevent's queues and threads. Raise `ConfigError` if a needed patch is missing."""
    global has_adopted_patches
    monkey = sys.modules["gevent.monkey"]
    # Without these patches, a wait in one greenlet would block all others.
    if missing := [name for name in ("queue", "select") if not monkey.is_module_patched(name)]:
        raise ConfigError(
            f"gevent has patched threads, but not {' and '.join(missing)}: call monkey.patch_all() without exceptions"
        )
    for module, name in PATCHED_NAMES:
        rebind(monkey.get_original(module, name), getattr(sys.modules[module], name))
    for hook in hooks:
        hook()
    has_adopted_patches = True


def rebind(old: object, new: object) -> None:
    """In all of zkcoord's loaded modules, set each global variable whose value is `old` to `new`."""
    for name, module in list(sys.modules.items()):
        if name.startswith("zkcoord."):
            names = vars(module)
            names.update({key: new for key, value in list(names.items()) if value is old})
