"""Encoding of payloads for ``jsonb``, and conversion between payloads and models.

A payload that PostgreSQL would reject is detected before any SQL is sent, so the application's transaction stays
usable. A *model* is a dataclass, a ``TypedDict``, a pydantic model or a msgspec ``Struct``. pydantic is imported only
when a model is first used, and msgspec only by the application.

Payloads may contain secrets, so their values never appear in error messages or chained exceptions.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import json
import math
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import cache, cached_property, lru_cache, partial
from types import NoneType
from typing import Any, Final, NamedTuple, TypeVar
from uuid import UUID

from sqlalchemy_brooq.errors import PayloadError, PayloadMismatch
from sqlalchemy_brooq.payload.compare import (
    JSON_SCALARS,
    REDACTED_KEY,
    Change,
    ModelField,
    find_change,
    find_unset,
    get_members,
    is_equal,
    is_pydantic,
    is_struct,
    mark_as_set,
    walk,
)
from sqlalchemy_brooq.util.signatures import (
    union_classes,
)

MAX_DEPTH: Final = 500
"""The maximum nesting depth. Python's JSON decoder, which workers use, fails just below 1,000 levels."""
MAX_SIZE: Final = 2**28 - 1
"""The maximum size of a ``jsonb`` value, in bytes."""
EMPTY: Final = object()
"""The default of a ``payload`` argument, as ``None`` is a valid payload."""

_NUL_ESCAPE: Final = re.compile(r"(?<!\\)(?:\\\\)*\\u0000")
_SURROGATE_ESCAPE: Final = re.compile(r"(?<!\\)(?:\\\\)*\\u[dD][89a-fA-F]")
_STRING_OR_BRACKET: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|([\[\]{}])')
_STRING_OR_EXPONENT: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|(?<![\d.])([\d.]++[eE]\+?\d++)')
_CONVERTED: Final = (UUID, date, Decimal, Enum)
"""The types that are converted to JSON in any payload. ``date`` includes ``datetime``."""
_SCALARS: Final = (str, int, float, NoneType, *_CONVERTED)
_SECRET_MASK: Final = "**********"  # noqa: S105 - what pydantic writes for a SecretStr
_DUMP_OPTIONS: Final[dict[str, Any]] = {"mode": "json", "by_alias": True, "round_trip": True, "warnings": False}
_TASK_CONFIG: Final = {"ser_json_bytes": "base64", "val_json_bytes": "base64", "ser_json_inf_nan": "constants"}
_MAX_FLAT_CHARS: Final = 1_000
_MAX_FLAT_BITS: Final = 64
_MAX_PROBLEMS: Final = 20
_INPUT_CONTEXT: Final = frozenset({"error", "encoding_error", "unit", "value"})
"""The placeholders with which pydantic's messages quote a part of the input."""

Serializer = Callable[[Any], str | bytes]
Loader = Callable[[Any], Any]
Dumper = Callable[[Any], Any]

_to_json: Final = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
_raw_decode: Final = json.JSONDecoder().raw_decode  # json.loads() would also search for surrounding whitespace


# Encoding


def copy_payload(payload: Any) -> Any:
    """Return a copy of *payload* as ``jsonb`` would return it, with models and the `_CONVERTED` types as JSON values.

    Other objects, such as a ``set``, are copied unchanged, because the engine's serializer may support them.
    `encode_payload` checks that when the job is inserted.

    Raises:
        PayloadError: ``jsonb`` cannot store the payload, whichever serializer is used.
    """
    if _is_flat(payload):  # the usual case, and several times faster
        return payload.copy()
    try:
        text = _encode(payload, None, "the payload")
    except TypeError:
        leaves = list(_iter_leaves(payload, "the payload"))
    else:
        decoded = _raw_decode(text)[0]
        if decoded != payload:
            _check_keys(text, "the payload")
        return decoded
    if any(map(_is_convertible, leaves)):
        return copy_payload(_convert(payload, "the payload", _dump_payload_model))
    for leaf in leaves:
        if isinstance(leaf, str) or type(leaf) is float:  # a serializer may handle subclasses of float itself
            encode_payload(leaf)
    try:
        return copy.deepcopy(payload)
    except Exception as error:
        raise PayloadError(f"the payload is not JSON and cannot be copied: {error}") from error


def encode_payload(payload: Any, serializer: Serializer | None = None, what: str = "the payload") -> str:
    """Return *payload* as a JSON string that ``jsonb`` accepts.

    Args:
        payload: Any JSON value, which may contain models.
        serializer: The engine's ``json_serializer``; by default the standard library's.
        what: The name of the value in error messages.

    Raises:
        PayloadError: ``jsonb`` cannot store the value, or the serializer rejects it.
    """
    return _convert_and_encode(payload, serializer, what, _dump_payload_model)


