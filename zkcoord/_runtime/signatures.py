"""
Reads and sets the signatures of the user's functions.

Annotations are code that runs when they are first read. It may fail or import a module, and
`inspect.signature` runs it in each of its formats.
"""

import inspect
from annotationlib import Format, annotations_to_string
from collections.abc import Callable
from functools import partial, wraps
from types import FunctionType, MethodType
from typing import Any, get_type_hints

from zkcoord._runtime import signals

#: Evaluates the annotations. Only for a signature that frameworks will read.
annotated_signature_of = partial(inspect.signature, annotation_format=Format.FORWARDREF)


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a signature to bind arguments to. It may lack the annotations."""
    return annotated_signature_of(_bare(function, follow_wrapped), follow_wrapped=follow_wrapped)


def _bare(given: Any, follow: bool) -> Any:
    """Return a callable with the same parameters and no annotations. One of a rare kind is returned as it is."""
    if follow:
        given = inspect.unwrap(given, stop=lambda one: hasattr(one, "__signature__") or inspect.ismethod(one))
    if hasattr(given, "__signature__") or hasattr(given, "__partialmethod__"):
        return given
    if inspect.ismethod(given):
        return MethodType(_bare(given.__func__, follow), given.__self__)
    if isinstance(given, partial):
        return partial(_bare(given.func, follow), *given.args, **given.keywords)
    if inspect.isfunction(given) and not hasattr(given, "__text_signature__"):
        bare = FunctionType(given.__code__, {}, None, given.__defaults__, given.__closure__)
        bare.__kwdefaults__ = given.__kwdefaults__
        return bare
    call = inspect.getattr_static(type(given), "__call__", None)
    if call is type.__call__ and given.__new__ is object.__new__:  # a class
        call = given.__init__
    is_plain = inspect.isfunction(call) and not hasattr(given, "__code__")  # no proxy of a function
    return MethodType(_bare(call, follow), given) if is_plain else given


def set_signature(wrapper: Any, signature: inspect.Signature) -> None:
    """Give a wrapper a signature and its annotations, so that the decorators above it see them, too."""
    wrapper.__signature__ = signature
    wrapper.__annotations__ = {}
    hints: dict[str, object] = {}
    # `functools.wraps` copies only ``__annotate__``.
    wrapper.__annotate__ = lambda form: (
        annotations_to_string(hints)
        if form == Format.STRING
        else {name: hint for name, hint in hints.items() if _resolves(hint, wrapper)}
    )
    # Python keeps this result, which is still empty. So the wrapper itself gets all hints, and none is resolved now.
    own = wrapper.__annotations__
    found = [(name, one.annotation) for name, one in signature.parameters.items()]
    for name, hint in *found, ("return", signature.return_annotation):
        if hint is not signature.empty:
            hints[name] = hint
            own[name] = hint


def _resolves(hint: object, wrapper: Any) -> bool:
    """Return whether a hint is safe to pass on. typer, for one, fails on an undefined type that it does not need."""
    probe = wraps(wrapper)(lambda: None)
    probe.__annotations__ = {"return": hint}
    with signals.ignoring_errors():
        return bool(get_type_hints(probe))
    return False
