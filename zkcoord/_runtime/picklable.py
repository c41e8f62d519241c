"""Pickles an object as the call that made it."""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, cast


class Picklable:
    """
    The base class of recipes that can be passed to another process, as with `multiprocessing`.

    The other process gets a new object, made with the same arguments. So does whoever copies one.
    """

    _remake: Callable[[], Any]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        make: Any = cls.__init__

        @wraps(make)
        def remember(self: Picklable, /, *given: Any, **named: Any) -> None:
            # A subclass calls this first, and its arguments stay.
            vars(self).setdefault("_remake", partial(type(self), *given, **named))
            make(self, *given, **named)

        cast(Any, cls).__init__ = remember

    def __reduce__(self) -> tuple[Any, ...]:
        return self._remake, ()