def _convert_and_encode(payload: Any, serializer: Serializer | None, what: str, dump_model: Dumper) -> str:
    try:
        return _encode(payload, serializer, what)
    except TypeError as error:
        if any(map(_is_convertible, _iter_leaves(payload, what))):
            return _convert_and_encode(_convert(payload, what, dump_model), serializer, what, dump_model)
        path = ".".join(_find_unserializable(payload, serializer or _to_json))
        if any(map(_is_mapped, _iter_leaves(payload, what))):
            raise PayloadError(f"{what} is not JSON: {error}: use the primary key of an ORM instance") from error
        culprit = f"the value at {path!r}" if path else "it"
        raise PayloadError(f"{what} is not JSON: {error}: convert {culprit} first") from error


def _is_flat(payload: Any) -> bool:
    """Return whether *payload* is a dict of small integers and short strings, which JSON leaves unchanged."""
    if type(payload) is not dict:
        return False
    for key, value in payload.items():
        is_text = type(value) is str and len(value) < _MAX_FLAT_CHARS and value.isprintable()
        is_plain = is_text or (type(value) is int and value.bit_length() <= _MAX_FLAT_BITS)
        if not (is_plain and type(key) is str and key.isprintable()):  # NUL and surrogates are not printable
            return False
    return True


def _encode(payload: Any, serializer: Serializer | None, what: str) -> str:
    """Serialize and check *payload*. An unsupported type raises ``TypeError``, anything else `PayloadError`."""
    try:
        text = _check_serializer_output(serializer(payload)) if serializer else _to_json(payload)
    except TypeError:
        raise
    except RecursionError as error:
        raise _too_deep(what) from error
    except Exception as error:
        raise PayloadError(f"{what} is not JSON: {error}") from error
    if serializer or "e+" in text:
        text = _STRING_OR_EXPONENT.sub(_expand_exponent, text)
    return _check_jsonb(text, what)


def _expand_exponent(match: re.Match[str]) -> str:
    """Write a large float with a decimal point. ``jsonb`` would return ``1e+23`` as an integer of another value."""
    if match[1] is None:
        return match[0]
    digits = f"{Decimal(match[1]):f}"
    return digits if "." in digits else f"{digits}.0"


def _check_keys(text: str, what: str) -> None:
    """Raise `PayloadError` if an object in the JSON *text* has a key twice, because ``jsonb`` keeps only one."""

    def check(pairs: list[tuple[str, Any]]) -> None:
        if len(dict(pairs)) < len(pairs):
            raise _duplicate_keys(what)

    if "{" in text:
        json.loads(text, object_pairs_hook=check, parse_int=str)


def _duplicate_keys(what: str) -> PayloadError:
    return PayloadError(f"{what} has keys that are the same in JSON, such as 1 and '1': use keys of one type")


def _check_serializer_output(output: object) -> str:
    text = output.decode() if isinstance(output, bytes) else output
    if not isinstance(text, str):
        raise ValueError(f"json_serializer must return str or bytes, got {type(text).__name__}")  # noqa: TRY004
    json.loads(text, parse_constant=_check_finite, parse_float=_check_finite)
    return text


def _check_finite(number: str) -> None:
    if not math.isfinite(float(number)):
        raise ValueError("json_serializer returned a number that is not a finite double")


def _check_jsonb(text: str, what: str) -> str:
    if len(text) > MAX_DEPTH and text.count("[") + text.count("{") > MAX_DEPTH:
        depth = 0
        for bracket in filter(None, _STRING_OR_BRACKET.findall(text)):
            depth += 1 if bracket in "[{" else -1
            if depth > MAX_DEPTH:
                raise _too_deep(what)
    if "\\u" in text:
        if _NUL_ESCAPE.search(text):
            raise PayloadError(rf"{what} contains a NUL character (\u0000), which jsonb cannot store")
        if _SURROGATE_ESCAPE.search(text):
            text = _to_json(json.loads(text))  # joins the valid pairs, so that only lone surrogates fail below
    try:
        size = len(text) if text.isascii() else len(text.encode())
    except UnicodeEncodeError as error:
        surrogate = text[error.start]
        raise PayloadError(f"{what} contains a lone surrogate ({surrogate!a}), which jsonb cannot store") from None
    if size > MAX_SIZE:
        raise PayloadError(f"{what} must be at most {MAX_SIZE} bytes, got {size}")
    return text


def _too_deep(what: str) -> PayloadError:
    return PayloadError(f"{what} is nested too deeply or contains itself: the limit is {MAX_DEPTH} levels")


def _items(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, dict):
        return value.items()
    return enumerate(value if isinstance(value, list | tuple) else ())


def _iter_leaves(payload: Any, what: str) -> Iterator[Any]:
    """Yield the keys of *payload*, and the values that are not containers."""
    stack = [(payload, 0)]
    while stack:
        value, depth = stack.pop()
        if depth > MAX_DEPTH:
            raise _too_deep(what)
        if not isinstance(value, dict | list | tuple):
            yield value
        for key, item in _items(value):
            stack.append((item, depth + 1))
            if isinstance(value, dict) and not _is_model(type(key)):  # a model is not converted as a key
                yield key


