"""Helpers for the tests of ``brooq-worker demo``."""

from __future__ import annotations

from sqlalchemy import Engine, inspect


def demo_schemas(engine: Engine) -> list[str]:
    return [name for name in inspect(engine).get_schema_names() if name.startswith("brooq_demo_")]
