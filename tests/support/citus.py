"""A Citus cluster of a coordinator and two nodes, from the PostgreSQL in ``BROOQ_PGBIN``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

import psycopg
import pytest

from sqlalchemy_brooq.db.embedded import PostgresUnavailable
from tests.support.commands import free_port
from tests.support.local_postgres import LocalPostgres
from tests.support.postgres import conninfo

HOST: Final = "127.0.0.1"
SETTINGS: Final = {
    "shared_preload_libraries": "citus",
    "wal_level": "logical",  # for moving a schema
    "citus.node_conninfo": "sslmode=disable",
    "citus.local_hostname": HOST,
    "citus.enable_statistics_collection": "off",
    "citus.recover_2pc_interval": "1s",
}


@dataclass(frozen=True)
class Cluster:
    """The coordinator, and the nodes by port."""

    coordinator: LocalPostgres
    nodes: dict[int, LocalPostgres]


@contextmanager
def citus_cluster() -> Iterator[Cluster]:
    """Start a cluster, or end the test run with a message that says what is missing."""
    with ExitStack() as stack:
        try:
            coordinator, *nodes = (stack.enter_context(_server()) for _ in range(3))
        except PostgresUnavailable as error:
            advice = "set BROOQ_PGBIN to the bin directory of a PostgreSQL that has the Citus extension"
            pytest.exit(f"{error}\n\nCould not start Citus: {advice}", returncode=1)
        with psycopg.connect(conninfo(coordinator.url()), autocommit=True) as connection:
            connection.execute("SELECT citus_set_coordinator_host(%s, %s)", [HOST, coordinator.port])
            for node in nodes:
                connection.execute("SELECT citus_add_node(%s, %s)", [HOST, node.port])
        yield Cluster(coordinator, {node.port: node for node in nodes})


@contextmanager
def _server() -> Iterator[LocalPostgres]:
    with LocalPostgres(durable=False, settings=SETTINGS, listen_addresses=HOST, port=free_port()) as server:
        with psycopg.connect(conninfo(server.url()), autocommit=True) as connection:
            connection.execute("CREATE EXTENSION citus")
        yield server
