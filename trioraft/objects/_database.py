"""`ReplicatedDatabase`: a replicated object whose state is an SQLite database.

Commands, queries, results and versions work as for any `Replicated` object, but the state is
persistent: each batch of commands is committed in one transaction, together with the applied index
and the client sessions (`StateMachine.store_state`). Commands run in one thread. Queries run in
others, each with its own connection. The SQLite layer is in `_sqlite`.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import secrets
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, Self, cast

import trio

from .._errors import (
    ConfigError,
    EntryTooLargeError,
    RaftError,
    StorageError,
    VersionError,
    check_flag,
    check_whole,
    repr_of,
)
from .._features import MAINTENANCE_LEVEL, QUOTA_LEVEL, SELECT_LEVEL
from .._machine import ApplyContext, Digest
from .._paths import absolute_path
from .._types import GroupId, Index
from ..group import run_in_thread
from ..replicated import (
    LIBRARY_PREFIX,
    TRIAL,
    UPGRADE,
    Call,
    Calls,
    Replicated,
    add_reason,
    checked,
    command,
    describe_failure,
    encode_error,
    encode_failure,
    is_refusal,
    of_library,
    query,
    records_fields,
)
from ..wire import encode_value
from ._quota import check_quota
from ._sqlite import _codes, _import, _in_memory, _integrity, _quota, _select
from ._sqlite._connection import Connection, Options
from ._sqlite._interrupt import Interrupter
from ._sqlite._levels import behavior_at
from ._sqlite._store import Database
from ._sqlite._view import DIGESTED_BYTES_MAX

_ALONE: Final = (UPGRADE, f"{LIBRARY_PREFIX}_trioraft_vacuum", f"{LIBRARY_PREFIX}_trioraft_import")
"""Commands that need a transaction of their own."""

_MARKS: Final = (
    encode_value([UPGRADE, 0, {}])[:2],
    f"{LIBRARY_PREFIX}_trioraft_".encode(),
)
"""The entry of each such command contains one of these. A false positive only costs a commit."""

_SCRIPT_SECONDS: Final = 10.0
"""How long the first script of a new replica may run on the event loop, where nothing could
interrupt it. It runs there only if the node stopped before the replica got its first entry.
"""

_CHECK_PATIENCE: Final = 1.0
"""How many seconds a cancelled integrity check is waited for. It may be in a user's function."""

_PIECE_BYTES: Final = 512 << 10
"""The size of an import chunk, unless the group's entry size limit is smaller."""


