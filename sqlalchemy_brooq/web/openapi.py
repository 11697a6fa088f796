"""A blueprint that derives validation, serialization and an OpenAPI 3.1 document from the type hints of its views."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import Any, Final, NoReturn, TypeVar, get_origin, get_type_hints
from urllib.parse import parse_qs

from flask import Blueprint, Response, request
from pydantic import BaseModel, TypeAdapter
from pydantic.alias_generators import to_camel
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode, JsonSchemaValue
from pydantic_core import core_schema
from werkzeug.exceptions import BadRequest, UnsupportedMediaType

from sqlalchemy_brooq import __version__
from sqlalchemy_brooq.admin.jobs import InvalidQuery
from sqlalchemy_brooq.admin.redact import OMITTED, to_json
from sqlalchemy_brooq.web.errors import PROBLEM_JSON
from sqlalchemy_brooq.web.schemas import Problem, RequestModel, validate

_ViewT = TypeVar("_ViewT", bound=Callable[..., object])

_JSON: Final = "application/json"
_MAX_QUERY_PARAMETERS: Final = 200
_PATH_PARAMETERS: Final = {
    "id": {"type": "string", "format": "uuid"},
    "topic": {"type": "string", "pattern": "^[a-z0-9][a-z0-9._-]{0,254}$"},
    "name": {"type": "string", "pattern": r"^[^/\x00][^\x00]*$"},
}


class ApiBlueprint(Blueprint):
    """The routes under ``/api``."""

    def __init__(self) -> None:
        super().__init__("api", __name__, url_prefix="/api")
        self._operations: list[_Operation] = []

    def operation(self, method: str, path: str) -> Callable[[_ViewT], _ViewT]:
        """Register a view. Its docstring becomes the summary, and its return type the response schema.

        The view may take the arguments ``params`` (the query string) and ``body``, annotated with request models, and
        ``job_id``, ``topic`` or ``name`` if *path* contains ``{id}``, ``{topic}`` or ``{name}``. If ``body`` has a
        default, a request may omit it.
        """

        def register(view: _ViewT) -> _ViewT:
            operation = _Operation(method, path, view)
            self._operations.append(operation)
            rule = path.format(id="<uuid:job_id>", topic="<topic>", name="<path:name>")
            self.add_url_rule(rule, view.__name__, operation.handle, methods=[method])
            return view

        return register

    def build_document(self, root_path: str) -> dict[str, Any]:
        """Return the OpenAPI document for an application mounted at *root_path*."""
        schemas: dict[str, Any] = {}
        paths: dict[str, Any] = {}
        for operation in self._operations:
            paths.setdefault(f"/api{operation.path}", {})[operation.method.lower()] = operation.describe(schemas)
        schemas["Problem"] = _json_schema(Problem, "serialization", schemas)
        return {
            "openapi": "3.1.0",
            "info": {
                "title": "sqlalchemy-brooq",
                "version": __version__,
                "summary": "Inspect, cancel and replay background jobs.",
                "license": {"name": "MIT", "identifier": "MIT"},
            },
            "servers": [{"url": root_path or "/"}],
            "security": [{"bearer": []}],
            "paths": paths,
            "components": {"securitySchemes": {"bearer": {"type": "http", "scheme": "bearer"}}, "schemas": schemas},
        }


class _Operation:
    def __init__(self, method: str, path: str, view: Callable[..., object]) -> None:
        self.method = method
        self.path = path
        self._view = view
        self._types = get_type_hints(view)
        self._params_model = self._types.get("params", RequestModel)
        body = inspect.signature(view).parameters.get("body")
        self._requires_body = body is not None and body.default is body.empty

    def handle(self, **arguments: object) -> Response:
        params = validate(self._params_model, _read_query_string(self._params_model))
        if "params" in self._types:
            arguments["params"] = params
        if "body" in self._types and (self._requires_body or request.get_data()):
            arguments["body"] = validate(self._types["body"], _read_body())
        result = self._view(**arguments)
        # Not model_dump(), which cannot embed a `RawJson`.
        return Response(to_json(dict(result) if isinstance(result, BaseModel) else result) + "\n", mimetype=_JSON)

    def describe(self, schemas: dict[str, Any]) -> dict[str, Any]:
        operation: dict[str, Any] = {"operationId": to_camel(self._view.__name__), "summary": self._view.__doc__}
        operation["parameters"] = list(_describe_query_string(self._params_model, schemas))
        errors = [401, 403, 422, 503]
        if self.method == "POST":
            errors.append(409)
        for name, schema in _PATH_PARAMETERS.items():
            if f"{{{name}}}" in self.path:
                operation["parameters"].append({"name": name, "in": "path", "required": True, "schema": schema})
                errors.append(404)
        if "body" in self._types:
            body = {_JSON: {"schema": _json_schema(self._types["body"], "validation", schemas)}}
            operation["requestBody"] = {"required": self._requires_body, "content": body}
            errors += [400, 413, 415]
        success = {_JSON: {"schema": _json_schema(self._types["return"], "serialization", schemas)}}
        problem = {PROBLEM_JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}}
        operation["responses"] = {
            str(code): {"description": HTTPStatus(code).phrase, "content": problem if code in errors else success}
            for code in (200, *sorted(errors))
        }
        return operation


class _SchemaGenerator(GenerateJsonSchema):
    """Describes optional request fields as not nullable, to match `RequestModel`."""

    def nullable_schema(self, schema: core_schema.NullableSchema) -> JsonSchemaValue:
        return self.generate_inner(schema["schema"]) if self.mode == "validation" else super().nullable_schema(schema)

    def field_is_required(self, field: Any, total: bool) -> bool:
        if field["type"] == "dataclass-field":  # a response also has the fields with an ordinary default
            return field["schema"].get("default") is not OMITTED
        return super().field_is_required(field, total)

    def default_schema(self, schema: core_schema.WithDefaultSchema) -> JsonSchemaValue:
        has_default = self.mode == "validation" and schema.get("default")
        return super().default_schema(schema) if has_default else self.generate_inner(schema["schema"])


def _json_schema(annotation: Any, mode: JsonSchemaMode, schemas: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a type, and add the definitions that it references to *schemas*."""
    schema = TypeAdapter(annotation).json_schema(
        mode=mode, ref_template="#/components/schemas/{model}", schema_generator=_SchemaGenerator
    )
    schemas.update(schema.pop("$defs", {}))
    return schema


