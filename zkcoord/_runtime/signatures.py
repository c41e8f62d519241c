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

#: Returns a function's signature, and evaluates its annotations. Use it only for a signature that frameworks will read.
annotated_signature_of = partial(inspect.signature, annotation_format=Format.FORWARDREF)


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a signature to bind arguments to. It may lack the annotations."""
    return annotated_signature_of(
        _without_annotations(function, follow_wrapped), follow_wrapped=follow_wrapped
    )


def _without_annotations(function: Any, follow_wrapped: bool) -> Any:
    """
    Return a stand-in for `function` with the same parameters and no annotations, only to be inspected.

    With `follow_wrapped`, look behind decorators. A callable of a rare kind is returned as it is.
    """
    if follow_wrapped:
        function = inspect.unwrap(
            function, stop=lambda wrapper: hasattr(wrapper, "__signature__") or inspect.ismethod(wrapper)
        )
    # `inspect.signature` takes the signature from these attributes, which a copy would lack.
    if hasattr(function, "__signature__") or hasattr(function, "__partialmethod__"):
        return function
    if inspect.ismethod(function):
        return MethodType(_without_annotations(function.__func__, follow_wrapped), function.__self__)
    if isinstance(function, partial):
        return partial(
            _without_annotations(function.func, follow_wrapped), *function.args, **function.keywords
        )
    if inspect.isfunction(function) and not hasattr(function, "__text_signature__"):
        # A function with the same code and defaults, but without annotations. It never runs, so it needs no globals.
        bare = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
        bare.__kwdefaults__ = function.__kwdefaults__
        return bare
    # What remains is mostly a callable object or a class. Its parameters are those of ``__call__``, or of ``__init__``
    # for a class that has neither a metaclass's ``__call__`` nor a ``__new__`` of its own.
    call = inspect.getattr_static(type(function), "__call__", None)
    if call is type.__call__ and function.__new__ is object.__new__:  # a class
        call = function.__init__
    # An object with ``__code__`` is a proxy of a function, whose ``__call__`` does not show the parameters.
    is_plain = inspect.isfunction(call) and not hasattr(function, "__code__")
    # Binding the copy drops its first parameter, ``self``.
    return MethodType(_without_annotations(call, follow_wrapped), function) if is_plain else function


def set_signature(wrapper: Any, signature: inspect.Signature) -> None:
    """
    Give a wrapper a signature and its annotations, so that the decorators above it see them, too.

    The annotations are set in two ways, neither of which evaluates one now:

    * A decorator above gets them from ``__annotate__``, which is all that `functools.wraps` copies. That function
      returns all hints if strings are wanted, and otherwise only those that can be evaluated.
    * The wrapper itself has all hints in ``__annotations__``. Assigning that would clear ``__annotate__``. So it is
      read while `hints` is still empty, and the dict that Python then caches is filled in place.
    """
    wrapper.__signature__ = signature
    wrapper.__annotations__ = {}
    hints: dict[str, object] = {}
    wrapper.__annotate__ = lambda form: (
        annotations_to_string(hints)
        if form == Format.STRING
        else {name: hint for name, hint in hints.items() if _resolves(hint, wrapper)}
    )
    cached_annotations = wrapper.__annotations__
    parameter_hints = [(name, parameter.annotation) for name, parameter in signature.parameters.items()]
    for name, hint in *parameter_hints, ("return", signature.return_annotation):
        if hint is not signature.empty:
            hints[name] = hint
            cached_annotations[name] = hint


def _resolves(hint: object, wrapper: Any) -> bool:
    """
    Return whether a type hint can be evaluated in the wrapped function's module, and so is safe to pass on.

    typer, for example, fails on an undefined type even if it does not need that type.
    """
    # `get_type_hints` follows ``__wrapped__`` to find the globals in which it evaluates the hint.
    probe = wraps(wrapper)(lambda: None)
    probe.__annotations__ = {"return": hint}
    with signals.ignoring_errors():
        return bool(get_type_hints(probe))
    return False