class ReplicatedDatabase(Replicated, is_base=True):
    """Base class for an SQLite database that is replicated on all members of a group. Mark its
    methods with `command` and `query`.

    .. code-block:: python

        class Orders(ReplicatedDatabase):
            schema = {1: "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, amount INT)"}

            @command
            def add(self, customer: str, amount: int) -> int:
                added = self.db.execute(
                    "INSERT INTO orders (customer, amount) VALUES (?, ?)", (customer, amount)
                )
                return added.lastrowid

            @query
            def total(self, customer: str) -> int:
                found = self.db.execute(
                    "SELECT sum(amount) FROM orders WHERE customer = ?", (customer,)
                )
                return found.fetchone()[0] or 0

    ``await cluster.create_group("orders", Orders)`` stores the database in each member's data
    directory. It may be larger than memory. After a restart, only the commands that it lacks are
    replayed.

    Calls have the errors and guarantees of `Replicated`, with these differences:

    - **The tables are the state**, not the attributes. Method bodies use `db`, a
      `sqlite3.Connection`, which is read-only in queries.
    - **A command that raises is rolled back.**
    - Queries run concurrently with commands, in other threads. Each sees a consistent snapshot.
    - Commands and queries never block the event loop. Commands share the node's `apply_threads`.
      It has as many threads for the first running query of each group, and again for the others.
    - Cancelling a query makes its running statement, and each later one, raise
      `sqlite3.OperationalError`. Python code between statements is not interrupted.
    - Stopping the node interrupts commands too. They are rolled back, and applied after a restart.

    **A command behaves as in SQLite, or is rejected with a reason.** `datetime('now')` and
    ``CURRENT_TIMESTAMP`` return the command's timestamp (`ApplyContext.time`). Anything that could
    differ between replicas is rejected: `random()`, most pragmas, ``ATTACH``, temporary objects,
    and changes to the connection. Use ``ORDER BY`` where row order matters, and run the same SQLite
    version on all nodes.

    **Class keywords**, which subclasses inherit:

    - ``on_connect``: called with each new `sqlite3.Connection`, to register deterministic functions
      and collations. Those of base classes run first.
    - ``result_bytes_max``: the size limit for one value, and for the rows of one statement in
      memory. The default is 64 MiB. It must be equal on all nodes.

    **Versions.** `schema` maps each version to its SQL script. Version 1 creates the tables, and
    later ones run at ``await orders.upgrade()``. Never change the script of a version that is in
    use. See `Replicated` for versioned commands.
    """

    blocking = True

    schema: ClassVar[Mapping[int, str]] = {}
    """The SQL script that leads to each version, from 1.

    The first script runs on each replica before its first entry, and fails with `ConfigError` if it
    is not deterministic. Its foreign keys are not checked. Its temporary objects and pragmas end
    with it, except for ``auto_vacuum``, ``user_version`` and ``application_id``. If the node
    restarts before the first entry, it runs again on the event loop, and fails after 10 s.
    """

    _trioraft_options: ClassVar[Options] = Options()

    def __init_subclass__(
        cls,
        *,
        on_connect: Callable[[sqlite3.Connection], object] | None = None,
        result_bytes_max: int | None = None,
        **arguments: Any,
    ) -> None:
        # With slots, `attrs` and `dataclass` re-create the class and copy its attributes.
        if (options := vars(cls).get("_trioraft_options")) is None:
            options = _inherit_options(cls)
        else:
            del cls._trioraft_options
        super().__init_subclass__(**arguments)
        if on_connect is not None:
            if not callable(on_connect):
                raise TypeError(f"on_connect must be a function, not {repr_of(on_connect)}")
            options = options._replace(on_connect=(*options.on_connect, on_connect))
        if result_bytes_max is not None:
            check_whole("result_bytes_max", result_bytes_max, 1 << 20, 1 << 40, " of bytes")
            options = options._replace(result_bytes_max=result_bytes_max)
        cls._trioraft_options = options
        for version, script in cls.schema.items():
            if type(version) is not int or version < 1 or not isinstance(script, str):
                raise TypeError(
                    f"{cls.__name__}.schema must map versions, from 1, to SQL scripts, not"
                    f" {repr_of(version)}: {repr_of(script)}"
                )
        cls._trioraft_newest = max(cls._trioraft_newest, *cls.schema, 1)

    def __new__(cls, *_: Any, **__: Any) -> Self:
        machine = super().__new__(cls)
        # NB: a subclass's `__init__` may not call this one.
        ReplicatedDatabase.__init__(machine)
        return machine

    def __init__(self, directory: str | os.PathLike[str] | None = None) -> None:
        """
        Args:
            directory: a directory for this replica only, created if missing; ``~`` is expanded. By
                default, the files are in the node's data directory, and are removed with the group.
                Empty a directory of your own before this member joins the group again, and after
                ``trioraft restore``.
        """
        given = None if directory is None else absolute_path(directory, "the database's directory")
        self._trioraft_database = Database(given, self.schema.get(1, ""), self._trioraft_options)
        # Set only on the copies of this object that serve queries, one per connection.
        self._trioraft_reader: Connection | None = None
        # The commands in the open transaction, to run them again if a later one rolls it back.
        self._trioraft_batch = list[tuple[Call, ApplyContext]]()

    def __setattr__(self, name: str, value: Any) -> None:
        if name != "_trioraft" and self._trioraft.replica.running is not None:
            raise AttributeError(
                f"{type(self).__name__}.{name} would be lost at the next start: keep it in a table"
            )
        super().__setattr__(name, value)

    @property
    def db(self) -> sqlite3.Connection:
        """The database connection, for use in command and query bodies.

        **Size limits.** A value or a result above ``result_bytes_max`` raises `sqlite3.DataError`.
        A result counts 56 bytes per row, 40 per value, and the lengths of texts and blobs.

        SQLite computes a whole row before it can be counted. So each value that a statement reads,
        binds or computes is also limited to twice ``result_bytes_max`` divided by the statement's
        width, but at least 64 KiB. A row thus takes at most about four times ``result_bytes_max``.

        The width counts 1 for all distinct columns of one table, and 1 for each computed or
        repeated column. It is estimated from the text and the schema, so it does not cover
        intermediate values, generated columns, or oversized rows from an import. ``trioraft sql``
        counts each value that its plan reads or computes, and has no minimum.

        Raises:
            RuntimeError: accessed outside a method body.
        """
        if self._trioraft.replica.running is None:
            raise RuntimeError(
                f"{type(self).__name__}.db is for the bodies of commands and queries. To look at"
                " the database from elsewhere, open the file `database_path` for reading"
            )
        return self._trioraft_reader or self._trioraft_database.writer

    @property
    def database_path(self) -> Path:
        """The current database file. Other programs may read it, but must not write to it. The path
        changes after a received snapshot, an import or a vacuum. For a consistent copy, use
        `copy_to`. Outside Linux, never open it in the node's process except through SQLite, because
        closing it releases SQLite's locks.
        """
        return self._trioraft_database.path

    # --- maintenance ------------------------------------------------------------------------------

    @of_library(QUOTA_LEVEL)
    @checked(bytes_max=check_quota)
    @command
    def set_quota(self, bytes_max: int | None) -> None:
        """Limit the size of the database, in logical bytes (see `quota`). None removes the limit.

        A command that would grow the database beyond the limit raises `QuotaExceededError` and
        changes nothing. Other commands, queries and migrations always work. Setting the first limit
        reads all rows, and other commands wait for that.

        After that, a command pays for counting the rows that it touches. A whole table is counted
        again after ``ALTER TABLE``, after a command that touches 100,000 of its rows, and after
        ``REPLACE`` if it has a unique index that is partial or covers an expression, a generated
        column or a ``NOT NULL DEFAULT`` column. A command is aborted once it has inserted more than
        twice the limit plus 16 MiB.

        Raises:
            ConfigError: `bytes_max` is negative or not an integer.
            VersionError: a member of the group runs a release of trioraft without quotas.

        *Cancellation:* the limit may still be set. Calling again is harmless.
        """
        check_quota(bytes_max)
        guard = self._trioraft_database.guard
        with guard.db.unguarded():
            _quota.set_limit(guard.db, bytes_max)
        guard.invalidate()
        guard.sync()
        guard.ledger.begin()  # the tables are counted already

    @of_library(QUOTA_LEVEL)
    @query
    def quota(self) -> dict[str, Any]:
        """Return the logical bytes in use (``used``) and the quota (``limit``; None: no limit).

        A row counts 8 bytes, plus 8 for each number and the bytes of each text and blob. Indexes
        and free pages do not count. Without a limit, this query reads all rows.
        """
        db = self._trioraft_reader or self._trioraft_database.writer
        with db.unguarded():
            used, limit = _quota.usage(db) or (_quota.count_all(db), None)
        return {"used": used, "limit": limit}

    @of_library(MAINTENANCE_LEVEL)
    @command
    def analyze(self) -> None:
        """Run ``ANALYZE`` on all replicas, so that the query planner knows the data.

        *Cancellation:* it may still run.
        """
        self.db.execute("ANALYZE main")

    async def vacuum(self) -> None:
        """Return free pages to the file system, on all replicas. Rowids are preserved.

        Each replica writes a compacted copy while commands wait. A replica without enough disk
        space skips it, and reports that in its status. An unfinished import is discarded.

        Raises:
            VersionError: a member of the group runs a release of trioraft without this feature.

        *Cancellation:* it may still run. Calling again is harmless.
        """
        await self._trioraft_discard(None)
        await self._trioraft_vacuum()

    async def import_file(self, path: str | os.PathLike[str], *, replace: bool = False) -> None:
        """Replace the database by an SQLite file, or by a dump of one in UTF-8.

        The file is read by the calling process and may have any size. It must have the tables,
        columns, indexes, triggers and views of the version in use. All replicas switch to it at one
        entry; after any failure, the database is as it was.

        Args:
            replace: import even if the tables have rows other than those of ``schema[1]``.

        Raises:
            ConfigError: the file cannot be read, or is neither a database nor a dump.
            CommandFailedError: the tables have rows; or the file is corrupt, lacks a part of the
                schema, or violates a foreign key.
            QuotaExceededError: the file is larger than the quota.
            VersionError: a member of the group runs a release of trioraft that cannot do this.

        *Cancellation:* the import happens completely or not at all. The pieces of an unfinished one
        take disk space until the next import or `vacuum`.
        """
        self._trioraft.check("import_file").loop_guard.check(f"{type(self).__name__}.import_file")
        source, token = absolute_path(path, "the file to import"), secrets.token_hex(8)
        check_flag("replace", replace)
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            copy = await trio.to_thread.run_sync(
                _import.prepare, source, Path(directory), self._trioraft_options
            )
            await self._trioraft_begin_import(token, replace)
            try:
                size = await _send_pieces(self, token, copy)
                await self._trioraft_import(token, size, replace)
            except (RaftError, OSError):
                with contextlib.suppress(RaftError):
                    await self._trioraft_discard(token)
                raise

    async def copy_to(self, path: str | os.PathLike[str]) -> None:
        """Write this member's database to a new file, while commands continue.

        The copy is a plain SQLite file without the library's tables. It shows everything that was
        acknowledged before the call, and only its owner may read it.

        Raises:
            ConfigError: the file exists or cannot be written, or the caller is a client.

        *Cancellation:* waits until the copy is complete, if it has begun.
        """
        group, database = self._trioraft.check("copy_to"), self._trioraft_database
        group.loop_guard.check(f"{type(self).__name__}.copy_to")
        target = absolute_path(path, "the path of the copy")
        await group.retry(group.read_barrier)
        await trio.to_thread.run_sync(database.copy_to, target)

    @of_library(SELECT_LEVEL)
    @query
    def _trioraft_select(self, sql: str, parameters: Any) -> tuple[list[str], list[Any]]:
        return _select.select(cast(Connection, self._trioraft_reader), sql, parameters)

    @of_library(MAINTENANCE_LEVEL)
    @command
    def _trioraft_vacuum(self) -> None:
        self._trioraft_database.vacuum()

    @of_library(MAINTENANCE_LEVEL)
    @command
    def _trioraft_discard(self, token: str | None) -> None:
        with (db := self._trioraft_database.writer).unguarded():
            if token is None or _import.is_present(db, token):
                _import.discard(db)
        self._trioraft_database.guard.invalidate()

    @of_library(MAINTENANCE_LEVEL)
    @command
    def _trioraft_begin_import(self, token: str, replace: bool) -> None:
        with self._trioraft_database.writer.unguarded():
            _import.begin(self._trioraft_database, token, replace=replace)
        self._trioraft_database.guard.invalidate()

    @of_library(MAINTENANCE_LEVEL)
    @command
    def _trioraft_add_piece(self, token: str, start: int, data: bytes) -> None:
        with (db := self._trioraft_database.writer).unguarded():
            _import.add(db, token, start, data)

    @of_library(MAINTENANCE_LEVEL)
    @command
    def _trioraft_import(self, token: str, size: int, replace: bool) -> None:
        with self._trioraft_database.writer.unguarded():
            _import.finish(self._trioraft_database, token, size, replace=replace)
        self._trioraft.replica.notify(self.context.index, None)

    def _trioraft_upgrade_level(self, version: int) -> int:
        # At level 0, dropping a table deletes the rows that refer to it, even in a table rebuild.
        scripts = _pending_scripts(self, version)
        return int(any(re.search(r"\bdrop\s+table\b", script, re.IGNORECASE) for script in scripts))

    def _trioraft_migrates(self, version: int) -> bool:
        return any(_pending_scripts(self, version))

    def _trioraft_usage(self) -> tuple[int, int] | None:
        return self._trioraft_database.usage

    def _trioraft_warnings(self) -> Sequence[str]:
        return [warning] if (warning := self._trioraft_database.warning) else []

    # --- commands ---------------------------------------------------------------------------------

    def _trioraft_must_store(self, payload: bytes) -> bool:
        return (
            self._trioraft_database.must_store(self._trioraft.state.level)
            or _MARKS[0] in payload
            or _MARKS[1] in payload
        )

    def _trioraft_interrupt(self) -> None:
        self._trioraft_database.interrupter.set()

    def _trioraft_is_local(self, error: BaseException) -> bool:
        database = self._trioraft_database
        if isinstance(error, StorageError) and Path(error.path).is_relative_to(database.directory):
            return True
        return database.guard.is_local(error)

    def apply(self, command: Call, context: ApplyContext) -> bytes:
        """:meta private:"""
        database = self._trioraft_database
        try:
            try:
                return self._attempt(command, context)
            except Exception:
                if (answer := _retry_in_memory(self, command, context)) is None:
                    raise
                return answer
        except BaseException as error:
            self._trioraft_batch.clear()
            database.abandon()
            if (explained := _codes.explain(error, database.path)) is not None:
                raise explained from error  # noqa: ASYNC104  # no checkpoint, so no Cancelled
            raise

    def _attempt(self, command: Call, context: ApplyContext) -> bytes:
        """Run a command, and roll back what it changed if it failed."""
        database = self._trioraft_database
        _begin(self, command, context)
        guard = database.guard
        answer = self._run(command, context)
        is_kept = not is_refusal(answer)
        if guard.denied and behavior_at(self._trioraft.state.level).appends_reason:
            answer = add_reason(answer, guard.denied)
        if (fault := guard.finish(is_kept=is_kept)) is not None:
            is_kept, answer = False, self._fail(command, context, fault)
        if command.name == UPGRADE and TRIAL in command.arguments:
            is_kept = False
        if is_kept and records_fields(self, command):
            database.set_fields(self._trioraft.state.fields)
        elif is_kept and command.name == UPGRADE:
            database.set_version(self._trioraft.state.version)
        if (fault := database.end(keep=is_kept)) is not None:
            if is_kept:
                is_kept, answer = False, self._fail(command, context, fault)
            _repeat_batch(self)
        if is_kept:
            self._trioraft_batch.append((command, context))
        elif command.name == UPGRADE:
            self._trioraft.state.version = database.version
        return answer

    def _run(self, command: Call, context: ApplyContext) -> bytes:
        database = self._trioraft_database
        if command.name == UPGRADE and command.version <= self._trioraft_newest:
            migrate = behavior_at(self._trioraft.state.level).migrate
            try:
                for version in range(database.version + 1, command.version + 1):
                    migrate(database.writer, self.schema.get(version, ""))
            except (sqlite3.Error, ValueError) as error:
                if self._trioraft_is_local(error):
                    raise
                return self._fail(command, context, error)
        try:
            return super().apply(command, context)
        except Exception:
            # The body may have converted a disk error into another exception.
            database.guard.raise_local()
            raise

    def _fail(self, command: Call, context: ApplyContext, error: Exception) -> bytes:
        behavior = behavior_at(self._trioraft.state.level)
        can_be_declared = behavior.declares_commit_errors and command.name != UPGRADE
        method = f"{type(self).__name__}.{command.name or 'upgrade'}"
        return encode_error(
            error, self.declared_errors if can_be_declared else ()
        ) or encode_failure(describe_failure(error, method, context))

    @contextlib.contextmanager
    def _trioraft_alone(self, context: ApplyContext | None) -> Iterator[None]:
        database, is_kept = self._trioraft_database, False
        _open(self)
        database.prepare(self._trioraft.state.level, is_alone=True)
        database.begin(0.0 if context is None else context.time)
        try:
            yield
            is_kept = context is not None
        except sqlite3.Error as error:
            if database.guard.denied:
                error.add_note(database.guard.denied)
            raise
        finally:
            fault = database.guard.finish(is_kept=is_kept)
            lost = database.end(keep=is_kept and fault is None)
        if (fault := fault or lost) is not None:
            raise fault

    # --- queries ----------------------------------------------------------------------------------

    def query_stored(self, query: Any) -> tuple[bytes, Index]:
        """:meta private:"""
        return self._trioraft_query_stored(query, lambda _: None)

    def _trioraft_query_stored(
        self, query: Any, on_leave: Callable[[Callable[[], None] | None], None]
    ) -> tuple[bytes, Index]:
        # The body runs on a copy of this object with its own connection, which this thread uses
        # exclusively. Both are pooled for later queries.
        database = self._trioraft_database
        reader = database.take_reader()
        try:
            twin = reader.owner = reader.owner or self._make_reader(reader.db)
            with database.alarm, reader.lent(on_leave) as shown:
                # Use the reader's version: this object's changes before the migration commits.
                twin._trioraft.state.version, twin._trioraft.state.level = (
                    reader.version,
                    self._trioraft.state.level,
                )
                return twin.query(query), shown
        finally:
            database.return_reader(reader)

    def _make_reader(self, db: Connection) -> ReplicatedDatabase:
        twin = object.__new__(type(self))
        twin._trioraft = Calls(twin)
        vars(twin).update(vars(self), _trioraft_reader=db)
        return twin

    # --- the state --------------------------------------------------------------------------------

    async def _trioraft_open(self) -> None:
        """Open the database in a thread.

        *Cancellation:* interrupts the first script, and waits for the thread.
        """
        async with trio.to_thread.current_default_thread_limiter():
            await run_in_thread(self.stored_index, patience=math.inf, stop=self._trioraft_interrupt)

    def _trioraft_on_alarm(self, notify: Callable[[], None]) -> None:
        """Have `notify` called, in any thread, when a read suggests that the file is corrupt."""
        self._trioraft_database.alarm.notify = notify

    async def _trioraft_find_corruption(self) -> StorageError | None:
        """Check the whole file in a thread, even if the replica has stopped.

        *Cancellation:* interrupts the check.
        """
        interrupter, path = Interrupter(), self._trioraft_database.path
        check = partial(_integrity.find_corruption, path, self._trioraft_options, interrupter)
        return await run_in_thread(check, patience=_CHECK_PATIENCE, stop=interrupter.set)

    def stored_index(self) -> Index:
        """:meta private:"""
        if self._trioraft_database.discards_old_files and trio.lowlevel.in_trio_run():
            _open_on_loop(self)
        else:
            _open(self)
        with self._trioraft_database.explained():
            version, fields = self._trioraft_database.version, self._trioraft_database.fields
        if version > self._trioraft_newest:
            raise VersionError(
                f"{self.database_path} is of version {version} of {type(self).__name__}, and the"
                f" code of this node is at {self._trioraft_newest}: start it with the newer code"
            )
        self._trioraft.state.version = version
        self._trioraft.state.fields = fields
        return self._trioraft_database.applied

    def store_state(self, index: Index, sessions: Sequence[bytes], *, replace: bool) -> None:
        """:meta private:"""
        self._trioraft_batch.clear()
        self._trioraft_database.guard.drop_errors()
        try:
            self._trioraft_database.store(
                index, sessions, self._trioraft.state.level, replace=replace
            )
        except BaseException:
            self._trioraft_database.abandon()
            raise

    def stored_sessions(self) -> Iterable[bytes]:
        """:meta private:"""
        return self._trioraft_database.stored_sessions()

    def save(self) -> Iterable[Any]:
        """:meta private:"""
        return self._trioraft_database.view()

    def load(self, records: Iterator[Any]) -> None:
        """:meta private:"""
        self._trioraft_database.receive(records)

    def digest(self) -> Digest | Callable[[], Digest] | None:
        """Return a digest of each table, unless the database is larger than 256 MiB."""
        database = self._trioraft_database
        return database.view().digest if database.size <= DIGESTED_BYTES_MAX else {}


