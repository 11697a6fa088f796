"""Inspection of the application's functions, their parameters and their annotations."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import NoneType, SimpleNamespace, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    NamedTuple,
    NewType,
    Protocol,
    Self,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_QUALIFIERS: Final = ("Required", "NotRequired", "ReadOnly")


def get_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of *function*, even if its annotations cannot be evaluated."""
    if sys.version_info >= (3, 14):  # by default, a name imported under TYPE_CHECKING would raise NameError
        from annotationlib import Format

        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def qualified_name(function: Callable[..., Any]) -> str:
    """Return the module and name of *function*, for messages. Its ``repr`` could show arguments such as an API key."""
    function = _unwrap(function)
    named = function if hasattr(function, "__qualname__") else type(function)
    module = getattr(named, "__module__", None)
    return f"{module}.{named.__qualname__}" if module else named.__qualname__


def is_imported_twice(first: Callable[..., Any], second: Callable[..., Any]) -> bool:
    """Return whether the two functions are one definition, whose module was imported under two names or reloaded."""
    old, new = (getattr(_unwrap(function), "__code__", None) for function in (first, second))
    if old is None or new is None or old is new:  # the functions from a factory or a loop share their code
        return False
    places = {(Path(code.co_filename).resolve(), code.co_firstlineno, code.co_qualname) for code in (old, new)}
    return len(places) == 1


def is_generator(function: Callable[..., Any]) -> bool:
    """Return whether *function* is a generator function, sync or async."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def unbound_parameter(function: Callable[..., Any], signature: inspect.Signature) -> str | None:
    """Return ``self`` or ``cls`` if *function* is a method, and that parameter is still the first in *signature*."""
    first, defined = next(iter(signature.parameters.values()), None), _unwrap(function)
    if first is None or isinstance(function, staticmethod) or not inspect.isfunction(defined):
        return None
    scope = defined.__qualname__.rpartition(".")[0]
    is_in_class = bool(scope) and not scope.endswith(">")  # as in "create_app.<locals>"
    if not is_in_class or defined.__code__.co_varnames[:1] != (first.name,):
        return None
    if first.name == "self":
        return None if _has_decorator(defined, "staticmethod") else "self"
    return "cls" if first.name == "cls" and _has_decorator(defined, "classmethod") else None


def _has_decorator(function: Callable[..., Any], name: str) -> bool:
    """Look for the decorator in the source, if there is any. At run time, a decorator cannot see those above it."""
    try:
        decorators = inspect.getsource(function).partition("def ")[0]
    except OSError:
        return False
    return f"@{name}" in decorators


def explain_sync_decorator(function: Callable[..., Any]) -> str | None:
    """Return the problem and its fix if *function* is an ``async def`` function inside the wrapper of a decorator."""
    wrapper = inspect.unwrap(function, stop=_wraps_async_function)
    if inspect.iscoroutinefunction(function) or not _wraps_async_function(wrapper):
        return None
    # functools.wraps has replaced the wrapper's name, but not that of its code.
    name = wrapper.__code__.co_qualname if inspect.isfunction(wrapper) else type(wrapper).__qualname__
    decorator = name.rsplit(".<locals>.", 1)[0].replace(".<locals>", "")
    return (
        f"the decorator {decorator} turns {qualified_name(function)} into a sync function:"
        " make its wrapper async and await the call, or remove the decorator"
    )


def _wraps_async_function(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(getattr(function, "__wrapped__", None))


def evaluate_annotation(annotation: Any, function: Callable[..., Any]) -> Any:
    """Evaluate an annotation of *function*, which may be a string. If that fails, return the exception.

    It is not raised, because only the arguments of a task need their annotations.
    """
    function = _unwrap(function)
    if not inspect.isroutine(function):
        function = inspect.unwrap(type(function).__call__)
    holder = SimpleNamespace(__annotations__={"value": Any if annotation is inspect.Parameter.empty else annotation})
    try:
        return get_type_hints(holder, getattr(function, "__globals__", {}), {}, include_extras=True)["value"]
    except Exception as error:  # noqa: BLE001 - an annotation can be any expression
        return error


def result_annotation(function: Callable[..., Any]) -> Any:
    """Return the evaluated return annotation of *function*, or the exception from evaluating it.

    ``Awaitable[T]`` becomes ``T``, and a class counts as returning its own instances.
    """
    while isinstance(function, functools.partial):
        function = function.func
    if isinstance(function, type):
        return function
    try:
        annotation = evaluate_annotation(get_signature(function).return_annotation, function)
    except (TypeError, ValueError):  # a builtin without a signature
        return Any
    if annotation is Self and inspect.ismethod(function):
        return function.__self__ if isinstance(function.__self__, type) else type(function.__self__)
    if is_subclass(get_origin(annotation), Awaitable):
        return (Any, *get_args(annotation))[-1]
    return annotation


def union_classes(annotation: Any) -> list[Any]:
    """Return the classes other than ``None`` that *annotation* allows, looking through ``Annotated`` and aliases."""
    return [get_origin(member) or member for member in union_members(annotation)]


def union_members(annotation: Any) -> list[Any]:
    """Like `union_classes`, but a generic type keeps its arguments, as in ``list[int]``."""
    origin = get_origin(annotation) or annotation
    if origin in (Union, UnionType):
        return [each for member in get_args(annotation) for each in union_members(member)]
    if origin is Annotated:
        return union_members(annotation.__origin__)
    if isinstance(origin, NewType):
        return union_members(origin.__supertype__)
    if type(origin).__name__ == "TypeAliasType":  # from typing or typing_extensions
        return union_members(origin.__value__)
    return [] if origin is NoneType else [annotation]


def is_subclass(hint: Any, *classes: type) -> bool:
    """Like ``issubclass``, for any annotation."""
    return isinstance(hint, type) and issubclass(hint, classes)


def can_receive(hint: Any, *classes: type) -> bool:
    """Return whether a parameter annotated with *hint* may be meant for an instance of one of *classes*."""
    return any(
        not isinstance(cls, type) or cls in (Any, object) or Protocol in cls.__bases__ or issubclass(cls, classes)
        for cls in union_classes(hint)
    )


class Keyword(NamedTuple):
    """A key of the ``TypedDict`` in ``**kwargs: Unpack[...]``."""

    annotation: Any
    is_required: bool


def is_unpack(annotation: Any) -> bool:
    """Return whether *annotation* is ``Unpack[...]``."""
    return _has_origin(annotation, "Unpack")


def unpack_keywords(annotation: Any) -> dict[str, Keyword] | None:
    """Return the keys of ``Unpack[SomeTypedDict]``, or ``None`` if the class is only a plain ``dict`` at run time.

    Raises:
        TypeError: Something else is unpacked, or the annotation of a key cannot be evaluated.
    """
    (unpacked,) = get_args(annotation)
    cls = get_origin(unpacked) or unpacked
    if not hasattr(cls, "__required_keys__"):
        if isinstance(cls, type) and issubclass(cls, dict):
            return None
        raise TypeError(f"Unpack needs a TypedDict, got {unpacked!r}")
    try:
        hints = get_type_hints(cls, include_extras=True)
    except Exception as error:  # noqa: BLE001 - an annotation can be any expression
        raise unresolved_annotation(cls.__name__, error) from None
    type_arguments = dict(zip(getattr(cls, "__parameters__", ()), get_args(unpacked), strict=False))
    return {
        name: _strip_qualifiers(_substitute(hint, type_arguments), is_required=name in cls.__required_keys__)
        for name, hint in hints.items()
    }


def unresolved_annotation(name: str, error: Exception) -> TypeError:
    """Return the error for an annotation of *name* whose evaluation has raised *error*."""
    return TypeError(
        f"cannot resolve the annotation of {name!r} ({error}):"
        " define or import the type at module level, outside `if TYPE_CHECKING`, before the function"
    )


def _unwrap(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function behind any decorators and partials."""
    function = inspect.unwrap(function)
    return _unwrap(function.func) if isinstance(function, functools.partial) else function


