"""
Under ``-X lazy_imports=all``, keeps the imports of the code that zkcoord runs eager, also those that say ``lazy``.

Otherwise a background thread is the first to need a module, and a fork during that import hangs the child. SQLAlchemy
also relies on the side effects of its imports. All other packages stay lazy, as far as the program's own filter says.
"""

import sys

#: The packages whose own import statements stay eager. A program's ``import json`` is still lazy.
_EAGER = {
    *("zkcoord", "kazoo", "redis", "sqlalchemy", "psycopg"),
    *("psycopg2", "asyncpg", "greenlet", "pymysql", "MySQLdb", "aiomysql", "cryptography"),
    *sys.stdlib_module_names,
}

#: These modules only re-export names, of which a program needs few. So their imports may stay lazy.
_INDEXES = {"zkcoord", "zkcoord.recipes", "zkcoord.testing", "zkcoord.cli.index"}

_programs_filter = sys.get_lazy_imports_filter()


def _may_be_lazy(importer: str | None, name: str, names: tuple[str, ...] | None = None) -> bool:
    """Return whether the module `importer` may import `names` from the module `name` lazily. Python's filter hook."""
    if str(importer).partition(".")[0] in _EAGER and importer not in _INDEXES:
        return False
    return _programs_filter is None or _programs_filter(importer, name, names)


if sys.get_lazy_imports() == "all":
    sys.set_lazy_imports_filter(_may_be_lazy)