# These were added after the first release, so subclasses may still use their names.
ReplicatedDatabase._trioraft_taken -= {"vacuum", "import_file", "copy_to"}


def _inherit_options(cls: type[ReplicatedDatabase]) -> Options:
    inherited = [vars(base).get("_trioraft_options") for base in reversed(cls.__mro__[1:])]
    functions = [each for options in inherited if options for each in options.on_connect]
    return cls._trioraft_options._replace(on_connect=tuple(dict.fromkeys(functions)))


def _pending_scripts(machine: ReplicatedDatabase, version: int) -> list[str]:
    versions = range(machine._trioraft.state.version + 1, version + 1)
    return [machine.schema.get(each, "") for each in versions]


def _open(machine: ReplicatedDatabase) -> None:
    # A subclass may set `schema` on the instance, after the `__init__` of its base.
    machine._trioraft_database.script = machine.schema.get(1, "")
    machine._trioraft_database.open(machine._trioraft.state.level)


def _open_on_loop(machine: ReplicatedDatabase) -> None:
    interrupter = machine._trioraft_database.interrupter
    interrupter.deadline = time.monotonic() + _SCRIPT_SECONDS
    try:
        _open(machine)
    except sqlite3.OperationalError as error:
        if not interrupter.is_set:
            raise
        raise ConfigError(
            f"schema[1] of {type(machine).__name__} did not end within {_SCRIPT_SECONDS:g} s while"
            " the group was reopened: correct the script, and restart the node"
        ) from error
    finally:
        interrupter.deadline = math.inf


