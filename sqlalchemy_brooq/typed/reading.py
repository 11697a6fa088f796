"""Builds the functions that convert JSON values to the types of annotations: models, and the types of their fields.

Dataclasses and ``TypedDict`` are converted by strict rules: a string is never taken for a number, nor a boolean for an
integer. Unknown keys are ignored. An annotation that no JSON value can match is refused when its function is built, not
when a job arrives.
"""

from __future__ import annotations

from collections import abc
from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial
from typing import Any, Final, Literal, TypeVar, get_args, get_origin

from sqlalchemy_brooq.errors import InvalidPayload
from sqlalchemy_brooq.typed import values
from sqlalchemy_brooq.typed.annotations import (
    UNIONS,
    Scope,
    Unreadable,
    hints_of,
    is_typed_dict,
    model_of,
    parameters_of,
    unwrapped,
)
from sqlalchemy_brooq.typed.libraries import is_table, library_of
from sqlalchemy_brooq.typed.problems import ROOT, Mismatch
from sqlalchemy_brooq.typed.values import Field, Member, Reader

T = TypeVar("T")

_MAPPINGS: Final = (dict, abc.Mapping, abc.MutableMapping)
_COLLECTIONS: Final[Sequence[tuple[Any, Callable[[list[Any]], Any]]]] = (
    *((kind, list) for kind in (list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable)),
    *((kind, set) for kind in (set, abc.MutableSet)),
    *((kind, frozenset) for kind in (frozenset, abc.Set)),
    (tuple, tuple),
)


def reader_of(annotation: Any, scope: Scope) -> Reader:
    """Return a function that converts a JSON value to *annotation*. It raises `InvalidPayload`, which names each
    invalid field.

    Args:
        annotation: A model or a union of models.
        scope: Names that strings may refer to, in addition to those of the models' modules.

    Raises:
        Unreadable: No JSON value can be converted to it.
    """
    reader = _Readers(scope).reader(annotation)

    def read(value: Any) -> Any:
        try:
            return reader(value)
        except Mismatch as mismatch:
            problems = mismatch.texts()
        except RecursionError:
            problems = [f"{ROOT}: nested too deeply"]
        raise InvalidPayload(*problems)

    return read


class _Readers:
    """Builds the readers of annotations. That of a model is built only once, because a model may contain itself."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._made: dict[Any, Reader] = {}

    def reader(self, annotation: Any) -> Reader:
        """Return the reader of any annotation."""
        is_named = model_of(annotation) is not None or type(annotation).__name__ == "TypeAliasType"
        if not is_named or not _has_hash(annotation):
            return self._made_of(annotation)
        if annotation not in self._made:
            self._made[annotation] = partial(self._read_later, annotation)  # where it contains itself
            self._made[annotation] = self._made_of(annotation)
        return self._made[annotation]

    def _read_later(self, annotation: Any, value: Any) -> Any:
        return self._made[annotation](value)

    def _made_of(self, annotation: Any) -> Reader:
        inner = unwrapped(annotation).annotation
        if inner is not annotation:
            return self.reader(inner)
        if model_of(annotation) is not None:
            return self._model(annotation)
        if (simple := _found(annotation, values.SIMPLE)) is not None:
            return simple
        if (origin := get_origin(annotation)) is Literal or origin in UNIONS:
            return (values.literal if origin is Literal else self._union)(get_args(annotation))
        if isinstance(annotation, type) and issubclass(annotation, Enum):
            return _enum(annotation)
        return self._variable(annotation) if isinstance(annotation, TypeVar) else self._container(annotation)

    def _union(self, members: Sequence[Any]) -> Reader:
        return partial(values.read_union, [Member(self.reader(member), self._names(member)) for member in members])

    def _variable(self, variable: TypeVar) -> Reader:
        """Read a type variable that has no type argument by its constraints or its bound."""
        if variable.__constraints__:
            return self._union(variable.__constraints__)
        return self.reader(Any if variable.__bound__ is None else variable.__bound__)

    def _container(self, annotation: Any) -> Reader:
        kind, arguments = get_origin(annotation) or annotation, get_args(annotation)
        if kind is tuple and get_origin(annotation) and arguments[1:] != (...,):
            return partial(values.read_tuple, [self.reader(argument) for argument in arguments])
        if kind in _MAPPINGS:
            key, item = arguments or (Any, Any)
            return partial(values.read_mapping, partial(values.read_key, self.reader(key)), self.reader(item))
        if (build := _found(kind, _COLLECTIONS)) is not None:
            return partial(values.read_list, build, self.reader(arguments[0] if arguments else Any))
        raise Unreadable(f"no JSON value can be read into {_shown(annotation)}")

    # -- models

    def _names(self, annotation: Any) -> frozenset[str] | None:
        """Return the keys that a model knows; ``None`` if *annotation* is none, or they can't be found out."""
        annotation = unwrapped(annotation).annotation
        if (model := model_of(annotation)) is None:
            return None
        library = library_of(model)
        return library.names(annotation) if library else frozenset(hints_of(annotation, self._scope))

    def _model(self, annotation: Any) -> Reader:
        model: Any = get_origin(annotation) or annotation
        library = library_of(model)
        if library is None:
            return self._own_model(annotation)
        if is_table(model):
            raise Unreadable(f"{model.__qualname__} is a table: take the primary key, and load the row in the handler")
        try:
            return library.reader(annotation)
        except Exception as error:
            raise Unreadable(f"{model.__qualname__}: {type(error).__name__}: {error}") from error

    def _own_model(self, annotation: Any) -> Reader:
        model: Any = get_origin(annotation) or annotation
        try:
            hints = hints_of(annotation, self._scope)
        except Unreadable as error:
            raise Unreadable(f"{model.__qualname__}: {error}") from error
        build: Callable[[dict[str, Any]], Any]
        if is_typed_dict(model):
            needed, build = [(name, _is_required(model, name, hint)) for name, hint in hints.items()], dict
        else:
            needed, build = parameters_of(model), partial(values.built, model)
        fields = [self._field(model, name, hints, is_needed) for name, is_needed in needed]
        return partial(values.read_object, model.__name__, fields, build)

    def _field(self, model: type, name: str, hints: dict[str, Any], required: bool) -> Field:
        if name not in hints:
            raise Unreadable(f"{model.__qualname__}.{name} has no annotation")
        try:
            return Field(name, self.reader(hints[name]), required)
        except Unreadable as error:
            raise Unreadable(f"{model.__qualname__}.{name}: {error}") from error


def _is_required(model: Any, name: str, hint: Any) -> bool:
    """Return whether a ``TypedDict`` requires the key *name*.

    The qualifier in the evaluated hint takes precedence, because the class doesn't see a qualifier within a string.
    """
    qualifiers = unwrapped(hint).qualifiers
    return "Required" in qualifiers or ("NotRequired" not in qualifiers and name in model.__required_keys__)


def _enum(kind: type[Enum]) -> Reader:
    for member in kind:
        if not isinstance(member.value, str | int | float | None):
            raise Unreadable(f"{_shown(kind)} has the value {member.value!r}, which no JSON value is equal to")
    return values.enum(kind)


def _found(key: Any, table: Sequence[tuple[Any, T]]) -> T | None:
    return next((value for one, value in table if one is key), None)


def _has_hash(annotation: Any) -> bool:
    try:
        hash(annotation)
    except TypeError:  # what stands in an Annotated may have none
        return False
    return True


def _shown(annotation: Any) -> str:
    return annotation.__qualname__ if isinstance(annotation, type) else repr(annotation)