def _describe_query_string(model: type[BaseModel], schemas: dict[str, Any]) -> Iterator[dict[str, Any]]:
    parameters = _json_schema(model, "validation", schemas)
    for name, schema in parameters["properties"].items():
        if name == "payload":  # sent as one payload.PATH parameter per path
            pattern = schema.pop("propertyNames")["pattern"].replace("^", "^payload[.]", 1)
            schema.update(patternProperties={pattern: schema["additionalProperties"]}, additionalProperties=False)
        yield {
            "name": name,
            "in": "query",
            "description": schema.pop("description"),
            "required": name in parameters.get("required", ()),
            "schema": schema,
            "explode": True,
        }


def _read_query_string(model: type[BaseModel]) -> dict[str, object]:
    # request.args would silently accept invalid UTF-8.
    try:
        query_string = request.query_string.decode("ascii")
        params = parse_qs(query_string, keep_blank_values=True, errors="strict", max_num_fields=_MAX_QUERY_PARAMETERS)
    except UnicodeDecodeError:
        raise InvalidQuery("The query string must be percent-encoded UTF-8") from None
    except ValueError:
        raise InvalidQuery(f"The query string has more than {_MAX_QUERY_PARAMETERS} parameters") from None
    lists = {field.alias or name for name, field in model.model_fields.items() if get_origin(field.annotation) is list}
    data: dict[str, object] = {}
    payload = {}
    for name, values in params.items():
        if len(values) > 1 and name not in lists:
            raise InvalidQuery(f"{name:.80}: Parameter cannot be repeated")
        if name.startswith("payload."):
            payload[name.removeprefix("payload.")] = values[0]
        else:
            data[name] = values if name in lists else values[0]
    return {"payload": payload, **data} if payload else data


def _read_body() -> object:
    if request.mimetype != _JSON:
        raise UnsupportedMediaType(f"Content-Type must be {_JSON}.")
    try:
        return json.loads(request.get_data(), parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"The body is not valid JSON: {error}") from None


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not allowed")
