"""The connection and cursors that method bodies get.

While a body runs, `Connection.rules` sees each statement before it runs, and each error even if the
body catches it. It also limits the size of results.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import sqlite3
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from itertools import islice
from operator import length_hint
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from ._files import Locks
from ._interrupt import Interrupter
from ._schema import PREFIX

if TYPE_CHECKING:
    from ._rows import RowLimits

BUSY_SECONDS: Final = 5.0
"""How long a commit waits for another program that writes to the file."""

_STATEMENTS: Final = 256
"""Prepared statements that a connection keeps."""

_ROW_BYTES: Final = 56
_VALUE_BYTES: Final = 40
"""About the memory that Python needs. These are constants so that all replicas count alike."""

_SAMPLES: Final = 64
_END: Final = object()

_LENGTH: Final = sqlite3.SQLITE_LIMIT_LENGTH
_set_limit: Final = sqlite3.Connection.setlimit


class Options(NamedTuple):
    """The class keywords of a `ReplicatedDatabase`."""

    on_connect: tuple[Callable[[sqlite3.Connection], object], ...] = ()
    result_bytes_max: int = 64 << 20


class Rules:
    """The checks that apply to a connection while a method body uses it."""

    statement = ""
    """The first keyword of the statement that is being prepared or started."""

    result_bytes_max: int | None = None

    rows: RowLimits | None = None
    """None: only the number of rows and the size of each value are limited."""

    allows_streaming = False
    """Whether rows that the body no longer refers to are exempt from `result_bytes_max`."""

    def before(self, sql: str) -> None:
        """Check a statement, and raise a `sqlite3.Error` to reject it."""

    def before_blob(self, table: str, schema: str) -> None:
        """Check a call of `blobopen` in the same way."""

    def reconfigure(self, method: str) -> None:
        """Check a call that changes or exposes the state of the connection in the same way."""

    def failed(self, error: BaseException) -> None:
        """Note an error of SQLite before the body sees it."""

    def too_large(self) -> sqlite3.Error:
        return sqlite3.DataError(
            f"{'a query' if self.allows_streaming else 'a command'} may not read a result of more"
            f" than {self.result_bytes_max} bytes: read it in pages with LIMIT, or raise the class"
            " keyword result_bytes_max"
        )


class Cursor(sqlite3.Cursor):
    """Reports to the rules of its connection."""

    connection: Connection
    _trioraft_bytes = 0
    _trioraft_kept: _Kept | None = None
    _trioraft_value_max = 0  # see `RowLimits.value_bytes_max`

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        return self._trioraft_start(sqlite3.Cursor.execute, sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Self:
        return self._trioraft_start(sqlite3.Cursor.executemany, sql, parameters)

    def _trioraft_start(self, start: Callable[..., Any], sql: str, parameters: Any) -> Self:
        rules = self.connection.rules or _NO_RULES
        self._trioraft_bytes, self._trioraft_kept, self._trioraft_value_max = 0, None, 0
        try:
            if (interrupter := self.connection.interrupter) is not None:
                interrupter.check()
            if isinstance(sql, str):
                rules.before(sql)
                if rules.rows is not None and start is sqlite3.Cursor.execute:
                    self._trioraft_value_max = rules.rows.value_bytes_max(sql, parameters)
            if self._trioraft_value_max:
                self._trioraft_step(start, sql, parameters)
            else:
                start(self, sql, parameters)
        except (sqlite3.Error, MemoryError) as error:
            rules.failed(error)
            raise
        finally:
            rules.statement = ""
        return self

    def _trioraft_step(self, step: Callable[..., Any], *arguments: Any) -> Any:
        """Run the statement with its own limit for a value. Other cursors may run in between."""
        db, limit = self.connection, self._trioraft_value_max
        before = _set_limit(db, _LENGTH, -1)  # this only reads it
        if before <= limit:
            return step(self, *arguments)
        _set_limit(db, _LENGTH, limit)
        try:
            return step(self, *arguments)
        except sqlite3.DataError as error:
            text = (
                f"{error}: each value may have {limit} bytes, because the statement can return"
                " many large ones in a row. Select large values by themselves"
            )
            error.args = (text,)
            raise
        finally:
            _set_limit(db, _LENGTH, before)

    def __next__(self) -> Any:
        rules = self.connection.rules or _NO_RULES
        try:
            if self._trioraft_value_max:
                row = self._trioraft_step(sqlite3.Cursor.__next__)
            else:
                row = sqlite3.Cursor.__next__(self)
        except (sqlite3.Error, MemoryError) as error:
            rules.failed(error)
            raise
        if (limit := rules.result_bytes_max) is not None:
            values = row if type(row) is tuple else _values_of(row)
            if (length := sum(map(length_hint, values))) > limit:
                raise rules.too_large()
            self._trioraft_bytes += _ROW_BYTES + _VALUE_BYTES * len(values) + length
            if rules.allows_streaming and self._trioraft_bytes > limit // _SAMPLES:
                kept = self._trioraft_kept = self._trioraft_kept or _Kept()
                size, self._trioraft_bytes = self._trioraft_bytes, 0
                if kept.size() > limit:
                    raise rules.too_large()
                kept.add(size, row)
            elif self._trioraft_bytes > limit:
                raise rules.too_large()
        return row

    def fetchone(self) -> Any:
        try:
            return Cursor.__next__(self)
        except StopIteration:
            return None

    def fetchmany(self, size: int | None = None) -> list[Any]:
        size = self.arraysize if size is None else size
        # What a size of 0 or less means differs between versions of Python; this is the older rule.
        return list(islice(self._trioraft_rows(), size if size > 0 else None))

    def fetchall(self) -> list[Any]:
        return list(self._trioraft_rows())

    def _trioraft_rows(self) -> Iterator[Any]:
        return iter(functools.partial(Cursor.__next__, self), _END)


_NO_RULES: Final = Rules()


def _values_of(row: Any) -> Any:
    """Return the values in what a `row_factory` has made."""
    if isinstance(row, tuple | list | sqlite3.Row):
        return row
    if isinstance(row, dict):
        return row.values()
    return vars(row).values() if hasattr(row, "__dict__") else (row,)


class _Kept:
    """Estimates how much of a result set the method body retains, by sampling its rows.

    A report may loop over a table of any size, but `list(cursor)` must not exhaust memory. The
    cursor sees the same calls in both cases, so only reference counts distinguish them.
    """

    def __init__(self) -> None:
        self._samples = list[tuple[int, list[Any]]]()

    def add(self, size: int, row: Any) -> None:
        """Use `row` as the sample for the last `size` bytes."""
        parts = [object(), row, *_values_of(row)]
        unused, _, *counts = map(sys.getrefcount, parts)
        # Values such as None and small numbers are shared with the whole process.
        own = [value for value, count in zip(parts[2:], counts, strict=True) if count == unused + 1]
        self._samples.append((size, [object(), row, *own]))

    def size(self) -> int:
        self._samples = [sample for sample in self._samples if self._is_held(sample[1])]
        return sum(size for size, _ in self._samples)

    @staticmethod
    def _is_held(parts: list[Any]) -> bool:
        unused, row, *values = map(sys.getrefcount, parts)
        return row > unused or any(count > unused + 1 for count in values)


class _Blob:
    """A proxy for `sqlite3.Blob`, which cannot be subclassed, that reports its errors."""

    def __init__(self, blob: sqlite3.Blob, rules: Rules, *, is_readonly: bool) -> None:
        self._blob, self._rules, self._is_readonly = blob, rules, is_readonly

    def _call(self, name: str, *arguments: Any) -> Any:
        if self._is_readonly and name in {"write", "__setitem__"}:
            # SQLite reports this as READONLY, the same code as for an unwritable file.
            raise sqlite3.OperationalError("attempt to write a readonly database")
        try:
            return getattr(self._blob, name)(*arguments)
        except sqlite3.Error as error:
            self._rules.failed(error)
            raise

    def __enter__(self) -> Self:
        return self

    __exit__ = functools.partialmethod(_call, "__exit__")
    __len__ = functools.partialmethod(_call, "__len__")
    __getitem__ = functools.partialmethod(_call, "__getitem__")
    __setitem__ = functools.partialmethod(_call, "__setitem__")
    close = functools.partialmethod(_call, "close")
    read = functools.partialmethod(_call, "read")
    write = functools.partialmethod(_call, "write")
    seek = functools.partialmethod(_call, "seek")
    tell = functools.partialmethod(_call, "tell")


def _for_the_library(name: str, shown: str = "") -> Any:
    """Make a method that bodies may not call, because it would end their transaction."""
    plain = getattr(sqlite3.Connection, name)

    def method(db: Connection, *arguments: Any) -> Any:
        if db.rules is not None:
            raise sqlite3.ProgrammingError(
                f"leave out {shown or f'{name}()'}: a command or query is a transaction already,"
                " which the library begins and ends"
            )
        return plain(db, *arguments)

    return method


class Connection(sqlite3.Connection):
    """A connection that can be lent to a body, and is closed when it is no longer used."""

    rules: Rules | None = None
    """None while the library is using the connection."""

    locks: Locks | None = None
    interrupter: Interrupter | None = None

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._closing = threading.Lock()
        super().__init__(*arguments, **options)
        self._opened = list[weakref.ref[Any]]()
        self._factories: tuple[Any, Any] = (None, str)
        self._changes = 0
        self.failures = list[BaseException]()
        """What the functions and collations of `Options.on_connect` have raised."""

    def __del__(self) -> None:
        self.dispose()

    def dispose(self) -> None:
        """Close the connection in any state, from a finalizer."""
        # Module globals may be gone during interpreter shutdown.
        try:
            if self.locks is not None:
                self.locks.release()
            super().close()
        except sqlite3.Error:
            pass  # it was never opened

    def interrupt_if_open(self) -> None:
        """Interrupt the running statement, from any thread."""
        # Python releases the GIL while SQLite frees the connection, and still counts it as open.
        if self._closing.acquire(blocking=False):
            try:
                with contextlib.suppress(sqlite3.ProgrammingError):
                    sqlite3.Connection.interrupt(self)
            finally:
                self._closing.release()

    def run(self, sql: str, parameters: Any = ()) -> sqlite3.Cursor:
        """Execute a statement of the library."""
        # Python caches prepared statements by their text, and a cached one is not authorized again.
        # The comment keeps a body from getting one of ours.
        return sqlite3.Connection.execute(self, f"/* {PREFIX} */ {sql}", parameters)

    def value(self, sql: str, parameters: Any = ()) -> Any:
        """Return the first value that a statement of the library yields, or None."""
        row = self.run(sql, parameters).fetchone()
        return None if row is None else row[0]

    def set_up(self, options: Options) -> None:
        """Call the application's `on_connect` functions."""
        for function in options.on_connect:
            function(self)
        self._factories = self.row_factory, self.text_factory
        self.row_factory, self.text_factory = None, str

    # --- lending ----------------------------------------------------------------------------------

    def lend(self, rules: Rules) -> None:
        self.row_factory, self.text_factory = self._factories
        self.rules, self._changes = rules, super().total_changes

    def take_back(self) -> None:
        """Reclaim the connection from a method body, and close what the body left open.

        An unfinished cursor keeps its transaction open, and can be kept alive by an exception that
        a logger or a caller holds.
        """
        self.rules, self.row_factory, self.text_factory = None, None, str
        opened, self._opened = self._opened, []
        for reference in opened:
            if (handle := reference()) is not None:
                sqlite3.Cursor.close(handle) if isinstance(handle, Cursor) else handle.close()

    def close_stray_cursors(self) -> None:
        """Close cursors that were made by ``sqlite3.Cursor(db)``. This is slow."""
        for each in gc.get_referrers(self):
            if isinstance(each, sqlite3.Cursor):
                sqlite3.Cursor.close(each)

    @contextlib.contextmanager
    def unguarded(self) -> Iterator[None]:
        """Suspend the rules, for the library's own statements."""
        before = self.rules, self.row_factory, self.text_factory
        self.rules, self.row_factory, self.text_factory = None, None, str
        try:
            yield
        finally:
            self.rules, self.row_factory, self.text_factory = before

    @contextlib.contextmanager
    def unlimited(self) -> Iterator[None]:
        """Lift the limit on the size of a value, which is meant for bodies only."""
        limit = _set_limit(self, _LENGTH, 2**31 - 1)
        try:
            yield
        finally:
            _set_limit(self, _LENGTH, limit)

    # --- what bodies call -------------------------------------------------------------------------

    _close: Any = _for_the_library("close")
    commit: Any = _for_the_library("commit")
    rollback: Any = _for_the_library("rollback")
    executescript: Any = _for_the_library("executescript")
    __enter__: Any = _for_the_library("__enter__", "`with self.db`")

    def close(self) -> None:
        with self._closing:
            self._close()

    def cursor(self, factory: Any = Cursor) -> Any:
        cursor = super().cursor(factory if factory is Cursor else _with_rules(factory))
        if self.rules is not None:
            self._opened.append(weakref.ref(cursor))
        return cursor

    # The methods of the base class make their cursors without calling `cursor`.
    def execute(self, sql: str, parameters: Any = ()) -> sqlite3.Cursor:
        return self.cursor().execute(sql, parameters)  # type: ignore[no-any-return]  # it is one

    def executemany(self, sql: str, parameters: Any) -> sqlite3.Cursor:
        return self.cursor().executemany(sql, parameters)  # type: ignore[no-any-return]  # as above

    def blobopen(
        self, table: str, column: str, row: int, /, *, readonly: bool = False, name: str = "main"
    ) -> Any:
        rules = self.rules or _NO_RULES
        try:
            rules.before_blob(table, name)
            blob = super().blobopen(table, column, row, readonly=readonly, name=name)
        except sqlite3.Error as error:
            rules.failed(error)
            raise
        self._opened.append(weakref.ref(blob))
        return _Blob(blob, rules, is_readonly=readonly)

    @property
    def total_changes(self) -> int:
        """The rows that were changed since this command began."""
        return super().total_changes - self._changes


