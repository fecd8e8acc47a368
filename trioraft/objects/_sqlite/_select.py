"""Runs a statement that a client has sent, for ``trioraft sql``.

A query body is the application's code, and may attach files or set pragmas. This statement is not,
so it may only read the application's tables.
"""

from __future__ import annotations

import sqlite3
from typing import Any, Final, cast

from ..._errors import ConfigError
from ._connection import Connection, Rules
from ._rows import ClientRowLimits
from ._schema import PREFIX

RESULT_BYTES_MAX: Final = 1 << 20
"""The approximate size limit of a result. A response must fit into one frame."""

_VALUE_BYTES: Final = 9

_READING: Final = frozenset(
    {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
)
_PRAGMAS: Final = frozenset(
    {
        *("table_info", "table_xinfo", "foreign_key_list"),
        *("index_list", "index_info", "index_xinfo"),
        "data_version",  # FTS5 reads it
    }
)
_FUNCTIONS_DENIED: Final = frozenset({"load_extension", "fts3_tokenizer"})


def select(db: Connection, sql: str, parameters: Any) -> tuple[list[str], list[tuple[Any, ...]]]:
    """Return the column names and rows of a statement. `db` must be a reader, and is spent.

    Raises:
        ConfigError: the statement does more than read, or its result is too large.
        sqlite3.Error: it is invalid.
    """
    is_denied = False

    def authorize(action: int, first: str | None, second: str | None, *_: str | None) -> int:
        nonlocal is_denied
        if _is_allowed(action, (first or "").lower(), (second or "").lower()):
            return sqlite3.SQLITE_OK
        is_denied = True
        return sqlite3.SQLITE_DENY

    db.row_factory, db.text_factory = None, lambda data: data.decode(errors="replace")
    db.set_authorizer(authorize)
    rules = cast(Rules, db.rules)
    rules.rows = ClientRowLimits(db, cast(int, rules.result_bytes_max))
    try:
        cursor = db.execute(sql, parameters)
        rows, size = list[tuple[Any, ...]](), 0
        for row in cursor:
            size += sum(map(_size, row))
            if size > RESULT_BYTES_MAX:
                raise ConfigError(
                    f"the result is larger than {RESULT_BYTES_MAX >> 20} MiB: select fewer columns,"
                    " or read it in pages with LIMIT"
                )
            rows.append(row)
    except sqlite3.Error as error:
        if is_denied or "readonly" in str(error) or str(error).startswith("cannot VACUUM"):
            raise ConfigError(
                "the statement may only read the application's tables: to change them, call a"
                " command"
            ) from None
        raise
    return [column[0] for column in cursor.description or ()], rows


def _is_allowed(action: int, first: str, second: str) -> bool:
    if action == sqlite3.SQLITE_PRAGMA:
        return first in _PRAGMAS
    if action == sqlite3.SQLITE_READ:
        # The library's tables hold other clients' results, and `sqlite_dbpage` would reveal them.
        return not first.startswith(PREFIX) and first != "sqlite_dbpage"
    if action == sqlite3.SQLITE_FUNCTION:
        return second not in _FUNCTIONS_DENIED
    # Opening a virtual table prepares writes that it never runs. The connection is read-only.
    return action in _READING or action in {
        sqlite3.SQLITE_INSERT,
        sqlite3.SQLITE_UPDATE,
        sqlite3.SQLITE_DELETE,
    }


def _size(value: object) -> int:
    if isinstance(value, str):
        value = value.encode()
    return _VALUE_BYTES + (len(value) if isinstance(value, bytes) else 0)
