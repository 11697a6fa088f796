"""Keyset pagination over an application's ``select``, in the order of a primary key.

A page takes two queries. The first finds its keys, and the second is the application's statement for that range.
Both add conditions, the *bounds*, to the statement. A statement is therefore refused if its rows depend on each other,
as with a window function, or if its own conditions can override the bounds, as with an OR in SQL text.

PostgreSQL turns keys into text and back, so a key survives whatever its Python type and the driver would do to it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import eq, ge, gt, le
from typing import Any, Final, NamedTuple, TypeAlias

from sqlalchemy import (
    Join,
    Label,
    Result,
    Row,
    Select,
    bindparam,
    cast,
    false,
    func,
    inspect,
    literal,
    literal_column,
    or_,
    select,
    tuple_,
)
from sqlalchemy.dialects.postgresql.base import PGDialect
from sqlalchemy.sql import visitors
from sqlalchemy.sql.expression import BooleanClauseList, ColumnElement, FromClause, Grouping, TextClause
from sqlalchemy.types import Date, DateTime, Text, UserDefinedType

from sqlalchemy_brooq.db.sql.common import AnySelect
from sqlalchemy_brooq.errors import mark_misuse

Key: TypeAlias = Sequence[str]
"""The value of a primary key, with each column as text."""

_LOCKING_CLAUSE: Final = re.compile(r" for (update|no key update|share|key share)")
_QUOTED_OR_COMMENT: Final = re.compile(r"""'[^']*'|"(?P<name>[^"]*)"|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_SUBQUERY: Final = re.compile(r"\s*(select|with)\b")
_BOUNDS: Final = re.compile(r"brooq_bounds\((?P<key>[^()]*)\)")
"""Matches the placeholder for the bounds of a page, whose arguments are the columns of the key."""
_DISTINCT_ON: Final = re.compile(r"\bdistinct\s+on\s*\((?P<columns>[^)]*)")
_FULL_JOIN: Final = re.compile(r"\bfull\s+(outer\s+)?join\b")
_CROSS_ROW_CLAUSES: Final = {
    "a window function": re.compile(r"\)\s*over\b"),
    "ROLLUP, CUBE or GROUPING SETS": re.compile(r"\bgroup\s+by\b.*\b(rollup|cube|grouping\s+sets)\s*\(", re.DOTALL),
}


class Keyset:
    """Builds the queries for the pages of *statement*.

    Raises:
        TypeError: *statement* is not a ``select``.
        ValueError: It cannot be paginated.
    """

    def __init__(self, statement: AnySelect) -> None:
        _validate(statement)
        self._statement = _group_text(statement).execution_options(yield_per=None)
        self._source = _first_source(statement)
        self._columns = self._source.key
        # Only the SQL shows what text, column properties and loader options add to the statement.
        sql = _to_plain_sql(self._statement.where(func.brooq_bounds(*self._columns)))
        if " skip locked" in sql:
            raise _invalid("has SKIP LOCKED; remove it, because a skipped row would never be processed")
        _require_independent_rows(_bounded_query(sql))
        self.locks_rows = bool(_LOCKING_CLAUSE.search(sql))
        self._selects_one_entity = self._source.is_entity and len(statement.column_descriptions) == 1
        self.mapper = self._source.mapper
        self.name = self._source.name
        """The key's columns with their table, such as ``users.id``."""

    def types(self) -> AnySelect:
        """Select the SQL type of each key column. The type that the model declares may differ, and sort differently."""
        nulls = (select(column).where(false()).scalar_subquery() for column in self._columns)
        names = (func.format_type(func.pg_typeof(null), literal_column("-1")) for null in nulls)
        return select(*names).execution_options(**self._statement.get_execution_options())

    def check_bounds(self, execute: Callable[[AnySelect], Result[Any]]) -> None:
        """Raise ``ValueError`` if the statement ignores added conditions: if it returns a row despite ``AND false``.

        Inspecting the statement is not enough, because the session's listeners may add conditions when it is executed.
        """
        nothing = self._statement.with_only_columns(*self._columns).where(literal_column("false"))
        if execute(nothing.limit(1)).first() is not None:
            raise _invalid("has a condition whose OR overrides the bounds of a batch; put it in parentheses")

    def check_no_null_keys(self, execute: Callable[[AnySelect], Result[Any]]) -> None:
        """Raise ``ValueError`` if a row has NULL in its key, as after an outer join. No page would contain that row."""
        has_null = or_(*(column.is_(None) for column in self._columns))
        self.read_keys(execute(self._statement.with_only_columns(*self._columns).where(has_null).limit(1)))

    def keys_after(self, key: Key | None, types: Sequence[str]) -> Iterator[AnySelect]:
        """Yield queries that together select the keys after *key*, or all, in order. Read them with `read_keys`.

        There is one query per column: after (1, 2), these are ``a = 1 AND b > 2`` and ``a > 1``. A single
        ``(a, b) > (1, 2)`` is slow if the statement itself has ``a = 1``: PostgreSQL then starts at the first such row.
        """
        keys = self._statement.with_only_columns(*map(_to_text, self._columns), *self._columns)
        keys = keys.order_by(*self._columns)
        if key is None:
            yield keys
            return
        values = _from_text(key, types)
        for index in reversed(range(len(values))):
            yield keys.where(*self._compare(eq, values, 0, index), *self._compare(gt, values, index, index + 1))

    def read_keys(self, rows: Iterable[Row[Any]]) -> list[Key]:
        """Return the keys in the result of a query from `keys_after`."""
        keys: list[Key] = [tuple(row[: len(self._columns)]) for row in rows]
        if any(None in key for key in keys):
            raise _invalid(f"selects rows in which {self.name} is NULL; use an inner join, or filter them out")
        if len(set(keys)) < len(keys):
            raise self._duplicate_error()
        return keys

    def between(self, first: Key, last: Key, types: Sequence[str]) -> AnySelect:
        """Return the statement for the keys from *first* to *last*. Read it with `read_rows`."""
        count = len(first)
        # PostgreSQL ends an index scan only by the first column of a row comparison. So compare the leading columns
        # that are the same in both keys with "=", and start the row comparison after them.
        shared = next((index for index in range(count) if first[index] != last[index]), count)
        low, high = _from_text(first, types), _from_text(last, types)
        bounds = *self._compare(ge, low, shared, count), *self._compare(le, high, shared, count)
        return self._statement.where(*self._compare(eq, low, 0, shared), *bounds).order_by(*self._columns)

    def read_rows(self, result: Result[Any]) -> list[Any]:
        """Return the instances or rows in the result of `between`, without the repetitions of a joined eager load."""
        unique: list[Row[Any]] = []
        # A joined eager load requires unique(). This strategy removes no row, so that real duplicates are reported.
        for row in result.unique(lambda _: object()):
            if not unique or not self._source.has_same_key(row, unique[-1]):
                unique.append(row)
            elif row != unique[-1]:
                raise self._duplicate_error()
        return [row[0] for row in unique] if self._selects_one_entity else unique

    def _compare(
        self, operator: Callable[[Any, Any], Any], values: Sequence[ColumnElement[Any]], start: int, stop: int
    ) -> list[ColumnElement[bool]]:
        if start == stop:
            return []
        return [operator(tuple_(*self._columns[start:stop]), tuple_(*values[start:stop]))]

    def _duplicate_error(self) -> ValueError:
        return _invalid(
            f"selects the same {self.name} in several rows; use EXISTS instead of the join, or select its table first"
        )