def _begin(machine: ReplicatedDatabase, command: Call, context: ApplyContext) -> None:
    database, level = machine._trioraft_database, machine._trioraft.state.level
    is_alone = command.name in _ALONE and behavior_at(level).isolates_migrations
    is_alone = is_alone and not records_fields(machine, command)
    if database.prepare(level, is_alone=is_alone):
        machine._trioraft_batch.clear()
    database.begin(context.time, is_migration=is_alone and command.name == UPGRADE)


def _repeat_batch(machine: ReplicatedDatabase) -> None:
    """Run the earlier commands of a transaction again, after it was rolled back."""
    batch, machine._trioraft_batch = machine._trioraft_batch, []
    try:
        for earlier in batch:
            machine._attempt(*earlier)
    finally:
        machine._trioraft_batch = batch


def _retry_in_memory(
    machine: ReplicatedDatabase, command: Call, context: ApplyContext
) -> bytes | None:
    """Return the result of a command that got SQLITE_FULL. None: the error counts as local."""
    database = machine._trioraft_database
    if not database.guard.saw_full:
        return None
    database.abandon()
    machine._trioraft.state.version = database.version
    if not _in_memory.can_decide(database.writer, database.guard.schema):
        return None
    try:
        with database.in_memory():
            _repeat_batch(machine)
            return machine._attempt(command, context)
    except sqlite3.OperationalError as error:
        if _codes.code_of(error) != sqlite3.SQLITE_INTERRUPT:
            raise
        return None


