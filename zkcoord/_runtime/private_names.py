"""
What to do when a private name of another library is gone.

A release of that library may drop or rename such a name at any time. That must never go unnoticed, or look like a
mistake in the user's settings. If the feature cannot work safely without the name, raise `missing_error`. If it only
works less well, call `warn_missing` and go on. Both take the same arguments:

- `library`: the name of its top-level module, such as ``"sqlalchemy"``. For the standard library, such as
  ``"asyncio"``, the message gives Python's version.
- `name`: the private name, such as ``"Pool._creator"``.
- `feature`: what depends on it, to follow "cannot", such as ``"abort a late request"``.
"""

import sys

from zkcoord._runtime.log import get_logger
from zkcoord.errors import ConfigError

log = get_logger("settings")

_warned: set[tuple[str, str]] = set()


def missing_error(library: str, name: str, feature: str) -> ConfigError:
    """Return the error for a feature that cannot work without a private name."""
    release = _release_of(library)
    return ConfigError(
        f"zkcoord cannot {feature} with {release}, which has no {name}: upgrade zkcoord, or use an earlier"
        f" release of {release.split()[0]}"
    )


def warn_missing(library: str, name: str, feature: str) -> None:
    """Log that a feature is degraded, once for each private name. Any thread may call this: it imports nothing."""
    if (library, name) not in _warned:
        _warned.add((library, name))
        log.warning("library.unsupported", library=_release_of(library), missing=name, cannot=feature)


def _release_of(library: str) -> str:
    """Return a loaded library's name and version, such as ``"redis 5.2.1"``."""
    if library in sys.stdlib_module_names:
        return f"Python {sys.version.split()[0]}"
    module = sys.modules.get(library)
    # PyMySQL's `__version__` is that of mysqlclient, which it imitates.
    version = getattr(module, "VERSION_STRING", None) or getattr(module, "__version__", None)
    return f"{library} {version or _installed_version(library)}"


def _installed_version(library: str) -> str:
    """Return a library's version from its package's metadata, if `importlib.metadata` is already loaded."""
    try:
        return str(sys.modules["importlib.metadata"].version(library))
    except KeyError, AttributeError, ImportError:
        return "(unknown version)"