def set_merge_joins() -> AnySelect:
    """Set ``enable_mergejoin`` to ``enabled`` for the current transaction; returns the previous value first.

    A merge join reads the other table from its start, so each page would cost more than the one before.
    """
    name = "enable_mergejoin"
    return select(func.current_setting(name), func.set_config(name, bindparam("enabled", type_=Text), True))


class _Source(NamedTuple):
    """A table or entity from which a statement selects."""

    table: FromClause
    key: Sequence[Any]
    name: str
    positions: Sequence[int | None]
    """The position of the entity in a result row, or else that of each key column; ``None`` if it is not selected."""
    mapper: Any = None
    is_entity: bool = False

    @property
    def is_usable(self) -> bool:
        return bool(self.key) and None not in self.positions

    def has_same_key(self, row: Any, other: Any) -> bool:
        if self.is_entity:
            return row[self.positions[0]] is other[self.positions[0]]
        return all(row[position] == other[position] for position in self.positions)


class _NamedType(UserDefinedType[Any]):
    cache_ok = True

    def __init__(self, name: str) -> None:
        self.name = name

    def get_col_spec(self, **_: Any) -> str:
        return self.name


def _validate(statement: AnySelect) -> None:
    if not isinstance(statement, Select):
        raise mark_misuse(TypeError(f"next_batch() takes a select(), not {type(statement).__name__}"))
    if not statement.compare(statement.order_by(None)):
        raise _invalid("has an ORDER BY; remove it, because batches are in primary key order")
    if not statement.compare(statement.limit(None)):
        raise _invalid("has a LIMIT; remove it, and pass size= instead")
    if not statement.compare(statement.offset(None)):
        raise _invalid("has an OFFSET; remove it, because the job keeps its own position")


def _to_plain_sql(statement: AnySelect) -> str:
    """Return SQL in lower case, in which no string, quoted name or comment can be mistaken for a keyword."""

    def replace(match: re.Match[str]) -> str:
        return " " if match["name"] is None else "_" + re.sub(r"\W", "_", match["name"])

    sql = str(statement.compile(dialect=PGDialect()))  # type: ignore[no-untyped-call]
    return _QUOTED_OR_COMMENT.sub(replace, sql).lower()


def _bounded_query(sql: str) -> str:
    """Return the SELECT in *sql* that has the `_BOUNDS` placeholder, with its own subqueries removed.

    This is the application's query. It is not always the outermost SELECT, because an eager load may have wrapped it.
    """
    levels = [""]
    for part in re.split(r"([()])", sql):
        if part == "(":
            levels.append("")
        elif part == ")" and len(levels) > 1:
            inner = levels.pop()
            if not _SUBQUERY.match(inner):
                levels[-1] += f"({inner})"
            elif _BOUNDS.search(inner):
                return inner
        else:
            levels[-1] += part
    return levels[0]


