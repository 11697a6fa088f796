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
from functools import cache, lru_cache, partial
from types import NoneType, UnionType
from typing import Annotated, Any, Final, NewType, Union, get_args, get_origin
from uuid import UUID

from sqlalchemy_brooq.errors import InvalidPayload, PayloadError
from sqlalchemy_brooq.util.compat import dump_json

MAX_DEPTH: Final = 500
"""The maximum nesting depth. Python's JSON decoder, which workers use, fails just below 1,000 levels."""
MAX_SIZE: Final = 2**28 - 1
"""The maximum size of a ``jsonb`` value, in bytes."""
EMPTY: Final = object()
"""The default of a ``payload`` argument, as ``None`` is a valid payload."""

_NUL_ESCAPE: Final = re.compile(r"(?<!\\)(?:\\\\)*\\u0000")
_SURROGATE_ESCAPE: Final = re.compile(r"(?<!\\)(?:\\\\)*\\u[dD][89a-fA-F]")
_STRING_OR_BRACKET: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|([\[\]{}])')
_CONVERTED: Final = (UUID, date, Decimal, Enum)
"""The types that are converted to JSON in any payload. ``date`` includes ``datetime``."""
_SCALARS: Final = (str, int, float, NoneType, *_CONVERTED)
_SECRET_MASK: Final = '"**********"'  # noqa: S105 - what pydantic writes for a SecretStr
_DUMP_OPTIONS: Final[dict[str, Any]] = {"mode": "json", "by_alias": True, "round_trip": True, "warnings": False}
_MAX_FLAT_CHARS: Final = 1_000
_MAX_FLAT_BITS: Final = 64
_MAX_PROBLEMS: Final = 20
_REDACTED_KEY: Final = "[…]"
_INPUT_CONTEXT: Final = frozenset({"error", "encoding_error", "unit", "value"})
"""The placeholders with which pydantic's messages quote a part of the input."""

Serializer = Callable[[Any], str | bytes]
Loader = Callable[[Any], Any]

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
        return _raw_decode(_encode(payload, None, "the payload"))[0]
    except TypeError:
        leaves = list(_iter_leaves(payload, "the payload"))
    if any(map(_is_convertible, leaves)):
        return copy_payload(_convert(payload, "the payload"))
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
    try:
        return _encode(payload, serializer, what)
    except TypeError as error:
        if any(map(_is_convertible, _iter_leaves(payload, what))):
            return encode_payload(_convert(payload, what), serializer, what)
        path = ".".join(_find_unserializable(payload, serializer or dump_json))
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
        text = _check_serializer_output(serializer(payload)) if serializer else dump_json(payload)
    except TypeError:
        raise
    except RecursionError as error:
        raise _too_deep(what) from error
    except Exception as error:
        raise PayloadError(f"{what} is not JSON: {error}") from error
    return _check_jsonb(text, what)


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
            text = dump_json(json.loads(text))  # joins the valid pairs, so that only lone surrogates fail below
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


def union_classes(annotation: Any) -> list[Any]:
    """Return the classes other than ``None`` that *annotation* allows, looking through ``Annotated`` and aliases."""
    origin = get_origin(annotation) or annotation
    if origin in (Union, UnionType):
        return [cls for member in get_args(annotation) for cls in union_classes(member)]
    if origin is Annotated:
        return union_classes(annotation.__origin__)
    if isinstance(origin, NewType):
        return union_classes(origin.__supertype__)
    if type(origin).__name__ == "TypeAliasType":  # from typing or typing_extensions
        return union_classes(origin.__value__)
    return [] if origin is NoneType else [origin]


def _is_convertible(value: Any) -> bool:
    return isinstance(value, _CONVERTED) or _is_model(type(value))


def _is_model(cls: Any) -> bool:
    # typing.is_typeddict() does not recognize the TypedDict of typing_extensions.
    return is_dataclass(cls) or hasattr(cls, "__required_keys__") or _is_pydantic(cls) or _is_struct(cls)


def _is_pydantic(cls: Any) -> bool:
    return hasattr(cls, "__pydantic_validator__")


def _is_struct(cls: Any) -> bool:
    return hasattr(cls, "__struct_fields__")


