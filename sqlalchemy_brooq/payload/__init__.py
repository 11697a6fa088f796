"""Conversion between the application's values and ``jsonb``: payloads, the arguments of tasks, and results.

A *model* is a dataclass, a ``TypedDict``, a pydantic model or a msgspec ``Struct``. pydantic is imported only when a
model or an annotation is first used, and msgspec only by the application.

Payloads may contain secrets, so their values never appear in error messages or chained exceptions.
"""

from __future__ import annotations

from sqlalchemy_brooq.payload.adapters import is_payload_type, make_loader
from sqlalchemy_brooq.payload.codec import Codec
from sqlalchemy_brooq.payload.forms import has_masked_secret
from sqlalchemy_brooq.payload.jsonb import MAX_DEPTH, Serializer
from sqlalchemy_brooq.payload.payloads import EMPTY, copy_payload, encode_payload
from sqlalchemy_brooq.payload.results import ReturnType, StepCodec, encode_result

__all__ = [
    "EMPTY",
    "MAX_DEPTH",
    "Codec",
    "ReturnType",
    "Serializer",
    "StepCodec",
    "copy_payload",
    "encode_payload",
    "encode_result",
    "has_masked_secret",
    "is_payload_type",
    "make_loader",
]
