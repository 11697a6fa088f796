"""Types of payloads, in every form that an annotation may have."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import (
    Generic,
    TypedDict,
    TypeVar,
)

import typing_extensions

T = TypeVar("T")
Bounded = TypeVar("Bounded", bound=int)
Constrained = TypeVar("Constrained", int, str)
Many = typing_extensions.TypeAliasType("Many", list[T], type_params=(T,))


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


class Odd(Enum):
    PAIR = (1, 2)


@dataclass
class Line:
    sku: str
    price: float


Lines = typing_extensions.TypeAliasType("Lines", list[Line])


@dataclass(frozen=True)
class Box(Generic[T]):
    content: T
    more: tuple[T, ...] = ()


Functional = TypedDict("Functional", {"order-id": int})