def _find_unserializable(value: Any, serializer: Serializer) -> list[str]:
    """Return the path to the first item that *serializer* rejects."""
    for key, item in _items(value):
        try:
            serializer(item)
        except Exception:  # noqa: BLE001 - the serializer is application code
            return [str(key), *_find_unserializable(item, serializer)]
    return []


# Recognizing models


def is_payload_type(annotation: Any) -> bool:
    """Return whether *annotation* is a model or a union of models, optionally with ``None``."""
    classes = union_classes(annotation)
    return bool(classes) and all(map(_is_model, classes))


def _is_convertible(value: Any) -> bool:
    return isinstance(value, _CONVERTED) or _is_model(type(value))


def _is_model(cls: Any) -> bool:
    # typing.is_typeddict() does not recognize the TypedDict of typing_extensions.
    return is_dataclass(cls) or hasattr(cls, "__required_keys__") or is_pydantic(cls) or is_struct(cls)


def _is_mapped(value: Any) -> bool:
    return hasattr(value, "__mapper__")


def _is_sqlmodel_table(cls: Any) -> bool:
    """Such a model skips validation, and serializes as empty once a commit has expired it."""
    return is_pydantic(cls) and _is_mapped(cls)


# Converting models to JSON


def _convert(payload: Any, what: str, dump_model: Dumper) -> Any:
    try:
        return _dump(payload, dump_model, _dump_scalar)
    except RecursionError:
        raise _too_deep(what) from None


def _dump_scalar(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, date):
        return value.isoformat()
    return str(value) if isinstance(value, UUID | Decimal) else value


def _dump(value: Any, dump_model: Dumper, scalar: Dumper = lambda value: value) -> Any:
    """Convert the models in *value* with *dump_model*, and the keys and other values with *scalar*."""
    cls: Any = type(value)
    if isinstance(value, dict):
        dumped = {scalar(key): _dump(item, dump_model, scalar) for key, item in value.items()}
        if len(dumped) < len(value):
            raise _duplicate_keys("a dict")
        return dumped
    if isinstance(value, list | tuple):
        return [_dump(item, dump_model, scalar) for item in value]
    if not _is_model(cls):
        return scalar(value)
    if _is_sqlmodel_table(cls):
        raise PayloadError(f"{cls.__name__} is a table model: enqueue its primary key instead")
    try:
        return dump_model(value)
    except PayloadError:
        raise
    except (TypeError, ValueError) as error:
        reason = type(error).__name__  # its message, like pydantic's warnings, may quote a value
    raise PayloadError(f"{cls.__name__} cannot be converted to JSON: {reason}")


def _dump_json_form(model: Any) -> Any:
    """Convert a model that nothing will rebuild, so with the fields that it computes."""
    if is_struct(type(model)):
        return sys.modules["msgspec"].to_builtins(model, str_keys=True)
    if is_pydantic(type(model)):
        return _pydantic_dumper()(model, round_trip=False)
    return {name: _dump_field(value, _dump_json_form) for name, value in get_members(model)}


def _dump_payload_model(model: Any) -> Any:
    """Convert a model, or raise `PayloadError` if a handler that rebuilds it would silently get other values.

    The handler may instead read the JSON itself, so defaults are stored, except for an unset ``None``.
    """
    cls: Any = type(model)
    if is_struct(cls):
        forms = [_dump_json_form(model)]
    elif is_pydantic(cls):
        forms = [_pydantic_dumper()(model)]
        if omit := [field for field in find_unset(model) if field.model.model_fields[field.name].default is None]:
            forms.insert(0, _pydantic_dumper()(mark_as_set(model, omit), exclude_unset=True))
    else:
        forms = [{name: _dump_field(getattr(model, name), _dump_payload_model) for name in _stored_fields(cls)}]

    if (load := _find_checking_loader(cls)) is None:
        return forms[-1]
    change = None
    for form in forms:
        with contextlib.suppress(Exception):  # rebuilding it fails in the handler too, and other readers do not mind
            if (change := find_change(model, load(form), _json_forms)) is None:
                return form
    if change is not None:
        raise _changed(cls.__name__, change)
    return forms[-1]


@lru_cache
def _find_checking_loader(cls: Any) -> Loader | None:
    """Return the loader of a model, unless it has none, or a new instance would only copy the stored fields."""
    if is_pydantic(cls) or _has_unstored_fields(cls) or hasattr(cls, "__post_init__"):
        with contextlib.suppress(TypeError):
            return make_loader(cls)
    return None


def _has_unstored_fields(cls: Any) -> bool:
    return is_dataclass(cls) and not all(field.init for field in fields(cls))


@lru_cache
def _stored_fields(cls: Any) -> tuple[str, ...]:
    """Return the fields to store for a dataclass, after checking that a worker can rebuild it from them."""
    names = tuple(field.name for field in fields(cls) if field.init)
    for name in cls.__dataclass_fields__.keys() - names:
        parameter = inspect.signature(cls).parameters.get(name)
        if parameter and parameter.default is parameter.empty:
            raise PayloadError(f"{cls.__name__} requires {name!r}, which is not stored: make it a regular field")
    return names