def _is_mapped(value: Any) -> bool:
    return hasattr(value, "__mapper__")


def _is_sqlmodel_table(cls: Any) -> bool:
    """Such a model skips validation, and serializes as empty once a commit has expired it."""
    return _is_pydantic(cls) and _is_mapped(cls)


# Converting models to JSON


def _convert(payload: Any, what: str) -> Any:
    try:
        return _dump(payload, _dump_scalar)
    except RecursionError:
        raise _too_deep(what) from None


def _dump_scalar(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, date):
        return value.isoformat()
    return str(value) if isinstance(value, UUID | Decimal) else value


def _dump(value: Any, scalar: Callable[[Any], Any] = lambda value: value) -> Any:
    cls: Any = type(value)
    if isinstance(value, dict):
        return {scalar(key): _dump(item, scalar) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_dump(item, scalar) for item in value]
    if not _is_model(cls):
        return scalar(value)
    if _is_sqlmodel_table(cls):
        raise PayloadError(f"{cls.__name__} is a table model: enqueue its primary key instead")
    if is_dataclass(value) and not _is_pydantic(cls):
        return {name: _dump_field(getattr(value, name)) for name in _stored_fields(cls)}
    try:
        if _is_struct(cls):
            return sys.modules["msgspec"].to_builtins(value, str_keys=True)
        return _pydantic_dumper()(value)
    except (TypeError, ValueError) as error:
        reason = type(error).__name__  # its message, like pydantic's warnings, may quote a value
    raise PayloadError(f"{cls.__name__} cannot be converted to JSON: {reason}")


@lru_cache
def _stored_fields(cls: Any) -> tuple[str, ...]:
    """Return the fields to store for a dataclass, after checking that a worker can rebuild it from them."""
    names = tuple(field.name for field in fields(cls) if field.init)
    for name in cls.__dataclass_fields__.keys() - names:
        parameter = inspect.signature(cls).parameters.get(name)
        if parameter and parameter.default is parameter.empty:
            raise PayloadError(f"{cls.__name__} requires {name!r}, which is not stored: make it a regular field")
    return names


def _dump_field(value: Any) -> Any:
    value = _dump(value)
    try:
        return _pydantic_dumper()(value)
    except (TypeError, ValueError):
        return value  # the engine's serializer may support it


@cache
def _pydantic_dumper() -> Callable[[Any], Any]:
    import pydantic

    # NaN is kept so that it is rejected; by default it would silently become null.
    adapter: Any = pydantic.TypeAdapter(Any, config={"ser_json_inf_nan": "constants"})
    return partial(adapter.dump_python, **_DUMP_OPTIONS)


# Converting JSON to models