def _require_independent_rows(query: str) -> None:
    """Raise ``ValueError`` if a row of *query* depends on rows that may be in another page."""
    if (bounds := _BOUNDS.search(query)) is None:
        raise _invalid("has text that hides the bounds of a batch; close its comments, quotes and parentheses")
    if _FULL_JOIN.search(query):
        raise _invalid("has a FULL JOIN, so the primary key can be NULL; use a left or an inner join")
    clauses = [name for name, pattern in _CROSS_ROW_CLAUSES.items() if pattern.search(query)]
    if distinct := _DISTINCT_ON.search(query):
        key, columns = (set(re.split(r"\s*,\s*", names)) for names in (bounds["key"], distinct["columns"]))
        if not key <= columns:
            clauses.append("DISTINCT ON without the primary key")
    if clauses:
        fix = "move it into a subquery, and name the outer table in any with_for_update(of=...)"
        raise _invalid(f"has {clauses[0]}, which would see only the rows of one batch; {fix}")


def _group_text(statement: AnySelect) -> AnySelect:
    """Put each condition that has SQL text in parentheses. Otherwise an OR in it would escape the page's bounds."""
    conditions = [element for element in visitors.iterate(statement.whereclause) if _has_text(element)]

    def replace(element: Any, **_: Any) -> Any:
        if element is statement or isinstance(element, BooleanClauseList):
            return None  # look inside
        if not any(element is condition for condition in conditions):
            return element
        return None if isinstance(element, Label) else Grouping(element)  # a label may be selected too

    if not conditions:
        return statement
    return visitors.replacement_traverse(statement, {}, replace)  # type: ignore[return-value]


def _has_text(element: Any) -> bool:
    return any(isinstance(part, TextClause) or getattr(part, "is_literal", False) for part in visitors.iterate(element))


def _first_source(statement: AnySelect) -> _Source:
    """Return the table or entity by whose primary key *statement* is paginated, or raise ``ValueError``.

    This is the first table of the FROM clause if its key is selected, and otherwise the table of the first column.
    """
    sources = list(_sources(statement))
    first_tables = [_leftmost(table) for table in statement.get_final_froms()[:1]]
    candidates = [source for source in sources if _leftmost(source.table) in first_tables] + sources[:1]
    for source in candidates:
        if source.is_usable:
            return source
    if candidates and candidates[0].key:
        raise _invalid(f"must select the primary key of its first table; add {candidates[0].name}")
    raise _invalid("must select the primary key of its first table; start with a model or a Table that has one")


def _sources(statement: AnySelect) -> Iterator[_Source]:
    """Yield the source of each selected entity and column."""
    descriptions = statement.column_descriptions
    selected = [_unwrap(description["expr"]) for description in descriptions]
    positions = {expression: position for position, expression in enumerate(selected)}
    for description, expression in zip(descriptions, selected, strict=True):
        if (entity := description.get("entity")) is not None:
            yield _entity_source(inspect(entity), positions)
        elif (table := getattr(expression, "table", None)) is not None:
            key = list(table.primary_key)
            yield _Source(table, key, _describe(key), [positions.get(column) for column in key])


def _entity_source(entity: Any, positions: dict[Any, int]) -> _Source:
    mapper = entity.mapper
    key = [getattr(entity.entity, mapper.get_property_by_column(column).key) for column in mapper.primary_key]
    is_entity = entity in positions
    found = [positions[entity]] if is_entity else [positions.get(_unwrap(column)) for column in key]
    return _Source(entity.selectable, key, _describe(mapper.primary_key), found, mapper, is_entity)


def _unwrap(selected: Any) -> Any:
    """Return the column behind an attribute or a label, or the mapper or alias behind an entity."""
    inspected = inspect(selected, raiseerr=False)
    expression = getattr(inspected, "expression", inspected)
    return expression.element if isinstance(expression, Label) else expression


def _leftmost(table: FromClause) -> FromClause:
    return _leftmost(table.left) if isinstance(table, Join) else table


def _describe(key: Iterable[Any]) -> str:
    """Return a name such as ``users.id`` for the *key* columns.

    It uses the underlying tables and no schema, because an alias or a schema may differ between two attempts.
    """
    return ", ".join(min(f"{base.table.name}.{base.name}" for base in column.base_columns) for column in key)


def _to_text(column: Any) -> ColumnElement[str]:
    if isinstance(getattr(column.type, "impl", column.type), Date | DateTime):  # a cast would depend on DateStyle
        return func.to_jsonb(column).op("#>>", return_type=Text)(literal_column("'{}'")).label(None)
    return cast(column, Text).label(None)


def _from_text(key: Key, types: Sequence[str]) -> list[ColumnElement[Any]]:
    return [cast(cast(literal(text), Text), _NamedType(name)) for text, name in zip(key, types, strict=True)]


def _invalid(problem: str) -> ValueError:
    return mark_misuse(ValueError(f"the statement of next_batch() {problem}"))
