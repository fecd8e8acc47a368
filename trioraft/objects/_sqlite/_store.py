"""The database of one replica.

- **One transaction holds a batch of commands**, each in a savepoint. A command that raises is
  rolled back, and a batch costs one commit. Batch boundaries differ between replicas, so they must
  never affect a result: see `Database.must_store`.
- **SQLite's write-ahead log is synced at checkpoints, not at each commit.** A power failure may
  lose the last transactions, which are then replayed from the Raft log.
- **A restore, import or vacuum replaces the file with one rename**, together with its applied
  index.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import json
import shutil
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from ..._errors import ConfigError, StorageError, WireError
from ..._types import Index
from . import _codes, _files, _in_memory, _level0, _quota, _scripts
from ._connection import Connection, Options, connect
from ._guard import ROLLED_BACK, Guard, set_up
from ._integrity import set_up_sound
from ._interrupt import Interrupter
from ._levels import behavior_at
from ._readers import Reader
from ._rows import RowLimits
from ._schema import PREFIX
from ._view import View

_PRAGMAS: Final = (
    # The defaults of these differ between builds of SQLite.
    "foreign_keys = ON",
    "recursive_triggers = OFF",
    "trusted_schema = ON",
)

_WAL_BYTES: Final = 64 << 20
"""A write-ahead log that has grown beyond this is truncated when it can be."""

_SHRINK_BYTES: Final = 1 << 20
"""With auto_vacuum, a commit that frees more than this is followed by a checkpoint."""

_HOW_TO_IMPORT: Final = "To begin with an existing SQLite file, call import_file() on a new group"


class Database:
    """One replica's database. Only the methods for readers are thread-safe."""

    def __init__(self, directory: Path | None, script: str, options: Options) -> None:
        """
        Args:
            directory: the application's choice of directory, or None to let the node choose.
            script: creates the initial state.
        """
        self.given: Final = directory
        self.directory = directory or Path()
        self.script = script
        self.options: Final = options
        self.discards_old_files = False
        """The directory's contents belong to another incarnation of the group, and are removed."""
        self.has_history = False
        """The replica has a log or snapshot, so it is too late to reject the first script."""
        self.applied: Index = 0
        """The index up to which the state is stored."""
        self.number = 0
        """The number in the name of the current file."""
        self.usage: tuple[int, int] | None = None
        """The stored logical bytes and the quota; None if there is no quota."""
        self.warning = ""
        self.interrupter: Final = Interrupter()
        """Set when the replica stops. Nothing is stored from then on."""
        self.alarm: Final = _codes.Alarm()
        self.guard: Guard
        """Set by `open`."""
        self._level = -1  # of `guard`
        self._generation = 0
        self._readers = list[Reader]()
        self._next: Path | None = None  # the file that the next `store` switches to
        self._copies = itertools.count()
        self._size = 0  # at the last commit, if the file has auto_vacuum
        self._lacks_statement = False
        self._memory_ceiling: int | None = None  # within `in_memory`

    def __del__(self) -> None:
        # The writer's SQL functions refer to its guard, and the guard to the writer. The garbage
        # collector cannot see that cycle, so without this a removed group would keep its files.
        if self._level >= 0:
            self.writer.dispose()

    @property
    def path(self) -> Path:
        """The current database file."""
        return self.directory / f"{self.number}.db"

    @property
    def writer(self) -> Connection:
        return self.guard.db

    # --- opening ----------------------------------------------------------------------------------

    def open(self, level: int) -> None:
        """Open the state, or make a new one. Does nothing if it is open.

        Raises:
            StorageError: ``corrupt``, ``full`` or ``io``.
            ConfigError: the first script is rejected, or the directory cannot be used.
        """
        if self._level >= 0:
            return
        if not self.directory.is_absolute():
            raise ConfigError("a database that is in no group needs a directory: pass one")
        with self.explained():
            if self.directory.is_file():
                raise ConfigError(f"{self.directory} is a file, not a directory. {_HOW_TO_IMPORT}")
            if self.discards_old_files and self.directory.exists():
                shutil.rmtree(self.directory)
            _files.make_directory(self.directory)
            self.number = _files.newest_number(self.directory)
            if self.number:
                self._check_current_file()
            _files.remove_leftovers(self.directory, self.number)
            if not self.number:
                if not self.has_history:
                    _scripts.check_first(self.script, self.options, self.interrupter)
                self._name(self._build(_level0.statements(self.script)))
            self._connect(level)

    def _check_current_file(self) -> None:
        """Check that the current file is ours before changing anything, and restrict its mode."""
        with contextlib.closing(connect(self.path, mode="ro")) as db:
            _codes.check_schema(db)
            if not db.value("SELECT 1 FROM sqlite_master WHERE name = 'trioraft_state'"):
                raise ConfigError(
                    f"{self.path} is not a file of a replicated database: move it away."
                    f" {_HOW_TO_IMPORT}"
                )
        for ending in ("", "-wal", "-shm"):
            _files.restrict(Path(f"{self.path}{ending}"))
        if self.given is None:
            _files.restrict(self.directory)
            _files.restrict(self.directory.parent)

    def new_part(self) -> Path:
        """Make the empty file for the next state."""
        return _files.create(self.directory / f"{self.number + 1}.part")

    def _build(self, statements: list[str]) -> Path:
        # A connection that is closed late would remove the journal of the next file of this name.
        with contextlib.closing(connect(part := self.new_part())) as db:
            _scripts.build(self.interrupter.watch(db), statements, self.options)
        return part

    def _connect(self, level: int) -> None:
        """Replace the writer with a new connection to the current file."""
        is_in_memory = self._memory_ceiling is not None
        db = connect(
            self.path,
            "journal_mode = WAL",
            "synchronous = NORMAL",
            f"journal_size_limit = {_WAL_BYTES}",
            *_PRAGMAS,
            *behavior_at(level).pragmas,
            *(_in_memory.PRAGMAS if is_in_memory else ()),
        )
        self.applied = db.value("SELECT applied FROM trioraft_state")
        db.locks = _files.Locks(self.path)
        self.interrupter.watch(db)
        set_up_sound(db, self.options)
        guard = behavior_at(level).guard(db, self.options)
        if behavior_at(level).limits_rows:
            guard.rows = RowLimits(db, self.options.result_bytes_max)
        if is_in_memory:
            guard.is_in_memory = True
            db.set_progress_handler(self._must_abort, _in_memory.STEPS_PER_CHECK)
        self.usage = _quota.usage(db)
        self._lacks_statement = _scripts.lost_a_statement(self.script) and not _quota.read_setting(
            db, "whole script"
        )
        if self._level >= 0:
            self._disconnect()
        self.guard, self._level = guard, level
        self._size = self.size if db.value("PRAGMA auto_vacuum") else 0
        self._generation += 1
        with contextlib.suppress(IndexError):
            while True:  # an open connection would keep the space of a replaced file in use
                self._readers.pop().db.close()

    def _disconnect(self) -> None:
        self.writer.close()
        if self.writer.locks is not None:
            self.writer.locks.release()

    def _name(self, part: Path) -> None:
        """Rename a complete file, making it the current one."""
        _files.sync(part)
        number = int(part.stem)
        part.rename(self.directory / f"{number}.db")
        _files.sync(self.directory)
        self.number = number

    @contextlib.contextmanager
    def explained(self) -> Iterator[None]:
        """Translate SQLite and OS errors into errors with advice."""
        try:
            yield
        except sqlite3.Error as error:
            if (explained := _codes.explain(error, self.path)) is None:
                raise
            raise explained from error
        except OSError as error:
            kind = "full" if error.errno == errno.ENOSPC else "io"
            raise StorageError(kind, str(self.directory), error.strerror or str(error)) from error

    def _must_complete(self, level: int) -> bool:
        return self._lacks_statement and behavior_at(level).completes_first_script

    def _complete_first_script(self) -> None:
        """Run the last statement of ``schema[1]`` if level 0 skipped it (`_level0.statements`).

        This happens once, on reaching level 1, and only if the database is still unchanged. In a
        database that is in use, a late statement could do harm.
        """
        db, part = self.writer, None
        if _scripts.is_as_built(db, _level0.statements(self.script), self.options):
            with contextlib.suppress(ConfigError):
                _scripts.check_first(self.script, self.options, self.interrupter)
                part = self._build(_scripts.statements(self.script))
        self.interrupter.check()
        if part is None or self.version > 1:
            _quota.write_setting(db, "whole script", 1)
            db.commit()
            self._lacks_statement = False
            return
        with contextlib.closing(connect(part)) as new:
            self.copy_library_state(new)
            _quota.write_setting(new, "whole script", 1)
            new.commit()
        self._take_over(part, self.applied, (), replace=False)

    # --- commands ---------------------------------------------------------------------------------

    @property
    def version(self) -> int:
        """The application version of the state."""
        with self.writer.unguarded():
            return int(self.writer.value("SELECT version FROM trioraft_state"))

    def set_version(self, version: int) -> None:
        self.writer.run("UPDATE trioraft_state SET version = ?", (version,))

    @property
    def fields(self) -> dict[str, list[str]]:
        """The fields of records that are in use, by class name."""
        with self.writer.unguarded():
            return dict(json.loads(_quota.read_setting(self.writer, "fields") or "{}"))

    def set_fields(self, fields: dict[str, list[str]]) -> None:
        if fields != self.fields:
            with self.writer.unguarded():
                _quota.write_setting(self.writer, "fields", json.dumps(fields))
            self.guard.sync()  # the table of settings may be new

    def must_store(self, level: int) -> bool:
        """Whether the transaction must end before the next command.

        That includes a change of the schema: after one, ROLLBACK TO aborts all open cursors until
        the transaction ends, so a command would depend on the others in its batch.
        """
        return self._needs_new_connection(level) or self.guard.changed_schema

    def _needs_new_connection(self, level: int) -> bool:
        return (
            level != self._level
            or (self.guard.is_spent and behavior_at(level).replaces_spent_connection)
            or self._next is not None
            or self.guard.is_in_memory != (self._memory_ceiling is not None)
        )

    @contextlib.contextmanager
    def in_memory(self) -> Iterator[None]:
        """Keep the commands that start in this block from writing to any file before they
        commit.
        """
        self._memory_ceiling = _in_memory.resident_bytes() + _in_memory.BYTES_MAX
        try:
            yield
        finally:
            self._memory_ceiling = None

    def _must_abort(self) -> bool:
        ceiling = self._memory_ceiling
        if self.interrupter.is_set:  # this handler replaces the interrupter's
            return True
        return ceiling is not None and _in_memory.resident_bytes() > ceiling

    def prepare(self, level: int, *, is_alone: bool) -> bool:
        """Get the connection ready for a command. Return whether the batch had to be committed,
        which happens only if the caller ignores `must_store`, as `LocalObject` does.

        Args:
            is_alone: the command needs a transaction of its own.
        """
        is_due = is_alone or self._needs_new_connection(level)
        if not (is_due or self._must_complete(level)):
            return False
        with self.explained():
            if was_open := self.writer.in_transaction or self._next is not None:
                self._commit(self.applied, (), replace=False)
            if self._needs_new_connection(level):
                self._check_applied()
                order = self.writer.value("PRAGMA reverse_unordered_selects")  # `testing.check`
                self._connect(level)
                self.writer.run(f"PRAGMA reverse_unordered_selects = {order}")
            if self._must_complete(level):
                self._complete_first_script()
        return was_open

    def begin(self, now: float, *, is_migration: bool = False) -> None:
        """Begin a command: what follows can be rolled back.

        Args:
            now: the time of the command, in seconds since 1970.
            is_migration: turn foreign keys off. That works only outside of a transaction.
        """
        db, guard = self.writer, self.guard
        if is_migration:
            guard.is_migrating = guard.is_spent = True
            db.run("PRAGMA foreign_keys = OFF")
        if not db.in_transaction:
            self._begin_batch()
        db.run(f"SAVEPOINT {PREFIX}")
        guard.begin(now)
        guard.ledger.is_enforced = not is_migration

    def _begin_batch(self) -> None:
        self.writer.run("BEGIN IMMEDIATE")
        self._check_applied()

    def _check_applied(self) -> None:
        applied = self.writer.value("SELECT applied FROM trioraft_state")
        if applied != self.applied:
            text = f"the state is as of index {applied}, and this replica left it at {self.applied}"
            raise StorageError(
                "foreign",
                str(self.path),
                f"{text}: another replica writes to this directory, and each needs its own",
            )

    def end(self, *, keep: bool) -> Exception | None:
        """End a command. If an error is returned, it has rolled back the whole batch."""
        self.interrupter.check()
        db = self.writer
        fault: Exception | None = None
        if not db.in_transaction:
            fault = sqlite3.IntegrityError(ROLLED_BACK)
        elif (fault := self.guard.find_fatal()) is None:
            try:
                self._release(keep=keep)
            except sqlite3.Error as error:
                # The savepoint is gone, or a full-text index has failed to write its changes.
                self.guard.failed(error)
                if self.guard.is_local(error):
                    raise
                fault = error
        if fault is not None:
            self.abandon()
        elif not keep:
            self.guard.rolled_back()
        self.guard.verify()
        if fault is not None:
            db.rollback()
        return fault

    def _release(self, *, keep: bool) -> None:
        db = self.writer
        if not keep:
            db.run(f"ROLLBACK TO {PREFIX}")
        try:
            db.run(f"RELEASE {PREFIX}")
        except sqlite3.OperationalError as error:
            if _codes.code_of(error) != sqlite3.SQLITE_BUSY:
                raise
            db.close_stray_cursors()
            db.run(f"RELEASE {PREFIX}")

    def abandon(self) -> None:
        """Roll back to the last stored state."""
        with contextlib.suppress(sqlite3.Error):
            self.writer.take_back()
        for _ in range(2):  # the one interrupt may hit the first attempt
            with contextlib.suppress(sqlite3.Error):  # SQLite may have rolled back already
                self.writer.rollback()
        self.guard.rolled_back()
        self._next = None

    def store(
        self, applied: Index, sessions: Sequence[bytes], level: int, *, replace: bool
    ) -> None:
        """See `StateMachine.store_state`."""
        with self.explained():
            self._commit(applied, sessions, replace=replace)
        # The batch is stored, so no error may suggest otherwise. `prepare` tries again.
        with contextlib.suppress(StorageError, sqlite3.Error):
            if self._size:
                self._shrink()
            if self.guard.is_spent or self.guard.is_in_memory or self._must_complete(level):
                self.prepare(level, is_alone=False)

    def _commit(self, applied: Index, sessions: Sequence[bytes], *, replace: bool) -> None:
        self.interrupter.check()
        db, guard = self.writer, self.guard
        if self._next is not None:
            part, self._next = self._next, None
            self._take_over(part, applied, sessions, replace=replace)
            return
        if not db.in_transaction:
            self._begin_batch()
        _write_state(db, applied, sessions, replace=replace)
        usage = _quota.usage(db) if self.usage or guard.changed_schema else None
        db.run("COMMIT")
        self.applied, self.usage, guard.changed_schema = applied, usage, False

    def _shrink(self) -> None:
        """Only a checkpoint truncates the file, and SQLite runs one only after 1000 pages."""
        before, self._size = self._size, self.size
        if before - self._size > _SHRINK_BYTES:
            self.writer.run("PRAGMA wal_checkpoint(PASSIVE)").fetchall()

    def stored_sessions(self) -> list[bytes]:
        with self.alarm, self.writer.unguarded(), self.writer.unlimited():
            rows = self.writer.run("SELECT record FROM trioraft_sessions ORDER BY number")
            return [record for (record,) in rows]

    @property
    def size(self) -> int:
        """The size of the database in bytes."""
        return int(self.writer.value("PRAGMA page_count") * self.writer.value("PRAGMA page_size"))

    # --- readers ----------------------------------------------------------------------------------

    def _connect_reader(self, *settings: str) -> Connection:
        """Return a new connection that sees what is stored."""
        while True:
            path = self.path
            try:
                db = connect(path, *_PRAGMAS, *settings)
                db.value("SELECT applied FROM trioraft_state")  # opens the write-ahead log
            except sqlite3.OperationalError:
                if path == self.path:
                    raise
            else:
                if path == self.path:  # otherwise the file was replaced meanwhile
                    set_up(db, self.options)
                    return db

    def take_reader(self) -> Reader:
        generation = self._generation
        with contextlib.suppress(IndexError):
            while True:
                if (reader := self._readers.pop()).generation == generation:
                    return reader
        with self.alarm:
            db = self._connect_reader("query_only = ON")
            return Reader(db, generation, self.options, self.alarm)

    def return_reader(self, reader: Reader) -> None:
        if not reader.is_spent and reader.generation == self._generation:
            self._readers.append(reader)
        else:
            reader.db.close()

    def view(self) -> View:
        """Pin the state as it is stored now."""
        copy = self.directory / f"copy-{next(self._copies)}"
        with self.alarm:
            return View(self._connect_reader("query_only = ON"), copy, self.options, self.alarm)

    def copy_to(self, path: Path) -> None:
        """See `ReplicatedDatabase.copy_to`."""
        if self._level < 0:
            raise ConfigError("copy_to() is for members: a client has no database to copy")
        try:
            if path.exists():
                raise ConfigError(f"{path} exists: give copy_to() the name of a new file")
            if path.parent.samefile(self.directory):
                raise ConfigError(f"{path} is in the database's own directory: choose another")
            self.view().copy_to(path)
        except (sqlite3.Error, OSError) as error:
            raise ConfigError(f"the database cannot be copied to {path}: {error}") from error

    # --- another file -----------------------------------------------------------------------------

    def receive(self, pieces: Iterable[Any]) -> None:
        """Write a received database, which replaces the current one at the next `store`."""
        self._next = self.write_part(pieces)

    def write_part(self, pieces: Iterable[Any]) -> Path:
        with self.explained():
            part = self.new_part()
            try:
                with part.open("wb") as file:
                    for piece in pieces:
                        if type(piece) is not bytes:
                            raise WireError(
                                "this snapshot has attributes, and no database: it is of another"
                                " class"
                            )
                        file.write(piece)
            except BaseException:
                part.unlink(missing_ok=True)
                raise
        return part

    def replace_by(self, part: Path) -> None:
        """Switch to this file, which includes the library's tables, at the next `store`."""
        self._next = part

    def copy_library_state(self, new: Connection) -> None:
        """Copy index, version, sessions, fields and quota into a database with fresh tables."""
        new.run("UPDATE trioraft_state SET version = ?", (self.version,))
        _write_state(new, self.applied, self.stored_sessions(), replace=True)
        if (fields := _quota.read_setting(self.writer, "fields")) is not None:
            _quota.write_setting(new, "fields", fields)
        if (limit := _quota.read_setting(self.writer, "quota")) is not None:
            _quota.set_limit(new, limit)

    def vacuum(self) -> None:
        """Write a compacted copy, which replaces the current file at the next `store`.

        Unlike VACUUM, VACUUM INTO preserves all rowids, so a replica without space can skip it.
        """
        part = self.directory / f"{self.number + 1}.part"
        try:
            with self.explained(), contextlib.closing(self._connect_reader()) as db:
                self.interrupter.watch(db)
                db.run("VACUUM INTO ?", (str(self.new_part()),))
                _keep_sequences(db, part)
        except StorageError as error:
            part.unlink(missing_ok=True)
            if error.kind != "full":
                raise
            self.warning = (
                "vacuum() was skipped on this node, because its disk has no space for a copy of the"
                " database: free some, and call it again"
            )
        else:
            self._next, self.warning = part, ""

    def _take_over(
        self, part: Path, applied: Index, sessions: Sequence[bytes], *, replace: bool
    ) -> None:
        # Without a write-ahead log, the file is complete when it is closed.
        with contextlib.closing(connect(part, "journal_mode = MEMORY")) as db:
            _write_state(db, applied, sessions, replace=replace)
            db.commit()
        try:
            self._disconnect()
            self._name(part)
            _files.remove_leftovers(self.directory, self.number)
            self._connect(self._level)
        except (sqlite3.Error, OSError) as error:
            # Not "full" or "busy": the group would reapply commands that the new file may contain.
            text = f"the new file cannot be opened ({error}): fix the cause, and restart the node"
            raise StorageError("io", str(self.path), text) from error


def _keep_sequences(source: Connection, part: Path) -> None:
    """VACUUM drops ``sqlite_sequence`` if no table uses it, and a command could notice that."""
    exists = "SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'"
    with contextlib.closing(connect(part, "journal_mode = MEMORY")) as db:
        if source.value(exists) and not db.value(exists):
            db.run(f"CREATE TABLE {PREFIX}_any (id INTEGER PRIMARY KEY AUTOINCREMENT)")
            db.run(f"DROP TABLE {PREFIX}_any")
            for row in source.run("SELECT rowid, name, seq FROM sqlite_sequence"):
                db.run("INSERT INTO sqlite_sequence (rowid, name, seq) VALUES (?, ?, ?)", row)
            db.commit()


def _write_state(
    db: Connection, applied: Index, sessions: Sequence[bytes], *, replace: bool
) -> None:
    db.run("UPDATE trioraft_state SET applied = ?", (applied,))
    if replace:
        db.run("DELETE FROM trioraft_sessions")
    with db.unlimited():
        for record in sessions:
            db.run("INSERT INTO trioraft_sessions (record) VALUES (?)", (record,))
