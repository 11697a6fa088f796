"""The static types of steps."""

from __future__ import annotations

from typing import assert_type
from uuid import UUID

import sqlalchemy_brooq as brooq


def count(text: str) -> int:
    return len(text)


async def fetch(url: str) -> bytes:
    return url.encode()


async def handle(claim: brooq.Claim) -> None:
    assert_type(claim.original_id, UUID)
    assert_type(claim.step("a", count, "text"), int)
    assert_type(await claim.astep("b", count, "text"), int)
    assert_type(await claim.astep("c", fetch, url="https://shop.example"), bytes)