def _dump_field(value: Any, dump_model: Dumper) -> Any:
    if type(value) in JSON_SCALARS:
        return value
    value = _dump(value, dump_model)
    try:
        dumped = _pydantic_dumper()(value)
    except (TypeError, ValueError):
        return value  # the engine's serializer may support it
    _check_lossless(value, dumped, "a dataclass")
    return dumped


def _check_lossless(value: Any, dumped: Any, what: str) -> None:
    """Raise `PayloadError` if pydantic has silently replaced or merged parts of *value* in *dumped*."""
    secrets = False
    for part in walk(value):
        secrets = secrets or _is_secret(part)
        if isinstance(part, float) and not math.isfinite(part):
            raise PayloadError(f"{what} is not JSON: it contains NaN or infinity")
        if isinstance(part, Mapping) and len(set(map(type, part))) > 1:
            keys = dict.fromkeys(key for key in part if isinstance(key, _SCALARS))
            if len(_pydantic_dumper()(keys)) < len(keys):
                raise _duplicate_keys(what)
    if secrets and _SECRET_MASK in repr(dumped):
        raise _masked_secret(what)


def has_masked_secret(text: str, value: Any) -> bool:
    """Return whether *text*, which was made from *value*, has asterisks in the place of a secret."""
    return _SECRET_MASK in text and any(map(_is_secret, walk(value)))


def _is_secret(value: Any) -> bool:
    return hasattr(type(value), "get_secret_value")


def _masked_secret(what: str) -> PayloadError:
    return PayloadError(f"{what} has a secret that would be stored as asterisks: use a str instead")


def _json_forms(value: Any) -> Iterator[Any]:
    """Yield the JSON for a model or one of the `_CONVERTED` types, which arrives where no annotation restores it."""
    if not _is_convertible(value):
        return
    # pydantic has forms of its own, such as "Z" for UTC.
    for dump in (partial(_dump, dump_model=_dump_json_form, scalar=_dump_scalar), _pydantic_dumper()):
        with contextlib.suppress(TypeError, ValueError):
            form = json.loads(_convert_and_encode(dump(value), None, "a value", _dump_json_form))
            if _is_model(type(value)):
                _check_lossless(value, form, "a value")
            yield form


def _changed(what: str, change: Change) -> PayloadError:
    if any(map(_is_secret, walk(change.original))):
        return _masked_secret(what)
    old, new = type(change.original).__name__, type(change.copy).__name__
    if isinstance(change.original, Mapping) and isinstance(change.copy, Mapping):
        problem = "its keys would change or be reordered; use str keys, annotate their type, or pass a list of pairs"
    elif old == new or change.copy is None:
        problem = "its value would change; check for an alias, exclusion, serializer or validator that works one way"
    else:
        subject = old if type(change.original) in JSON_SCALARS else f"{old} is not JSON and"
        problem = f"{subject} would arrive as {new}; annotate it with one type, or use a tagged union"
    where = f" at {change.path.removeprefix('.')}" if change.path else ""
    return PayloadError(f"{what} would not arrive unchanged{where}: {problem}")


@cache
def _pydantic_dumper() -> Callable[..., Any]:
    import pydantic

    # NaN is kept so that it is rejected; by default it would silently become null.
    adapter: Any = pydantic.TypeAdapter(Any, config={"ser_json_inf_nan": "constants"})
    return partial(adapter.dump_python, **_DUMP_OPTIONS)


# Converting JSON to models


def make_loader(annotation: Any) -> Loader:
    """Return a function that converts a JSON value to *annotation*, or raises `PayloadMismatch`.

    Raises:
        TypeError: The annotation is unsupported, or refers to an undefined name.
    """
    return _make_adapter(annotation).load


def _make_uuid_parser() -> Loader:
    import pydantic

    return pydantic.TypeAdapter(UUID).validator.validate_python  # several times faster than UUID()


def _make_adapter(annotation: Any, root: str = "", **config: Any) -> _PydanticAdapter | _MsgspecAdapter:
    """Return the adapter for *annotation*. The paths in its error messages begin with *root*."""
    classes = union_classes(annotation)
    try:
        if classes and all(map(is_struct, classes)):
            return _MsgspecAdapter(annotation, root)
        return _PydanticAdapter(annotation, root, {"strict": True, **config})
    except Exception as error:
        # Only the first sentence: pydantic goes on to recommend settings that do not help with JSON.
        reason = re.split(r"\.\s|\n", str(error))[0]
        raise TypeError(f"unsupported payload type: {reason}") from error


