"""
Faster replacements for `dataclasses.dataclass`.

`dataclasses` compiles several methods for each class at import, and creating frozen objects is slow. This package has
dozens of such classes, and each acquire creates a dozen objects.

Type checkers treat `value` as ``dataclass(frozen=True)``, and report assignments. At run time, nothing prevents them.
`dataclasses.replace` and similar functions accept these objects.
"""

import inspect
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def value(cls: type[T]) -> type[T]:
    """Add a constructor for the annotated fields, ``==``, a hash and a repr."""
    made = {
        "__init__": _first_init,
        "__eq__": _eq,
        "__hash__": _hash,
        "__repr__": _repr,
        "__setstate__": _set_state,
        "__match_args__": tuple(inspect.get_annotations(cls)),
        "__dataclass_fields__": _Fields(),
    }
    for name, attribute in made.items():
        setattr(cls, name, attribute)
    return cls


@dataclass_transform(eq_default=False)
def record(cls: type[T]) -> type[T]:
    """
    Add a constructor for the annotated fields, which ends with `__post_init__` if the class has it.

    The objects are mutable, and compare by identity.
    """
    setattr(cls, "__init__", _first_init)  # noqa: B010
    setattr(cls, "__match_args__", tuple(inspect.get_annotations(cls)))  # noqa: B010
    return cls


def _first_init(self: Any, *given: Any, **named: Any) -> None:
    """Compile the real constructor when the first object is created: most programs use only some of the classes."""
    cls = type(self)
    names = cls.__match_args__
    defaults = {name: getattr(cls, name) for name in names if hasattr(cls, name)}
    parameters = ", ".join(f"{name}=_defaults[{name!r}]" if name in defaults else name for name in names)
    steps = [f"self.{name} = {name}" for name in names]
    if hasattr(cls, "__post_init__"):
        steps.append("self.__post_init__()")
    made: dict[str, Any] = {"_defaults": defaults}
    exec(
        f"def __init__(self{', ' if names else ''}{parameters}): {'; '.join(steps) or 'pass'}", made
    )  # no user input
    cls.__init__ = made["__init__"]
    cls.__init__.__qualname__ = f"{cls.__qualname__}.__init__"
    cls.__init__.__module__ = cls.__module__
    self.__init__(*given, **named)


def replace(old: T, **changes: Any) -> T:
    """Return a copy with changed fields, as `dataclasses.replace` does, but without importing that module."""
    fields = {name: getattr(old, name) for name in getattr(old, "__match_args__", ())}
    return type(old)(**fields | changes)


class _Fields:
    """The ``__dataclass_fields__`` of a class, created when `dataclasses` reads them."""

    def __get__(self, instance: object, cls: type[Any]) -> Any:
        from dataclasses import make_dataclass  # loaded already by the caller

        names = cls.__match_args__
        described: Any = [
            (name, Any, *([getattr(cls, name)] if hasattr(cls, name) else [])) for name in names
        ]
        fields = vars(make_dataclass(cls.__name__, described))["__dataclass_fields__"]
        setattr(cls, "__dataclass_fields__", fields)  # noqa: B010
        return fields


def _fields(self: Any) -> list[Any]:
    return [getattr(self, name) for name in self.__match_args__]


def _set_state(self: Any, state: dict[str, Any] | list[Any]) -> None:
    """Pickles of the first release have the fields as a list."""
    vars(self).update(state if isinstance(state, dict) else zip(self.__match_args__, state, strict=False))


def _eq(self: object, other: object) -> bool:
    return type(self) is type(other) and _fields(self) == _fields(other)


def _hash(self: object) -> int:
    return hash((type(self), *_fields(self)))


def _repr(self: Any) -> str:
    fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in self.__match_args__)
    return f"{type(self).__qualname__}({fields})"
