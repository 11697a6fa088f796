"""A Celery message as the payload of a job.

Its parts are stored as JSON text, because ``jsonb`` reorders keys, rewrites some numbers and rejects NUL.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Self

from kombu import serialization

from sqlalchemy_brooq.contrib.celery.internals import Request, hostname
from sqlalchemy_brooq.states import CELERY_MESSAGE

TASK_ID: Final = "celery_task_id"
"""The key in the payload by which ``revoke`` finds a job."""
STARTED: Final = "celery_started"
"""The key in ``meta`` that is true from the start of a task until the job waits for its retry."""
REVOKED: Final = "celery_revoked"
"""The key in ``meta`` that ``revoke`` sets. A running task finishes, but does not start again."""
_CONTENT_TYPE: Final = "application/json"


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

    @classmethod
    def encode(cls, queue: str, body: Any, headers: dict[str, Any], properties: dict[str, Any]) -> Self:
        """Serialize what Celery would publish, or raise kombu's ``EncodeError``."""
        args, kwargs, canvas = body
        options = _dumps([headers, properties, canvas])
        return cls(headers["task"], str(headers["id"]), queue, _dumps([args, kwargs]), options)

    @classmethod
    def from_payload(cls, payload: Any) -> Self:
        """Read the result of `to_payload`."""
        parts = payload[CELERY_MESSAGE]
        return cls(payload["task"], payload[TASK_ID], payload["queue"], parts["arguments"], parts["options"])

    def to_payload(self) -> dict[str, Any]:
        """Return the payload of a job."""
        parts = {"arguments": self.arguments, "options": self.options}
        return {"task": self.task, TASK_ID: self.task_id, "queue": self.queue, CELERY_MESSAGE: parts}

    def to_request(self, *, redelivered: bool = False) -> Request:
        """Return the request that Celery's worker would build."""
        args, kwargs = _loads(self.arguments)
        headers, properties, canvas = _loads(self.options)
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
            "hostname": hostname(),
            "is_eager": False,
        }


def _dumps(value: Any) -> str:
    _, _, text = serialization.dumps(value, "json")
    return text.decode() if isinstance(text, bytes) else str(text)


def _loads(text: str) -> Any:
    return serialization.loads(text, _CONTENT_TYPE, "utf-8", accept=[_CONTENT_TYPE])
