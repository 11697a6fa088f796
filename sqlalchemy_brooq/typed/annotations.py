"""Analyzes annotations: removes wrappers such as ``Annotated``, resolves strings, and finds models.

A model is a dataclass, a ``TypedDict``, a msgspec ``Struct``, or a model or dataclass of pydantic.
"""

from __future__ import annotations

import inspect
from collections import ChainMap
from collections.abc import Mapping, Sequence
from dataclasses import InitVar, is_dataclass
from types import UnionType
from typing import Annotated, Any, Final, NamedTuple, NewType, TypeVar, Union, get_args, get_origin, get_type_hints

from sqlalchemy_brooq.typed.libraries import library_of

QUALIFIERS: Final = frozenset({"Required", "NotRequired", "ReadOnly"})
"""The qualifiers of a ``TypedDict``'s keys, by name: typing_extensions has its own objects for them."""
UNIONS: Final = frozenset({Union, UnionType})

Scope = Mapping[str, Any]
"""Further names that a string may refer to: the local names of the function in which a class is defined."""


class Unreadable(TypeError):  # noqa: N818 - names what was found
    """No JSON value can be converted to what an annotation asks for."""


class Hint(NamedTuple):
    """An annotation without its wrappers, and the qualifiers that were among these."""

    annotation: Any
    qualifiers: frozenset[str]


def unwrapped(annotation: Any) -> Hint:
    """Remove what doesn't change a value's form: ``Annotated``, ``NewType``, aliases, qualifiers and ``InitVar``."""
    qualifiers: set[str] = set()
    while True:
        origin = get_origin(annotation)
        if origin is Annotated:
            annotation = annotation.__origin__
        elif (name := getattr(origin, "_name", None)) in QUALIFIERS:
            qualifiers.add(name)
            (annotation,) = get_args(annotation)
        elif isinstance(annotation, NewType):
            annotation = annotation.__supertype__
        elif isinstance(annotation, InitVar):
            annotation = annotation.type
        elif _is_alias(origin):  # of a generic `type X[T] = ...`
            annotation = origin.__value__[get_args(annotation)]
        elif _is_alias(annotation):
            annotation = annotation.__value__
        else:
            return Hint(annotation, frozenset(qualifiers))


def _is_alias(annotation: Any) -> bool:
    return type(annotation).__name__ == "TypeAliasType"  # typing's from 3.12 on, and typing_extensions'


def model_of(annotation: Any) -> type | None:
    """Return the model that an unwrapped *annotation* refers to, or ``None``."""
    found = get_origin(annotation) or annotation
    if isinstance(found, type) and (is_dataclass(found) or is_typed_dict(found) or library_of(found)):
        return found
    return None


def is_typed_dict(found: type) -> bool:
    """Return whether *found* is a ``TypedDict``. ``typing.is_typeddict`` doesn't recognize those of
    typing_extensions.
    """
    return issubclass(found, dict) and hasattr(found, "__total__") and hasattr(found, "__required_keys__")


def names_models(annotation: Any) -> bool:
    """Return whether *annotation* is a model or a union of models, with or without ``None``."""
    annotation = unwrapped(annotation).annotation
    if get_origin(annotation) in UNIONS:
        return all(member is type(None) or names_models(member) for member in get_args(annotation))
    return model_of(annotation) is not None


def resolved(annotation: Any, names: Scope, scope: Scope) -> Any:
    """Return *annotation* with its strings evaluated.

    Args:
        annotation: The annotation of a parameter.
        names: The global names of the parameter's module.
        scope: Further names.

    Raises:
        Unreadable: A name is not defined.
    """

    def holder() -> None: ...

    holder.__annotations__ = {"it": annotation}
    try:
        return get_type_hints(holder, dict(names), dict(scope), include_extras=True)["it"]
    except Exception as error:
        raise _unresolved(error) from error


def hints_of(annotation: Any, scope: Scope) -> dict[str, Any]:
    """Return the evaluated annotations of a model's fields. Type variables are replaced by the model's type
    arguments.

    Raises:
        Unreadable: A name is defined neither in the module of the class nor in *scope*.
    """
    model = get_origin(annotation) or annotation
    try:
        try:
            hints = get_type_hints(model, include_extras=True)
        except NameError:
            hints = get_type_hints(model, localns={**scope, **vars(model)}, include_extras=True)
    except Exception as error:
        raise _unresolved(error) from error
    given = _bindings(model, get_args(annotation))
    owners = {name: one for one in reversed(model.__mro__) for name in inspect.get_annotations(one)}
    return {
        name: _bound(hint, ChainMap(given.get(owners.get(name), {}), *given.values())) for name, hint in hints.items()
    }


def parameters_of(dataclass: type) -> list[tuple[str, bool]]:
    """Return the parameters of the constructor of *dataclass*, each with whether it is required."""
    found = inspect.signature(dataclass).parameters.values()
    return [
        (one.name, one.default is one.empty) for one in found if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
    ]


def _unresolved(error: Exception) -> Unreadable:
    return Unreadable(
        f"its annotation can't be resolved ({type(error).__name__}: {error}):"
        " what it names has to be there by now, defined above or imported outside of `if TYPE_CHECKING`"
    )


def _bindings(model: type, arguments: Sequence[Any]) -> dict[Any, dict[Any, Any]]:
    """Return the values of the type variables of *model* and of each of its generic base classes."""
    found = {model: dict(zip(getattr(model, "__parameters__", ()), arguments, strict=False))}
    for one in model.__mro__:
        for base in vars(one).get("__orig_bases__", ()):
            parameters = getattr(get_origin(base), "__parameters__", ())
            given = [_bound(argument, found.get(one, {})) for argument in get_args(base)]
            found.setdefault(get_origin(base), dict(zip(parameters, given, strict=False)))
    return found


def _bound(annotation: Any, given: Mapping[Any, Any]) -> Any:
    if isinstance(annotation, TypeVar):
        return given.get(annotation, annotation)
    parameters = getattr(annotation, "__parameters__", ())
    if isinstance(annotation, type) or not given or not parameters:
        return annotation
    return annotation[tuple(given.get(parameter, parameter) for parameter in parameters)]
