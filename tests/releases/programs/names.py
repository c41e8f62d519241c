"""
Public import paths, with the members of classes and all signatures.

``module:Name.member`` stands for its signature, ``= VALUE`` in an enumeration, ``is module:Name`` if it is another path
to the same thing, or else "". ``module:Name < module:Base`` says what `isinstance` and ``except`` can rely on.
"""

import dis
import enum
import importlib
import importlib.util
import inspect
import pkgutil
import re
from functools import cache

from common import RECIPES, module_names

#: What the manual shows, although no ``__all__`` has it.
DOCUMENTED = {
    "zkcoord.errors": "explain",
    "zkcoord.otel": "instrument|Instrumentation",
    "zkcoord.testing.checks": r"[^_]\w*",
    "zkcoord.testing.history": r"[^_]\w*",
    "zkcoord.testing.plugin": r"zk_\w+|expire_session",
}
#: Programs get these from zkcoord and do not make them.
HANDED_OUT = re.compile(
    r"(Async)?(\w*Grant|Item|Term|Worker|Registration|Follower)|Shard|Faults?|Instrumentation|Server|Lock|QueueClient"
)
SPECIAL = re.compile(r"__(init|call|a?enter|a?exit|a?iter|a?next|len|contains|getitem|bool)__")


def is_compat(cls):
    """Whether it stands in for a recipe of kazoo: programs make it, from a client that cannot be pickled."""
    return cls.__module__ == "zkcoord.compat" and not issubclass(cls, Exception)


def exported():
    """Return the things that are public, by ``module:name``; the shortest path to each comes first."""
    paths = sorted(
        (name for name in module_names() if "._" not in name), key=lambda name: (name.count("."), name)
    )
    modules = {path: importlib.import_module(path) for path in paths}
    found = {
        f"{path}:{name}": getattr(module, name)
        for path, module in modules.items()
        for name in getattr(module, "__all__", ())
    }
    public = {id(thing) for thing in found.values()}
    for path, module in modules.items():
        is_recipe = path.startswith(f"{RECIPES}.")
        for name in sorted({*vars(module), *(modules[RECIPES].__all__ if is_recipe else ())}):
            thing = getattr(module, name, None)
            home = str(getattr(thing, "__module__", ""))
            # A recipe's module also offers its twin for threads, and what it imports from private modules.
            is_offered = name in vars(module) or home.rpartition(".")[2] == path.rpartition(".")[2]
            is_at_home = home == path or (is_recipe and is_offered and home.startswith(f"{RECIPES}._"))
            if is_at_home and (id(thing) in public or re.fullmatch(DOCUMENTED.get(path, ""), name)):
                found.setdefault(f"{path}:{name}", thing)
    return found


def record():
    found = {
        f"python -m {name.removesuffix('.__main__')}": ""
        for name in module_names()
        if name.endswith(".__main__")
    }
    things, first = exported(), {}
    for path, thing in things.items():
        first.setdefault(id(thing), path)
    for path, thing in things.items():
        if first[id(thing)] != path:
            found[path] = f"is {first[id(thing)]}"
            continue
        found[path] = describe(thing)
        if not inspect.isclass(thing):
            continue
        for base in thing.__mro__[1:-1]:
            if id(base) in first or base.__module__ == "builtins":
                found[f"{path} < {first.get(id(base), f'builtins:{base.__name__}')}"] = ""
        for name in members(thing):
            if name != "__init__" or is_compat(thing) or not HANDED_OUT.fullmatch(thing.__name__):
                found[f"{path}.{name}"] = describe_member(thing, name)
    return found


def look_up(recorded):
    """Return what has become of each entry; None if it is gone. An alias need not be in any ``__all__``."""
    found = {}
    for path, was in recorded.items():
        try:
            found[path] = _look_up(path, was)
        except ImportError, AttributeError:
            found[path] = None
    return found


def _look_up(path, was):
    if path.startswith("python -m "):
        return "" if importlib.util.find_spec(f"{path.split()[-1]}.__main__") else None
    if " < " in path:
        return "" if issubclass(*map(pkgutil.resolve_name, path.split(" < "))) else None
    if was.startswith("is "):
        return was if pkgutil.resolve_name(path) is pkgutil.resolve_name(was[3:]) else "is something else"
    if "." not in path.partition(":")[2]:
        return describe(pkgutil.resolve_name(path))
    owner, _, name = path.rpartition(".")
    cls = pkgutil.resolve_name(owner)
    return describe_member(cls, name) if hasattr(cls, name) or name in members(cls) else None


@cache
def members(cls):
    found = set()
    for base in cls.__mro__:
        if base.__module__.partition(".")[0] in ("zkcoord", "recipes"):
            found |= {*vars(base), *inspect.get_annotations(base), *_set_by(vars(base).get("__init__"))}
    return {name for name in found if name[0] != "_" or SPECIAL.fullmatch(name)}


def _set_by(constructor):
    """Yield the attributes that it sets on `self`."""
    if inspect.isfunction(constructor):
        loaded = None
        for step in dis.get_instructions(inspect.unwrap(constructor)):
            if step.opname == "STORE_ATTR" and loaded == "self":
                yield step.argval
            loaded = step.argval[-1] if isinstance(step.argval, tuple) and step.argval else step.argval


def describe_member(cls, name):
    is_called_by_python = name[0] == "_" and name not in ("__init__", "__call__")
    if is_called_by_python:
        return ""
    if name == "__init__" and hasattr(cls, "__match_args__") and "(*" in describe(cls.__init__):
        # A constructor that is generated on first use has no signature before that.
        return (
            f"({', '.join(field + ('=...' if hasattr(cls, field) else '') for field in cls.__match_args__)})"
        )
    return describe(getattr(cls, name, None))


def describe(thing):
    if isinstance(thing, enum.Enum):
        return f"= {thing.value!r}" if isinstance(thing, str | int) else ""
    if not (inspect.isfunction(thing) or inspect.ismethod(thing)):
        return ""
    parameters = [
        one.replace(annotation=one.empty, default=one.default if _is_plain(one.default) else ...)
        for one in inspect.signature(thing).parameters.values()
        if one.name not in ("self", "cls")
    ]
    return str(inspect.Signature(parameters)).replace("=Ellipsis", "=...").replace("=inf", "=...")


def _is_plain(default):
    return default is inspect.Parameter.empty or type(default) in (type(None), bool, int, float, str, bytes)
