"""Types of arguments and results, and a task for any annotation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Annotated, Any
from uuid import UUID

import msgspec
import pydantic
from pydantic import BaseModel, Field, SecretStr
from typing_extensions import TypedDict

import sqlalchemy_brooq as brooq

PRIVATE = "hunter2"


class Color(Enum):
    RED = "red"


class Login(BaseModel):
    password: SecretStr


def task_for(annotation: Any, queue: brooq.Queue, receive: Callable[[Any], None] = print) -> brooq.Task[..., None]:
    def function(value: Any) -> None:
        receive(value)

    function.__annotations__ = {} if annotation is None else {"value": annotation}
    return queue.task(f"t{len(queue.topics)}")(function)


ID = UUID(int=7)


class Address(BaseModel):
    city: str | None = None
    street: str | None = None


class Placed(BaseModel):
    order: int


class Canceled(Placed):
    reason: str = "late"


class ReadAlias(BaseModel):
    dry_run: bool = Field(False, validation_alias="dryRun")


class WriteAlias(BaseModel):
    dry_run: bool = Field(False, serialization_alias="dryRun")


class Excluded(BaseModel):
    token: str = Field("", exclude=True)


class Private(BaseModel):
    _token: str = ""

    def with_token(self) -> Private:
        self._token = PRIVATE
        return self


class Open(BaseModel, extra="allow"):
    data: Any = None


class Square(BaseModel, extra="forbid"):
    side: int

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def area(self) -> int:
        return self.side**2


class Rounded(BaseModel):
    price: Annotated[float, pydantic.PlainSerializer(lambda price: round(price, 1))]


class Sparse(msgspec.Struct, rename="camel", omit_defaults=True):
    full_name: str | msgspec.UnsetType | None = msgspec.UNSET
    retries: int = 3
    data: Any = None


@dataclass(eq=False)
class Line:
    quantity: int
    total: int = field(init=False)

    def __post_init__(self) -> None:
        self.total = self.quantity * 5


class Named(TypedDict):
    name: str
