"""A Celery message as the payload of a job.

Its parts are stored as JSON text, because ``jsonb`` reorders keys, rewrites some numbers and rejects NUL. The
dashboard cannot mask single fields in that text, so it hides all of it. For operators, the payload also has a copy of
the arguments by name, like that of a native task.
"""

from __future__ import annotations

import inspect
import json
from dataclasses import dataclass, field, replace
from typing import Any, Final, Self

from kombu import serialization
from kombu.utils import json as kombu_json

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.celery_support import OPAQUE_KEY, to_jsonb
from sqlalchemy_brooq.contrib.celery import internals

CONTENT_TYPE: Final = "application/json"
"""The content type of all messages. kombu chooses the decoder by it, so the name of the serializer is not stored."""
TASK_ID: Final = "celery_task_id"
"""The key in the payload by which ``revoke`` finds a job."""
STARTED: Final = "celery_started"
"""The key in ``meta`` that is true from the start of a task until the job waits for its retry."""
REVOKED: Final = "celery_revoked"
"""The key in ``meta`` that ``revoke`` sets. A running task finishes, but does not start again."""
_TASK: Final = "celery_task"
_QUEUE: Final = "celery_queue"


@dataclass(frozen=True, slots=True)
class Message:
    """One call of a task."""

    task: str
    task_id: str
    queue: str
    arguments: str
    """``[args, kwargs]`` as JSON text."""
    options: str
    """``[headers, properties, canvas]`` as JSON text. A retry replaces these."""
    shown: dict[str, Any] = field(default_factory=dict)
    """The arguments that operators see, by name."""

    @classmethod
    def encode(
        cls, queue: str, body: Any, headers: dict[str, Any], properties: dict[str, Any], serializer: str
    ) -> Self:
        """Serialize what Celery would publish, or raise kombu's ``EncodeError``.

        As with a broker, the application's *serializer* sees only the *body*.
        """
        args, kwargs, canvas = body
        options = f"[{kombu_json.dumps(headers)}, {kombu_json.dumps(properties)}, {_dumps(canvas, serializer)}]"
        return cls(headers["task"], str(headers["id"]), queue, _dumps([list(args), kwargs], serializer), options)

    @classmethod
    def from_payload(cls, payload: Any) -> Self:
        """Read the result of `to_payload`."""
        parts = payload[OPAQUE_KEY]
        shown = {key: value for key, value in payload.items() if key not in (_TASK, TASK_ID, _QUEUE, OPAQUE_KEY)}
        return cls(payload[_TASK], payload[TASK_ID], payload[_QUEUE], parts["arguments"], parts["options"], shown)

    def with_shown_arguments(self, task: Any) -> Self:
        """Return a copy whose `shown` has the arguments by name, as far as their names are known.

        *task* is ``None`` if this process does not know the task. Then only keyword arguments are shown.
        """
        if self.task.startswith("celery."):  # Celery's own tasks pass on the arguments of others, without names
            return self
        match json.loads(self.arguments, parse_constant=str, object_hook=_hide_signature):
            case [list(args), dict(kwargs)]:
                shown = {**_name_positional(task, args, kwargs), **kwargs}
            case _:  # the application's serializer has wrapped them
                return self
        try:
            to_jsonb(shown, None, "the arguments")
        except brooq.PayloadError:
            return self
        return replace(self, shown=shown)

    def to_payload(self) -> dict[str, Any]:
        """Return the payload of a job."""
        parts = {"arguments": self.arguments, "options": self.options}
        return {**self.shown, _TASK: self.task, TASK_ID: self.task_id, _QUEUE: self.queue, OPAQUE_KEY: parts}

    def to_request(self, *, redelivered: bool = False) -> internals.Request:
        """Return the request that Celery's worker would build."""
        args, kwargs = _loads(self.arguments)
        headers, properties, canvas = _load_options(self.options)
        delivery_info = {
            "exchange": "",
            "routing_key": self.queue,
            "priority": properties.get("priority"),
            "redelivered": redelivered,
        }
        return {
            **headers,
            **canvas,
            "args": args,
            "kwargs": kwargs,
            "properties": properties,
            "reply_to": properties.get("reply_to"),
            "correlation_id": properties.get("correlation_id"),
            "delivery_info": delivery_info,
            "hostname": internals.hostname(),
            "is_eager": False,
        }


def _name_positional(task: Any, args: list[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the positional *args* by parameter name, or an empty dict if the names are uncertain.

    The dashboard masks values by name, so a secret under the wrong name would be shown.
    """
    if task is None:
        return {}
    signature = inspect.signature(task.run)
    may_be_shifted = internals.may_add_arguments(task) and _accepts(signature, [None, *args], kwargs)
    if may_be_shifted or not _accepts(signature, args, kwargs):
        return {}
    names = [name for name, each in signature.parameters.items() if each.kind <= each.POSITIONAL_OR_KEYWORD]
    return dict(zip(names, args, strict=False))


def _accepts(signature: inspect.Signature, args: list[Any], kwargs: dict[str, Any]) -> bool:
    try:
        signature.bind(*args, **kwargs)
    except TypeError:
        return False
    return True


def _hide_signature(value: dict[str, Any]) -> dict[str, Any]:
    """Reduce an argument that is a Celery signature to its task, because its own arguments have no names."""
    return {"task": value.get("task")} if "subtask_type" in value else value


def _dumps(value: Any, serializer: str) -> str:
    _, _, text = serialization.dumps(value, serializer)
    return text.decode() if isinstance(text, bytes) else str(text)


def _loads(text: str) -> Any:
    return serialization.loads(text.encode(), CONTENT_TYPE, "utf-8", accept=[CONTENT_TYPE])


def _load_options(text: str) -> tuple[Any, Any, Any]:
    """Read `Message.options`. Only the last of its three objects is for the application's decoder."""
    decoder, end = json.JSONDecoder(), 0
    for _ in range(2):
        _, end = decoder.raw_decode(text, text.index("{", end))
    headers, properties = kombu_json.loads(f"{text[:end]}]")
    return headers, properties, _loads(text[end:].lstrip(", ").removesuffix("]"))