class _PydanticAdapter:
    def __init__(self, annotation: Any, root: str, config: Any) -> None:
        import pydantic
        import pydantic_core

        # TypeAdapter accepts no config for a dataclass or TypedDict, but they inherit that of an enclosing list.
        # pydantic's own models keep their config.
        self._adapter = adapter = pydantic.TypeAdapter(list[annotation], config=config)
        if not getattr(adapter, "pydantic_complete", True):
            adapter.rebuild()  # raises for the undefined name, which pydantic 2.10+ would report only on first use
        _check_loadable(adapter.core_schema, {})
        self._declared = frozenset(_iter_declared_names(adapter.core_schema))
        self._annotation, self._config = annotation, config
        self._root = root
        self._core = pydantic_core

    def load(self, value: Any) -> Any:
        try:
            # to_json() is several times faster, but would also accept what is not JSON.
            text = self._core.to_json([value]) if type(value) in (str, int) else json.dumps([value])
        except RecursionError:
            raise PayloadMismatch("payload: nested too deeply") from None
        except TypeError:  # the engine's json_deserializer has produced other types
            return self._validate(partial(self._adapter.validate_python, strict=False), [value])
        # Strict mode accepts a string for a date only in JSON.
        return self._validate(self._adapter.validator.validate_json, text)

    def validate(self, value: Any) -> Any:
        """Return what the annotation makes of the Python object *value*, or raise `PayloadMismatch`."""
        return self._validate(self._object_adapter.validate_python, [value])

    def validate_json_form(self, value: Any, text: str) -> Any:
        """Like `validate`, for a *value* of which some or all parts are in their JSON form. *text* is its JSON."""
        loaded = self._validate(self._adapter.validate_json, f"[{text}]")
        # The JSON of a dataclass may include its fields with init=False, which would count as unknown keys.
        has_computed_fields = any(_has_unstored_fields(type(part)) for part in walk(loaded))
        adapter = self._adapter if has_computed_fields else self._object_adapter
        if adapter is not self._adapter:
            self._validate(adapter.validate_json, f"[{text}]")
        if json.loads(text) == value:
            return loaded
        # The other parts must fit as they are: a UUID is not a str, although its JSON is.
        validate = partial(self._validate, partial(adapter.validate_python, strict=False), [value])
        expected = validate()
        change = find_change(expected, loaded, _json_forms)
        if change and not find_change(expected, validate(), _json_forms):  # unless a default differs each time
            raise _changed(f"argument {self._root!r}", change)
        return expected

    @cached_property
    def _object_adapter(self) -> Any:
        """The adapter for producers. It rejects unknown keys of a TypedDict or dataclass, which a worker would drop."""
        if self._declared.isdisjoint(("typed-dict", "dataclass")):
            return self._adapter
        annotation, config = self._annotation, self._config | {"extra": "forbid"}
        return type(self._adapter)(list[annotation], config=config)  # type: ignore[valid-type]

    def find_unset(self, value: Any) -> list[ModelField]:
        """Return the fields in *value* that `dump` can omit."""
        return find_unset(value) if "model" in self._declared else []

    def dump(self, value: Any, omit: list[ModelField], *, by_alias: bool) -> Any:
        """Convert *value* to what `encode_payload` accepts."""
        try:
            marked = mark_as_set(value, omit) if omit else value
            return self._dump(marked, by_alias=by_alias, exclude_unset=bool(omit))
        except (TypeError, ValueError):
            return value  # the message may quote a value; `encode_payload` reports the type that is not JSON

    def dump_result(self, value: Any) -> Any:
        """Return the JSON form of *value*, or *value* itself if it does not match the annotation."""
        if any(_is_model(type(part)) and type(part).__name__ not in self._declared for part in walk(value)):
            return value  # it may be an instance of a subclass, whose own fields would be lost
        try:
            if "typed-dict" in self._declared:
                self.validate(value)  # dumping would drop the keys that a TypedDict does not declare
            return self._dump(value, round_trip=False, warnings="error")
        except (TypeError, ValueError):
            return value

    @property
    def has_serializers(self) -> bool:
        """Whether the annotation may convert even a value that is JSON already."""
        return "serialization" in self._declared

    def _dump(self, value: Any, **options: Any) -> Any:
        return self._adapter.dump_python([value], **_DUMP_OPTIONS | options)[0]

    def _validate(self, validate: Callable[[Any], Any], values: Any) -> Any:
        try:
            return validate(values)[0]
        except RecursionError:
            problems = ["payload: nested too deeply"]
        except self._core.ValidationError as error:
            problems = [_format_error(each, self._declared, self._root) for each in error.errors()[:_MAX_PROBLEMS]]
            if omitted := error.error_count() - len(problems):
                problems.append(f"and {omitted} more")
        raise PayloadMismatch(*problems)  # outside the except block, so that the original is not chained


def _check_loadable(schema: Any, definitions: dict[str, Any]) -> None:
    """Raise `TypeError` for field types that pydantic accepts, but cannot load from JSON."""
    match schema:
        case {"type": "function-before" | "function-wrap"} | {"init": False}:
            pass  # converted by a validator, or not loaded
        case {"type": "model" | "dataclass", "cls": cls} if is_pydantic(cls):
            pass  # pydantic's own models follow their own rules
        case {"type": "callable" | "is-instance" | "is-subclass"}:
            raise TypeError("a function or class cannot be loaded from JSON")
        case {"type": "generator"}:
            # It would be validated while the handler iterates, and that error quotes the invalid value.
            raise TypeError("use list or Sequence instead of Iterable or Generator")
        case {"type": "enum", "cls": cls} if not all(isinstance(item.value, str | int | float | None) for item in cls):
            raise TypeError(f"the values of {cls.__name__} must be strings or numbers")
        case {"type": "definition-ref", "schema_ref": ref}:
            _check_loadable(definitions.pop(ref, None), definitions)  # only once, as types can be recursive
        case {"type": str()}:
            definitions.update((definition["ref"], definition) for definition in schema.get("definitions", ()))
            for key in ("schema", "json_schema", "items_schema", "keys_schema", "values_schema", "fields"):
                _check_loadable(schema.get(key), definitions)
        case _:
            for _, item in _items(schema):
                _check_loadable(item, definitions)


