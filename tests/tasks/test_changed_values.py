"""An argument or a payload that would not arrive unchanged is rejected when the job is created."""

from __future__ import annotations

import traceback
from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic import AliasPath, BaseModel, Field, SecretStr

import sqlalchemy_brooq as brooq
from tests.support.task_values import (
    ID,
    PRIVATE,
    Excluded,
    Login,
    Named,
    Open,
    Placed,
    Private,
    ReadAlias,
    Rounded,
    Sparse,
    WriteAlias,
    task_for,
)


class Shipped(BaseModel):
    order: int


class PathAlias(BaseModel):
    dry_run: bool = Field(False, validation_alias=AliasPath("options", 0))


class Cents(BaseModel):
    amount: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


@dataclass(eq=False)
class Ticket:
    title: str
    id: UUID = field(init=False, default_factory=uuid4)


@dataclass
class Doubled:
    amount: int

    def __post_init__(self) -> None:
        self.amount *= 2


CHANGING_MODELS: dict[str, Any] = {
    "validation alias": ReadAlias.model_validate({"dryRun": True}),
    "alias path": PathAlias.model_validate({"options": [True]}),
    "excluded field": Excluded(token=PRIVATE),
    "private attribute": Private().with_token(),
    "extra that is not JSON": Open.model_validate({PRIVATE: {1}}),
    "bytes for Any": Open(data=PRIVATE.encode()),
    "NaN for Any": Open(data=float("nan")),
    "lossy serializer": Rounded(price=1.25),
    "validator that is not idempotent": Cents(amount=1),
    "secret": Login(password=SecretStr(PRIVATE)),
    "generated field without init": Ticket(PRIVATE),
    "post_init that is not idempotent": Doubled(1),
}


CHANGING: dict[str, tuple[Any, Any]] = {
    **{name: (type(model), model) for name, model in CHANGING_MODELS.items()},
    "nested": (dict[str, list[Excluded]], {PRIVATE: [Excluded(token=PRIVATE)]}),
    "other member of a union": (Placed | Shipped, Shipped(order=1)),
    "set for a union with a list": (list[int] | set[int], {1}),
    "string for a union with a number": (Decimal | str, "1"),
    "integer key": (Any, {1: PRIVATE}),
    "integer key for a union": (dict[str | int, str], {1: PRIVATE}),
    "colliding keys": (dict[int | str, str], {1: PRIVATE, "1": PRIVATE}),
    "ordered keys": (OrderedDict[str, int], OrderedDict(aa=1, z=2)),
    "unknown key of a TypedDict": (Named, {"name": "Ada", PRIVATE: PRIVATE}),
    "set in a Struct": (Sparse, Sparse(data={1})),
    "secret for Any": (Any, Login(password=SecretStr(PRIVATE))),
    "path for Any": (Any, Path(PRIVATE)),
    "time for Any": (Any, [time(1), timedelta(1)]),
}


@pytest.mark.parametrize(("annotation", "value"), CHANGING.values(), ids=CHANGING)
def test_argument_that_would_change_is_rejected(annotation: Any, value: Any) -> None:
    with pytest.raises(brooq.PayloadError) as caught:
        task_for(annotation, brooq.Queue()).job(value)

    assert PRIVATE not in "".join(traceback.format_exception(caught.value))


def test_model_without_equality_is_accepted() -> None:
    @dataclass(eq=False)
    class Note:
        title: str

    assert task_for(Note, brooq.Queue()).job(Note("a")).payload == {"value": {"title": "a"}}


def test_error_names_the_field() -> None:
    with pytest.raises(brooq.PayloadError, match=r"argument 'value' would not arrive unchanged at \[0\]\.dry_run"):
        task_for(list[ReadAlias], brooq.Queue()).job([CHANGING_MODELS["validation alias"]])


CHANGING_PAYLOADS = CHANGING_MODELS | {
    "serialization alias": WriteAlias(dry_run=True),
    "colliding keys": {"a": {1: PRIVATE, "1": PRIVATE}},
    "colliding converted keys": {ID: 1, str(ID): 2},
}


@pytest.mark.parametrize("payload", CHANGING_PAYLOADS.values(), ids=CHANGING_PAYLOADS)
def test_payload_that_would_change_is_rejected(payload: Any) -> None:
    with pytest.raises(brooq.PayloadError) as caught:
        brooq.Job("t", payload)

    assert PRIVATE not in "".join(traceback.format_exception(caught.value))