def _substitute(hint: Any, type_arguments: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return type_arguments.get(hint, hint)
    if type_arguments and get_origin(hint) and (variables := getattr(hint, "__parameters__", ())):
        return hint[tuple(type_arguments.get(variable, variable) for variable in variables)]
    return hint


def _strip_qualifiers(hint: Any, *, is_required: bool) -> Keyword:
    """Remove ``Required``, ``NotRequired`` and ``ReadOnly`` from the annotation of a ``TypedDict`` key.

    The first two override *is_required*, because ``__required_keys__`` misses them in string annotations.
    """
    if get_origin(hint) is Annotated:
        inner, *metadata = get_args(hint)
        keyword = _strip_qualifiers(inner, is_required=is_required)
        return keyword._replace(annotation=Annotated[keyword.annotation, *metadata])
    if not _has_origin(hint, *_QUALIFIERS):
        return Keyword(hint, is_required)
    if not _has_origin(hint, "ReadOnly"):
        is_required = _has_origin(hint, "Required")
    return _strip_qualifiers(get_args(hint)[0], is_required=is_required)


def _has_origin(hint: Any, *names: str) -> bool:
    """Return whether *hint* is ``X[...]`` for one of the *names*, from either ``typing`` or ``typing_extensions``."""
    modules = (sys.modules.get("typing"), sys.modules.get("typing_extensions"))
    origin = get_origin(hint)
    return origin is not None and any(origin is getattr(module, name, None) for module in modules for name in names)
