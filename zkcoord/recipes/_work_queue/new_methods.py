"""In ``class Mailer(WorkQueue, Service)``, a method that is new in the queue must not hide that of ``Service``."""

from typing import Any, Protocol


class NewMethod:
    """Stands for a method of `home`, unless a later base class has that name. ``super()`` follows this, too."""

    def __init__(self, home: type, name: str) -> None:
        self._home = home
        self._name = name
        self._own = vars(home)[name]

    def __get__(self, instance: object, owner: type) -> Any:
        base = _later_base(owner, self._home, self._name)
        found = self._own if base is None else vars(base)[self._name]
        return found.__get__(instance, owner) if hasattr(found, "__get__") else found


def yield_to_later_bases(subclass: type, home: type, *names: str) -> None:
    """Replace those methods of `home` that hide one in `subclass`. The others stay functions, which mocks can copy."""
    for name in names:
        if _later_base(subclass, home, name) and not isinstance(vars(home)[name], NewMethod):
            setattr(home, name, NewMethod(home, name))


def _later_base(subclass: type, home: type, name: str) -> type | None:
    """Return the first base after `home` that implements a name, and does not only declare it."""
    for base in subclass.__mro__[subclass.__mro__.index(home) + 1 :]:
        is_abstract = getattr(vars(base).get(name), "__isabstractmethod__", False)
        if name in vars(base) and not is_abstract and Protocol not in base.__bases__:
            return base
    return None
