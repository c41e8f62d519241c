"""Turns the ``key`` argument of a decorator, such as `locked`, into a function that returns the path for each call."""

import inspect
from collections.abc import Callable

from zkcoord._core import template
from zkcoord.errors import ConfigError


def path_maker(key: object, signature: inspect.Signature, name: str) -> Callable[..., str]:
    """
    Return a function that accepts the arguments of a call of the decorated function, and returns the path for it.

    Args:
        key: a template whose fields name parameters, such as "/orders/{order_id}". A function is returned as it is.
        signature: the signature of the decorated function.
        name: the name of that function, for messages.

    Raises:
        ConfigError: `key` is neither a function nor a valid template.
    """
    if callable(key):
        return key
    if not isinstance(key, str):
        raise ConfigError(f"key must be a template or a function, not {key!r:.80}")
    parsed_template = template.parse(key, signature, name)

    def path_of(*arguments: object, **keywords: object) -> str:
        try:
            bound = signature.bind(*arguments, **keywords)
        except TypeError as error:
            raise TypeError(f"{name}() {error}") from None
        bound.apply_defaults()
        return parsed_template.fill(bound.arguments)

    if parsed_template.is_constant:
        constant_path = parsed_template.fill({})
        return lambda *arguments, **keywords: constant_path
    return path_of
