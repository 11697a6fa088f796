"""Adapters for pydantic and msgspec, which validate a value by its annotation. Their errors do not quote the value."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from typing import Any, Final
from uuid import UUID

from sqlalchemy_brooq.errors import PayloadMismatch
from sqlalchemy_brooq.payload.compare import (
    REDACTED_KEY,
    ModelField,
    find_change,
    find_unset,
    has_unstored_fields,
    is_model,
    is_pydantic,
    is_struct,
    mark_as_set,
    walk,
)
from sqlalchemy_brooq.payload.forms import DUMP_OPTIONS, changed_error, json_forms
from sqlalchemy_brooq.payload.jsonb import get_items, iter_leaves
from sqlalchemy_brooq.util.signatures import union_classes

ANNOTATION_CONFIG: Final = {"ser_json_bytes": "base64", "val_json_bytes": "base64", "ser_json_inf_nan": "constants"}
"""pydantic's settings for arguments and results, which are converted by the annotations of a function."""

_MAX_PROBLEMS: Final = 20
_INPUT_CONTEXT: Final = frozenset({"error", "encoding_error", "unit", "value"})
"""The placeholders with which pydantic's messages quote a part of the input."""

Loader = Callable[[Any], Any]


def is_payload_type(annotation: Any) -> bool:
    """Return whether *annotation* is a model or a union of models, optionally with ``None``."""
    classes = union_classes(annotation)
    return bool(classes) and all(map(is_model, classes))


def make_loader(annotation: Any) -> Loader:
    """Return a function that converts a JSON value to *annotation*, or raises `PayloadMismatch`.

    Raises:
        TypeError: The annotation is unsupported, or refers to an undefined name.
    """
    return make_adapter(annotation).load


def make_uuid_parser() -> Loader:
    """Return a function that converts a JSON value to a UUID, or raises ``ValueError``."""
    import pydantic

    return pydantic.TypeAdapter(UUID).validator.validate_python  # several times faster than UUID()


def make_adapter(annotation: Any, root: str = "", **config: Any) -> PydanticAdapter | MsgspecAdapter:
    """Return the adapter for *annotation*. The paths in its error messages begin with *root*."""
    classes = union_classes(annotation)
    try:
        if classes and all(map(is_struct, classes)):
            return MsgspecAdapter(annotation, root)
        return PydanticAdapter(annotation, root, {"strict": True, **config})
    except Exception as error:
        # Only the first sentence: pydantic goes on to recommend settings that do not help with JSON.
        reason = re.split(r"\.\s|\n", str(error))[0]
        raise TypeError(f"unsupported payload type: {reason}") from error