def _iter_declared_names(schema: Any) -> Iterator[str]:
    """Yield the strings in a pydantic schema, which include all field names, aliases, class names and union tags."""
    for leaf in _iter_leaves(schema, "the payload type"):
        if isinstance(leaf, str | type):
            yield leaf if isinstance(leaf, str) else leaf.__name__


def _format_error(error: Mapping[str, Any], declared: frozenset[str], path: str) -> str:
    """Format a pydantic error as ``path: message``. A key that the model does not declare is data, and is redacted."""
    for step in error["loc"][1:]:
        if isinstance(step, int):
            path += f"[{step}]"
        elif step == "[key]":
            path += step
        else:
            path += f".{step}" if step in declared else REDACTED_KEY

    message, context = error["msg"], error.get("ctx", {})
    if error["type"] == "union_tag_invalid":
        message = f"Input tag should be one of {context['expected_tags']}"
    elif error["type"] not in ("value_error", "assertion_error") and not _INPUT_CONTEXT.isdisjoint(context):
        message = re.split("[,:]", message)[0]
    return f"{path.removeprefix('.') or 'payload'}: {message}"


class _MsgspecAdapter:
    def __init__(self, annotation: Any, root: str) -> None:
        self._msgspec = sys.modules["msgspec"]
        self._msgspec.json.Decoder(annotation)  # raises if the type is unsupported
        self._annotation = annotation
        self._root = root

    def load(self, value: Any) -> Any:
        try:
            return self._msgspec.convert(value, self._annotation, str_keys=True)
        except self._msgspec.ValidationError as error:
            problem = _format_msgspec_error(str(error), self._root)
        raise PayloadMismatch(problem)

    def validate(self, value: Any) -> Any:
        """Return *value* as a Struct, which only `load` can check."""
        return value if is_struct(type(value)) else self.load(copy_payload(value))


def _format_msgspec_error(text: str, path: str) -> str:
    """Reformat a message such as "Expected `int`, got `str` - at `$.items[0].price`" as ``path: message``."""
    # Without the first test, a failing match would take quadratic time.
    if text.endswith("`") and (match := re.fullmatch(r"(.*) - at (`key` in )?`\$(.*)`", text, re.DOTALL)):
        text, path = match[1], path + match[3].replace("[...]", REDACTED_KEY) + ("[key]" if match[2] else "")
    quoting_input = re.match("Invalid (enum )?value|Object contains unknown field", text)
    return f"{path.removeprefix('.') or 'payload'}: {quoting_input[0] if quoting_input else text}"


# The arguments of tasks


