"""Application code that mypy and pyright must reject. Both report an unused ignore comment as an error."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq


@dataclass
class Order:
    number: int


def no_parameters() -> None: ...


def extra_parameter(claim: brooq.Claim, order: Order, more: int) -> None: ...


def forgot_transactional(claim: brooq.Claim, session: Session) -> None: ...


def int_payload(claim: brooq.Claim, number: int) -> None: ...


def dict_payload(claim: brooq.Claim, payload: dict[str, Any]) -> None: ...


def no_claim(order: Order) -> None: ...


def no_session(claim: brooq.Claim) -> None: ...


def order_for_session(claim: brooq.Claim, order: Order) -> None: ...


def async_session(claim: brooq.Claim, session: AsyncSession) -> None: ...


def invalid_calls(queue: brooq.Queue) -> None:
    queue.handler("t")(no_parameters)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType]
    queue.handler("t")(extra_parameter)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType]
    queue.handler("t")(forgot_transactional)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType]
    queue.handler("t")(int_payload)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType]
    queue.handler("t")(dict_payload)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType]
    queue.handler("t")(no_claim)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType]
    queue.handler("t", transactional=True)(no_session)  # type: ignore[type-var]  # pyright: ignore[reportCallIssue, reportArgumentType]
    queue.handler("t", transactional=True)(order_for_session)  # type: ignore[type-var]  # pyright: ignore[reportCallIssue, reportArgumentType]
    queue.handler("t", transactional=True)(async_session)  # type: ignore[type-var]  # pyright: ignore[reportCallIssue, reportArgumentType]
    queue.handler("t", max_attempt=3)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue]
    queue.handler("t", max_attempts="3")  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
    queue.handler("t", transactional="yes")  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
    brooq.HandlerOptions(on_invalid=None)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    brooq.HandlerOptions(on_invalid="drop")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    brooq.Config(wakeup="notify")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    brooq.Config(lease=30)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    brooq.Config(worker=4)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
    brooq.Limit("crm", max_attempts=3)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
    brooq.Limit("crm", rate_limit=10)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    queue.handler("t", limit="crm")  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