class PydanticAdapter:
    """The adapter for every annotation except a msgspec ``Struct``."""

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
        """Convert a JSON value to the annotation, or raise `PayloadMismatch`."""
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
        """Validate the Python object *value* by the annotation and return the result, or raise `PayloadMismatch`."""
        return self._validate(self._object_adapter.validate_python, [value])

    def validate_json_form(self, value: Any, text: str) -> Any:
        """Like `validate`, for a *value* of which some or all parts are in their JSON form. *text* is its JSON."""
        loaded = self._validate(self._adapter.validate_json, f"[{text}]")
        # The JSON of a dataclass may include its fields with init=False, which would count as unknown keys.
        has_computed_fields = any(has_unstored_fields(type(part)) for part in walk(loaded))
        adapter = self._adapter if has_computed_fields else self._object_adapter
        if adapter is not self._adapter:
            self._validate(adapter.validate_json, f"[{text}]")
        if json.loads(text) == value:
            return loaded
        # The parts that are Python objects must match as they are: a UUID is not a str, although its JSON is.
        validate = partial(self._validate, partial(adapter.validate_python, strict=False), [value])
        expected = validate()
        change = find_change(expected, loaded, json_forms)
        # A default that differs in each validation, such as a generated ID, is no change. A dropped field always is.
        if change and (change.is_dropped or not find_change(expected, validate(), json_forms)):
            raise changed_error(f"argument {self._root!r}", change)
        return expected

    @cached_property
    def _object_adapter(self) -> Any:
        """The ``TypeAdapter`` that validates arguments when a job is created.

        It rejects unknown keys of a ``TypedDict`` or dataclass, which a worker would silently drop.
        """
        if self._declared.isdisjoint(("typed-dict", "dataclass")):
            return self._adapter
        annotation, config = self._annotation, self._config | {"extra": "forbid"}
        return type(self._adapter)(list[annotation], config=config)  # type: ignore[valid-type]

    def find_unset(self, value: Any) -> list[ModelField]:
        """Return the fields in *value* that `dump` can omit."""
        return find_unset(value) if "model" in self._declared else []

    def dump(self, value: Any, omit: list[ModelField], *, by_alias: bool) -> Any:
        """Return the JSON form of *value* without the fields *omit*, or *value* itself if that fails."""
        try:
            marked = mark_as_set(value, omit) if omit else value
            return self._dump(marked, by_alias=by_alias, exclude_unset=bool(omit))
        except (TypeError, ValueError):
            return value  # the message may quote a value; `encode_payload` reports the type that is not JSON

    def dump_result(self, value: Any, *, is_json: bool) -> Any:
        """Return the JSON form of *value*, or *value* itself if it does not match the annotation.

        Args:
            value: A result, which need not be rebuilt from its JSON.
            is_json: Whether *value* is JSON already. Only a custom serializer could then change it.
        """
        if is_json and "serialization" not in self._declared:
            return value
        if any(is_model(type(part)) and type(part).__name__ not in self._declared for part in walk(value)):
            return value  # it may be an instance of a subclass, whose own fields would be lost
        try:
            if "typed-dict" in self._declared:
                self.validate(value)  # dumping would drop the keys that a TypedDict does not declare
            return self._dump(value, round_trip=False, warnings="error")
        except (TypeError, ValueError):
            return value

    def _dump(self, value: Any, **options: Any) -> Any:
        return self._adapter.dump_python([value], **DUMP_OPTIONS | options)[0]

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
            for _, item in get_items(schema):
                _check_loadable(item, definitions)


def _iter_declared_names(schema: Any) -> Iterator[str]:
    """Yield the strings in a pydantic schema, which include all field names, aliases, class names and union tags."""
    for leaf in iter_leaves(schema, "the payload type"):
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


class MsgspecAdapter:
    """The adapter for a msgspec ``Struct``, or a union of them."""

    def __init__(self, annotation: Any, root: str) -> None:
        self._msgspec = sys.modules["msgspec"]
        self._msgspec.json.Decoder(annotation)  # raises if the type is unsupported
        self._annotation = annotation
        self._root = root

    def load(self, value: Any) -> Any:
        """Convert a JSON value to the annotation, or raise `PayloadMismatch`."""
        try:
            return self._msgspec.convert(value, self._annotation, str_keys=True)
        except self._msgspec.ValidationError as error:
            problem = _format_msgspec_error(str(error), self._root)
        raise PayloadMismatch(problem)


def _format_msgspec_error(text: str, path: str) -> str:
    """Reformat a message such as "Expected `int`, got `str` - at `$.items[0].price`" as ``path: message``."""
    # Without the first test, a failing match would take quadratic time.
    if text.endswith("`") and (match := re.fullmatch(r"(.*) - at (`key` in )?`\$(.*)`", text, re.DOTALL)):
        text, path = match[1], path + match[3].replace("[...]", REDACTED_KEY) + ("[key]" if match[2] else "")
    quoting_input = re.match("Invalid (enum )?value|Object contains unknown field", text)
    return f"{path.removeprefix('.') or 'payload'}: {quoting_input[0] if quoting_input else text}"