async def _send_pieces(machine: ReplicatedDatabase, token: str, path: Path) -> int:
    """Send a file through the log, and return its size."""
    start, size = 0, _PIECE_BYTES
    async with await trio.open_file(path, "rb") as file:
        while data := await file.read(size):
            try:
                await machine._trioraft_add_piece(token, start, data)
            except EntryTooLargeError:
                if size == 1:
                    raise
                size //= 2
                await file.seek(start)
            else:
                start += len(data)
    return start


def place_database(
    group_id: GroupId, machine: ReplicatedDatabase, directory: str | None, *, is_new: bool
) -> None:
    """Assign a directory to a database, unless the application has chosen one.

    Args:
        directory: the group's directory on this node, or None if the storage has none.
        is_new: the replica is empty, so any files there belong to an earlier replica.

    Raises:
        ConfigError: the database has no directory.
    """
    machine._trioraft_database.has_history = not is_new
    if machine._trioraft_database.given is not None:
        return
    if directory is None:
        name = type(machine).__name__
        raise ConfigError(
            f"the {name} of group {group_id} has no directory, because this node's storage is not"
            f" on a real disk: pass one, as in {name}(directory)"
        )
    machine._trioraft_database.directory = Path(directory).absolute()
    machine._trioraft_database.discards_old_files = is_new
