"""
Under ``-X lazy_imports=all``, lets the code that zkcoord runs import as it does without that option.

Otherwise a background thread is the first to need a module, and a fork during that import hangs the child. SQLAlchemy
also relies on the side effects of its imports. All other packages stay lazy, as far as the program's own filter says.
"""

import sys

#: The packages whose own imports are meant. A program's ``import json`` is still lazy.
_EAGER = {
    *("zkcoord", "kazoo", "redis", "sqlalchemy", "psycopg"),
    *("asyncpg", "greenlet", "pymysql", "cryptography"),
    *sys.stdlib_module_names,
}

_programs_filter = sys.get_lazy_imports_filter()


def _may_be_lazy(importer: str | None, name: str, names: tuple[str, ...] | None = None) -> bool:
    if str(importer).partition(".")[0] not in _EAGER:
        return _programs_filter is None or _programs_filter(importer, name, names)
    # A filter is also asked about imports that say `lazy`. Ours must stay so, since some are circular or optional.
    # Only the instruction tells them apart, by the lowest bit of its argument.
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__") != importer:  # a later filter may call this one
        frame = frame.f_back
    return bool(frame.f_code.co_code[frame.f_lasti + 1] & 1)


if sys.get_lazy_imports() == "all":
    sys.set_lazy_imports_filter(_may_be_lazy)