def make_loader(annotation: Any) -> Loader:
    """Return a function that converts a JSON value to *annotation*, or raises `InvalidPayload`.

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
    if table := next(filter(_is_sqlmodel_table, classes), None):
        raise TypeError(f"{table.__name__} is a table model: enqueue its primary key and load the row in the handler")
    try:
        if classes and all(map(_is_struct, classes)):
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
        self._root = root
        self._core = pydantic_core

    def load(self, value: Any) -> Any:
        try:
            # to_json() is several times faster, but would also accept what is not JSON.
            text = self._core.to_json([value]) if type(value) in (str, int) else json.dumps([value])
        except RecursionError:
            raise InvalidPayload("payload: nested too deeply") from None
        except TypeError:  # the engine's json_deserializer has produced other types
            return self._validate(partial(self._adapter.validate_python, strict=False), [value])
        # Strict mode accepts a string for a date only in JSON.
        return self._validate(self._adapter.validator.validate_json, text)

    def dump(self, value: Any, *, is_plain: bool) -> Any:
        """Validate *value*, and convert it to what `encode_payload` accepts, unless it *is_plain* already."""
        self._validate(self._adapter.validate_python, [value])  # not the result: validators run again in the worker
        if not is_plain:
            # The message may quote a value. `encode_payload` reports the type that is not JSON.
            with contextlib.suppress(TypeError, ValueError):
                return self._adapter.dump_python([value], **_DUMP_OPTIONS)[0]
        return value

    def _validate(self, validate: Callable[[Any], Any], values: Any) -> Any:
        try:
            return validate(values)[0]
        except RecursionError:
            problems = ["payload: nested too deeply"]
        except self._core.ValidationError as error:
            problems = [_format_error(each, self._declared, self._root) for each in error.errors()[:_MAX_PROBLEMS]]
            if omitted := error.error_count() - len(problems):
                problems.append(f"and {omitted} more")
        raise InvalidPayload(*problems)  # outside the except block, so that the original is not chained


def _check_loadable(schema: Any, definitions: dict[str, Any]) -> None:
    """Raise `TypeError` for field types that pydantic accepts, but cannot load from JSON."""
    match schema:
        case {"type": "function-before" | "function-wrap"} | {"init": False}:
            pass  # converted by a validator, or not loaded
        case {"type": "model" | "dataclass", "cls": cls} if _is_pydantic(cls):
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
            path += f".{step}" if step in declared else _REDACTED_KEY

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
        raise InvalidPayload(problem)


def _format_msgspec_error(text: str, path: str) -> str:
    """Reformat a message such as "Expected `int`, got `str` - at `$.items[0].price`" as ``path: message``."""
    # Without the first test, a failing match would take quadratic time.
    if text.endswith("`") and (match := re.fullmatch(r"(.*) - at (`key` in )?`\$(.*)`", text, re.DOTALL)):
        text, path = match[1], path + match[3].replace("[...]", _REDACTED_KEY) + ("[key]" if match[2] else "")
    quoting_input = re.match("Invalid (enum )?value|Object contains unknown field", text)
    return f"{path.removeprefix('.') or 'payload'}: {quoting_input[0] if quoting_input else text}"


# The arguments of tasks


class ArgumentCodec:
    """Converts the argument *name* of a task to JSON and back, by its annotation.

    Raises:
        TypeError: The annotation is unsupported.
    """

    def __init__(self, name: str, annotation: Any) -> None:
        if mapped := next(filter(_is_mapped, union_classes(annotation)), None):
            raise TypeError(f"{mapped.__name__} is an ORM class: pass its primary key and load the row in the task")
        self._what = f"argument {name!r}"
        self._adapter = _make_adapter(
            annotation, name, ser_json_bytes="base64", val_json_bytes="base64", ser_json_inf_nan="constants"
        )
        # Shortcuts for the most common arguments.
        self._scalar_type = annotation if annotation in (int, str, bool, UUID) else None
        self._parse_uuid = _make_uuid_parser() if annotation is UUID else None

    def load(self, value: Any) -> Any:
        """Return the argument for a JSON value, or raise `InvalidPayload`."""
        if type(value) is self._scalar_type:
            return value
        if self._parse_uuid is not None:
            try:
                return self._parse_uuid(value)
            except ValueError:
                pass  # the adapter describes the error without quoting the value
        return self._adapter.load(value)

    def dump(self, value: Any) -> Any:
        """Return *value* as JSON, or raise `PayloadError` if a worker could not restore it."""
        if type(value) is self._scalar_type:
            return _dump_scalar(value)
        objects = self._find_objects(value)
        if any(map(_is_mapped, objects)):
            raise PayloadError(f"{self._what} has an ORM instance: pass its primary key and load the row in the task")
        try:
            adapter = self._adapter
            dumped = adapter.dump(value, is_plain=not objects) if isinstance(adapter, _PydanticAdapter) else value
            text = encode_payload(dumped, what=self._what)
            loaded = self.load(stored := json.loads(text))
        except InvalidPayload as error:
            raise PayloadError(f"invalid argument {error}") from None
        if objects and _SECRET_MASK in text and loaded != value:
            raise PayloadError(f"{self._what} has a secret that would be stored as asterisks: pass a str instead")
        if objects and len(self._find_objects(loaded)) < len(objects):
            encode_payload(value, what=self._what)  # no annotation restores them, so the rules of any payload apply
        return stored

    def _find_objects(self, value: Any) -> list[Any]:
        return [leaf for leaf in _iter_leaves(value, self._what) if not isinstance(leaf, _SCALARS)]