class ArgumentCodec:
    """Converts the argument *name* of a task to JSON and back, by its annotation.

    Without one, which is ``Parameter.empty``, nothing would convert it back. So it must be JSON already.

    Raises:
        TypeError: The annotation is unsupported.
    """

    def __init__(self, name: str, annotation: Any) -> None:
        if mapped := next(filter(_is_mapped, union_classes(annotation)), None):
            raise TypeError(f"{mapped.__name__} is an ORM class: pass its primary key and load the row in the task")
        self._is_annotated = annotation is not inspect.Parameter.empty
        self.annotation = annotation = annotation if self._is_annotated else Any
        self._what = f"argument {name!r}"
        self._adapter = _make_adapter(annotation, name, **_TASK_CONFIG)
        # Shortcuts for the most common arguments.
        self._scalar_type = annotation if annotation in (int, str, bool, UUID) else None
        if annotation in (str | UUID, str | UUID | None):
            self._scalar_type = str  # pydantic would turn a string that looks like a UUID into one
        self._parse_uuid = _make_uuid_parser() if annotation is UUID else None

    def load(self, value: Any) -> Any:
        """Return the argument for a JSON value, or raise `PayloadMismatch`."""
        if type(value) is self._scalar_type:
            return value
        if self._parse_uuid is not None:
            try:
                return self._parse_uuid(value)
            except ValueError:
                pass  # the adapter describes the error without quoting the value
        return self._adapter.load(value)

    def convert(self, value: Any) -> tuple[Any, Any]:
        """Return *value* as JSON and as a value of the annotation. It may be given in either form, or in a mixture.

        Raises:
            PayloadError: It is invalid, or a worker would not restore it.
        """
        if type(value) is self._scalar_type:
            return _dump_scalar(value), value
        objects = self._find_objects(value)
        if any(map(_is_mapped, objects)):
            raise PayloadError(f"{self._what} has an ORM instance: pass its primary key and load the row in the task")
        if not self._is_annotated:
            self._require_json(value)
        try:
            try:
                expected = self._adapter.validate(value)  # not stored, because validators run again in the worker
            except PayloadMismatch as mismatch:
                expected = self._validate_json_form(value, mismatch)
                return self._normalize(self._round_trip(value), expected), expected
            trip = self._dump(value, objects, expected)
            if _has_built_models(value, expected):
                return self._normalize(trip, expected), expected
        except PayloadMismatch as error:
            raise PayloadError(f"invalid argument {error}") from None
        except RecursionError:
            raise _too_deep(self._what) from None
        return trip.stored, expected

    def _require_json(self, value: Any) -> None:
        for leaf in _iter_leaves(value, self._what):
            if not isinstance(leaf, str | int | float | None):
                raise PayloadError(
                    f"{self._what} would not arrive unchanged: {type(leaf).__name__} is not JSON;"
                    " annotate the parameter with its type, or with Any to get the JSON form"
                )

    def _validate_json_form(self, value: Any, mismatch: PayloadMismatch) -> Any:
        """Return the argument whose JSON form is *value*. If it is no JSON at all, raise the earlier *mismatch*."""
        is_json = type(value) in JSON_SCALARS or isinstance(value, dict | list | tuple)
        if not (is_json and isinstance(self._adapter, _PydanticAdapter)):
            raise mismatch
        try:
            text = _convert_and_encode(value, None, self._what, _dump_payload_model)
        except PayloadError:
            raise mismatch from None
        _check_keys(text, self._what)
        return self._adapter.validate_json_form(value, text)

    def _normalize(self, trip: _RoundTrip, expected: Any) -> Any:
        """Return the JSON that is stored for *expected* itself, if a worker gets the same from it as from *trip*."""
        with contextlib.suppress(Exception):  # a validator need not accept its own result
            normal = self._dump(expected, self._find_objects(expected), self._adapter.validate(expected))
            if _is_identical(normal.loaded, trip.loaded):
                return normal.stored
        return trip.stored

    def _dump(self, value: Any, objects: list[Any], expected: Any) -> _RoundTrip:
        if objects and isinstance(self._adapter, _PydanticAdapter):
            return self._dump_objects(self._adapter, value, expected)
        trip = self._round_trip(value)
        if objects or not is_equal(trip.loaded, expected):  # without models, equality is enough
            self._check(trip, value, expected)
        return trip

    def _dump_objects(self, adapter: _PydanticAdapter, value: Any, expected: Any) -> _RoundTrip:
        """Convert *value* without the unset fields that make no difference to what the worker rebuilds."""

        def without(omit: list[ModelField]) -> _RoundTrip:
            try:
                return self._check(self._round_trip(adapter.dump(value, omit, by_alias=True)), value, expected)
            except (PayloadMismatch, PayloadError):
                with contextlib.suppress(PayloadMismatch, PayloadError):  # a model does not read serialization aliases
                    return self._check(self._round_trip(adapter.dump(value, omit, by_alias=False)), value, expected)
                raise

        def is_enough(omit: list[ModelField], goal: Any) -> bool:
            with contextlib.suppress(PayloadMismatch, PayloadError):
                return _is_identical(without(omit).loaded, goal)
            return False

        unset = adapter.find_unset(value)
        with contextlib.suppress(PayloadMismatch, PayloadError):
            shortest = without(unset)
            if not unset or find_change(shortest.loaded, expected, _json_forms) is None:  # the usual case
                return shortest
        try:
            goal = without([]).loaded
        except (PayloadMismatch, PayloadError):  # a default need not be valid, as in `name: str = None`
            goal = without(unset).loaded
        if is_enough(unset, goal):
            return without(unset)
        # The worker needs some of them, such as a discriminator.
        omit: list[ModelField] = []
        for field in unset:
            if is_enough([*omit, field], goal):
                omit.append(field)
        return without(omit)

    def _round_trip(self, dumped: Any) -> _RoundTrip:
        text = _convert_and_encode(dumped, None, self._what, _dump_json_form)
        stored = _decode_like_jsonb(text) if "{" in text else json.loads(text)
        return _RoundTrip(stored, self.load(stored))

    def _check(self, trip: _RoundTrip, value: Any, expected: Any) -> _RoundTrip:
        """Return *trip*, or raise `PayloadError` if it has changed the *expected* argument."""
        change = find_change(expected, trip.loaded, _json_forms)
        # Validation itself may give another value each time, such as the generated id of a model given as a dict.
        if change and not find_change(expected, self._adapter.validate(value), _json_forms):
            raise _changed(self._what, change)
        return trip

    def _find_objects(self, value: Any) -> list[Any]:
        return [leaf for leaf in _iter_leaves(value, self._what) if not isinstance(leaf, _SCALARS)]


class _RoundTrip(NamedTuple):
    stored: Any
    loaded: Any
    """What a worker rebuilds from `stored`."""


def _has_built_models(value: Any, validated: Any) -> bool:
    """Return whether validation has built a model from its JSON form, which a model's own rules may allow."""
    if validated is value or is_equal(value, validated):
        return False
    return any(_is_model(type(part)) for part in walk(validated))


