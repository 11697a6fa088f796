"""A queue on each of two shards. Each job is stored in the database of its order.

Set ``EU_URL`` and ``US_URL``, create the tables in both databases, and run ``brooq-worker run shards:shards``.
"""

import os
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import sqlalchemy_brooq as brooq

engines = {"eu": create_engine(os.environ["EU_URL"]), "us": create_engine(os.environ["US_URL"])}
queue = brooq.Queue()


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    number: Mapped[int] = mapped_column(primary_key=True)
    region: Mapped[str]
    is_packed: Mapped[bool] = mapped_column(default=False)


@queue.task(transactional=True)
def pack(session: Session, region: str, number: int) -> None:
    session.get_one(Order, number).is_packed = True


def choose_shard(mapper: object, instance: Any, clause: object = None) -> Any:
    is_queued = isinstance(instance, brooq.Job | brooq.Schedule)
    return instance.payload["region"] if is_queued else instance.region


def task_sessions(region: str) -> sessionmaker[ShardedSession]:
    return sessionmaker(
        class_=ShardedSession,
        shards=engines,
        shard_chooser=lambda mapper, instance, **_: choose_shard(mapper, instance) if instance else region,
        identity_chooser=lambda *_, **__: [region],
        execute_chooser=lambda _: [region],
    )


def shards() -> dict[str, brooq.Queue]:
    return {region: queue.copy(engines[region], session_factory=task_sessions(region)) for region in engines}


def all_shards(*args: object, **kwargs: object) -> list[str]:
    return list(engines)


def take_order(region: str, number: int) -> None:
    with ShardedSession(choose_shard, all_shards, all_shards, engines) as session, session.begin():
        session.add(Order(number=number, region=region))
        session.add(pack.job(region, number))
