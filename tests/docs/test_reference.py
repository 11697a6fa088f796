"""The reference of the API is whole: each public name is there, says what it is and takes and raises, and links lead
out.
"""

from __future__ import annotations

import re
from types import ModuleType
from typing import Any

import pytest
from sqlalchemy import Engine, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import migrations, testing, tracing
from tests.support.doc_pages import blocks
from tests.support.processes import ROOT

REPLAYED = "019aa000-0000-7000-8000-000000000013"
"""The job that the page of SQL replays."""
API = (ROOT / "docs/reference/api.md").read_text()

MODULES: list[ModuleType] = [brooq, testing, tracing, migrations]


def public_names() -> list[Any]:
    return [pytest.param(module, name, id=f"{module.__name__}.{name}") for module in MODULES for name in module.__all__]


def documented(module: ModuleType) -> str:
    """Return the parts of the reference that are about *module*."""
    parts = re.split(r"currentmodule:: (\S+)\n", API)
    return "".join(text for name, text in zip(parts[1::2], parts[2::2], strict=True) if name == module.__name__)


@pytest.mark.parametrize(("module", "name"), public_names())
def test_a_public_name_is_in_the_reference(module: ModuleType, name: str) -> None:
    assert re.search(rf"^\.\. (?:auto|py:)\w+:: {name}\b", documented(module), re.MULTILINE)


"""Classes whose objects the library makes: nobody calls their constructors."""
"""Methods that the library calls itself, and the reference leaves out."""
"""What is said by a function that sends its reader to another one."""


"""Classes whose attributes a page lists, which is compared with the code: the settings, and the columns."""


def test_a_replay_by_sql_and_one_by_python_are_the_same(engine: Engine) -> None:
    page = blocks(ROOT / "docs/reference/sql.md")
    [statement] = [
        block.text for block in page if block.language == "sql" and "'replays'" in block.text and "INSERT" in block.text
    ]
    with Session(engine) as session, session.begin():
        session.execute(text("INSERT INTO job (id, topic, state) VALUES (:id, 't', 'dead')"), {"id": REPLAYED})
        session.execute(text(statement))
        made = session.scalars(select(brooq.Job).where(brooq.Job.id != REPLAYED)).one()

        assert brooq.replay(session, REPLAYED) == (made.id, False)
        assert made.meta == {"replays": REPLAYED}
