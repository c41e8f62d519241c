"""Pickles an object as the call that made it."""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, cast


class Picklable:
    """
    The base class of recipes that can be passed to another process, as with `multiprocessing`.

    The other process gets a new object, made with the same arguments. So does whoever copies one.
    """

    # Calls the object's class again, with the arguments that the object was made with.
    _remake: Callable[[], Any]

    def __init_subclass__(cls, **options: Any) -> None:
        """Wrap the subclass's ``__init__``, so that it records its arguments in `_remake`."""
        super().__init_subclass__(**options)
        original_init: Any = cls.__init__

        @wraps(original_init)
        def remember(self: Picklable, /, *arguments: Any, **keywords: Any) -> None:
            # The most derived class's wrapper runs first. Its arguments count, not those of ``super().__init__``.
            vars(self).setdefault("_remake", partial(type(self), *arguments, **keywords))
            original_init(self, *arguments, **keywords)

        cast(Any, cls).__init__ = remember

    def __reduce__(self) -> tuple[Any, ...]:
        return self._remake, ()