def _is_identical(first: Any, second: Any) -> bool:
    """Return whether two values are equal without any conversion, which would work in only one direction."""
    return not (find_change(first, second, _json_forms) or find_change(second, first, _json_forms))


def _sort_like_jsonb(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    return dict(sorted(pairs, key=lambda pair: (len(pair[0].encode()), pair[0])))


_decode_like_jsonb: Final = json.JSONDecoder(object_pairs_hook=_sort_like_jsonb).decode


# Results and the values of steps


class ReturnType:
    """Converts the results of a function to JSON, by its return annotation.

    Args:
        evaluate: Returns the annotation, or an exception. It is first called for a result, when more names exist.
    """

    def __init__(self, evaluate: Callable[[], Any]) -> None:
        self._evaluate = evaluate

    def dump(self, value: Any, *, is_json: bool) -> Any:
        """Return *value* in its JSON form, or unchanged if the annotation is unusable or does not match."""
        adapter = self._adapter
        if adapter is None or (is_json and not adapter.has_serializers):
            return value
        return adapter.dump_result(value)

    @cached_property
    def _adapter(self) -> _PydanticAdapter | None:
        annotation = self._evaluate()
        if isinstance(annotation, Exception) or annotation in (Any, object, NoneType, str, int, float, bool):
            return None
        try:
            adapter = _make_adapter(annotation, **_TASK_CONFIG)
        except TypeError:
            return None
        return adapter if isinstance(adapter, _PydanticAdapter) else None  # a Struct needs no annotation


class StepCodec:
    """Converts the result of a step to JSON and back, by the return annotation of its function.

    Args:
        annotation: The evaluated annotation, or the exception from evaluating it.
        encode: Returns the JSON form of a result as text.
        decode: Parses JSON text.
    """

    def __init__(self, annotation: Any, encode: Callable[[Any], str], decode: Loader) -> None:
        self._encode = encode
        self._decode = decode
        try:
            self._codec = _find_result_codec(annotation)
        except TypeError:  # it is not hashable
            self._codec = _find_result_codec.__wrapped__(annotation)

    def dump(self, value: Any) -> str:
        """Return the JSON form of *value*. If only the form of a task's argument restores it, return that instead."""
        if self._codec is None:
            return self._encode(value)
        with contextlib.suppress(Exception):  # a custom serializer may raise anything
            text = self._encode(value)
            if not _has_changed(value, self.load(text)[0]):
                return text
        with contextlib.suppress(Exception):  # and so may a validator
            text = self._encode(self._codec.convert(value)[0])
            if not _has_changed(value, self.load(text)[0]):
                return text
        return self._encode(value)

    def load(self, text: str) -> tuple[Any, str | None]:
        """Return the result for stored JSON *text*. If it does not fit, return the JSON form and what to change."""
        try:
            return (self._codec.load(self._decode(text)) if self._codec else self._decode(text)), None
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            reason = str(error) if isinstance(error, PayloadMismatch) else type(error).__name__  # no values
            problem = f"returns its JSON form, which does not fit the return annotation of its function ({reason})"
            return self._decode(text), f"{problem}; correct the annotation or the value"

    def describe_change(self, value: Any, loaded: Any) -> str | None:
        """Say what to change if the step returns *loaded*, and that is not the *value* of its function."""
        if not _has_changed(value, loaded):
            return None
        old, new = type(value).__name__, type(loaded).__name__
        change = f"a {new} instead of its function's {old}" if old != new else f"a {new} that has changed as JSON"
        if self._codec is None:
            return f"returns {change}; give the function a return annotation whose types are defined at module level"
        return f"returns {change}; make the function's return annotation name the exact types"


@lru_cache(maxsize=1024)
def _find_result_codec(annotation: Any) -> ArgumentCodec | None:
    if isinstance(annotation, Exception | TypeVar) or annotation in (Any, object):
        return None
    try:
        return ArgumentCodec("result", annotation)
    except TypeError:
        return None


def _has_changed(value: Any, copy: Any) -> bool:
    if is_equal(value, copy):
        return False
    # Objects that define no equality are compared by their attributes.
    return type(value) is not type(copy) or find_change(value, copy, lambda _: ()) is not None


def encode_result(value: Any, serializer: Serializer | None, return_type: ReturnType | None = None) -> str:
    """Return the JSON form of what a handler or a step has returned, as a string that ``jsonb`` accepts.

    Raises:
        PayloadError: The value cannot be stored, or only with the loss of a part.
    """
    what = "the result"
    try:
        plain = _encode(value, None, what)
    except (TypeError, PayloadError):
        plain = None
    dumped = value if return_type is None else return_type.dump(value, is_json=plain is not None)
    if plain is not None and dumped is value and serializer is None:
        text = plain
    else:
        text = _convert_and_encode(dumped, serializer, what, _dump_json_form)
    if plain is None:
        _check_lossless(value, text, what)
    _check_keys(plain or text, what)
    return text