@functools.lru_cache(maxsize=64)
def _with_rules(factory: Any) -> Any:
    """Add the behavior of `Cursor` to an application's cursor class."""
    if not isinstance(factory, type) or issubclass(factory, Cursor):
        return factory
    return Cursor if factory is sqlite3.Cursor else type(factory.__name__, (factory, Cursor), {})


def _watched(function: Callable[..., Any], failures: list[BaseException]) -> Callable[..., Any]:
    """Record what a callback raises. Python reports it as a plain SQL error, or not at all."""

    def call(*arguments: Any) -> Any:
        try:
            return function(*arguments)
        except BaseException as error:
            if len(failures) < _SAMPLES:
                failures.append(error)
            raise

    return call


def _report_calls(name: str) -> None:
    """Make a method or attribute of `Connection` ask `Rules.reconfigure` first."""
    plain = getattr(sqlite3.Connection, name)

    def method(db: Connection, *arguments: Any, **options: Any) -> Any:
        if db.rules is not None:
            db.rules.reconfigure(name)
        if name in {"create_function", "create_collation"}:
            arguments = tuple(_watched(a, db.failures) if callable(a) else a for a in arguments)
        return (plain if callable(plain) else plain.__set__)(db, *arguments, **options)

    setattr(Connection, name, method if callable(plain) else property(plain.__get__, method))


for _name in (
    *("create_function", "create_aggregate", "create_window_function", "create_collation"),
    *("set_authorizer", "set_progress_handler", "setlimit", "setconfig", "interrupt"),
    *("enable_load_extension", "load_extension", "serialize", "deserialize", "backup"),
    *("isolation_level", "autocommit"),
):
    if hasattr(sqlite3.Connection, _name):  # it depends on the version and build of Python
        _report_calls(_name)


def connect(path: Path | None, *settings: str, mode: str = "rw") -> Connection:
    """Open an existing file, or with None a scratch database that is deleted when it is closed."""
    db = sqlite3.connect(
        "" if path is None else f"{path.as_uri()}?mode={mode}&cache=private",
        uri=True,
        timeout=BUSY_SECONDS,
        check_same_thread=False,
        cached_statements=_STATEMENTS,
        factory=Connection,
    )
    for setting in settings:
        db.run(f"PRAGMA {setting}")
    return db
