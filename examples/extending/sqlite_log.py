"""The log of one group, for `sqlite_storage`."""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import attrs
from sqlite_snapshots import Snapshots

from trioraft import CorruptLogError, EntryId, InvariantError, StorageError, WireError
from trioraft.core import (
    Compaction,
    Durable,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    LoadEntries,
    Outline,
    decode_configuration,
    encode_configuration,
)
from trioraft.storage import (
    GroupKey,
    GroupRecord,
    LogStorage,
    Member,
    RecoveredGroup,
    SnapshotStorage,
    WriteListener,
)
from trioraft.wire import open_record

if TYPE_CHECKING:
    from sqlite_storage import SqliteStorage

Database = sqlite3.Connection

# Replica numbers are stored as blobs, because they can overflow SQLite's signed integers.
NUMBER = struct.Struct(">QQI")  # term, index, and the genesis of the group that assigned it


def one(db: Database, columns: str, key: GroupKey) -> tuple | None:
    """Select columns of a group's row, or None unless exactly this incarnation exists."""
    return db.execute(
        f"SELECT {columns} FROM groups WHERE group_id = ? AND incarnation = ? AND NOT removed", key
    ).fetchone()


def recovered_group(db: Database, key: GroupKey) -> RecoveredGroup:
    """Load the state of a group id, whatever its incarnation. Reads only the terms and
    configurations of the log, not the commands.
    """
    row = db.execute(
        "SELECT incarnation, removed, me_node, me_number, awaits_number, configuration, class_name,"
        " term, vote, commit_index, time, start_term, start_index, snapshot_term, snapshot_index,"
        " start_configuration FROM groups WHERE group_id = ?",
        key[:1],
    ).fetchone()
    if row is None:
        return RecoveredGroup(key.group_id)
    (
        incarnation,
        removed,
        me_node,
        me_number,
        awaits_number,
        configuration,
        class_name,
        term,
        vote,
        commit,
        time,
        *ids,
        start_configuration,
    ) = row
    number_term, number_index, genesis = NUMBER.unpack(me_number)
    me = Member(me_node, EntryId(number_term, number_index), genesis)
    key = GroupKey(key.group_id, incarnation)
    if removed:
        return RecoveredGroup(key.group_id, tombstone=key, barred=me.replica)
    record = GroupRecord(
        key, me, decode_configuration(configuration), bool(awaits_number), class_name
    )
    start, snapshot = EntryId(*ids[:2]), EntryId(*ids[2:])
    # The SQL index covers this query. Terms never decrease, so each term is one contiguous range.
    columns = "min(idx), term, max(idx), sum(size)"
    runs = db.execute(
        f"SELECT {columns} FROM entries WHERE group_id = ? GROUP BY term ORDER BY term", key[:1]
    ).fetchall()
    configurations = [(start.index, decode_configuration(start_configuration or configuration))]
    for index, data in configuration_records(db, key):
        configurations.append(
            (
                index,
                decode_configuration(open_record(data, 0, payload_bytes_max=len(data))[1].payload),
            )
        )
    outline = Outline(
        start,
        [(first, run_term) for first, run_term, *_ in runs if run_term != start.term],
        runs[-1][2] if runs else None,
        configurations,
        time,
    )
    durable = Durable(
        hard_state=HardState(term, vote),
        outline=outline,
        log_bytes=sum(size for *_, size in runs),
        snapshot=snapshot,
        commit=commit,
    )
    return RecoveredGroup(key.group_id, record, durable)


def configuration_records(db: Database, key: GroupKey) -> Iterator[tuple[int, bytes]]:
    return db.execute(
        "SELECT idx, record FROM entries WHERE group_id = ? AND kind = ? ORDER BY idx",
        (key.group_id, int(EntryKind.CONFIGURATION)),
    )


@attrs.define(eq=False)
class Log(LogStorage):
    storage: SqliteStorage
    key: GroupKey
    me: Member
    """This member, with the latest replica number that was submitted."""
    is_closed: bool = False
    """Whether the group is being removed. It can be re-created with the same key, and then gets a
    new `Log`.
    """
    snapshots: SnapshotStorage = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.snapshots = Snapshots(self.storage, self.key, self.exists)

    def exists(self, db: Database) -> bool:
        """Return whether the group still exists."""
        return not self.is_closed and one(db, "1", self.key) is not None

    def attach(self, listener: WriteListener) -> None:
        self._check_open()
        self.storage.attach(self.key.group_id, listener)

    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        if me is not None and (me.node_id != self.me.node_id or me.replica <= self.me.replica):
            raise InvariantError(f"cannot change {self.me} to {me}: replica numbers must increase")
        rows = [
            (
                self.key.group_id,
                entry.index,
                entry.term,
                int(entry.kind),
                len(entry.record),
                entry.record,
            )
            for entry in entries
        ]
        if not all(row[-1] for row in rows):
            raise InvariantError(f"an entry of {self.key} was written without being sealed")
        time = entries[-1].time if entries else 0

        def change(db: Database) -> None:
            # No write is accepted after a removal, so the group still exists when this runs.
            if me is not None:
                self._set(
                    db, "me_number = ?, awaits_number = 0", NUMBER.pack(*me.replica, me.genesis)
                )
            if hard_state is not None:
                self._set(db, "term = ?, vote = ?", hard_state.term, hard_state.vote)
            if install is not None:
                self._install(db, install)
            if rows:
                db.execute(
                    "DELETE FROM entries WHERE group_id = ? AND idx >= ?",
                    (self.key.group_id, rows[0][1]),
                )
                db.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?)", rows)
                self._set(db, "time = ?", time)

        self._submit(change, sequence, sum(len(row[-1]) for row in rows))
        self.me = me or self.me

    def compact(self, compaction: Compaction) -> None:
        def change(db: Database) -> None:
            found = one(db, "start_index, snapshot_index", self.key)
            if found is None:
                return
            if compaction.start.index > found[0]:
                self._compact_to(db, compaction.start)
            if compaction.snapshot.index > found[1]:
                self._set(db, "snapshot_term = ?, snapshot_index = ?", *compaction.snapshot)
                self.storage.unname(
                    db,
                    "named AND group_id = ? AND idx < ?",
                    self.key.group_id,
                    compaction.snapshot.index,
                )
            self._set(db, "commit_index = max(commit_index, ?)", compaction.commit)

        self._submit(change)

    def _submit(self, change: Callable[[Database], None], sequence: int = 0, size: int = 0) -> None:
        self._check_open()
        self.storage.write(change, self.key.group_id, sequence, size)

    def _check_open(self) -> None:
        if self.is_closed:
            raise InvariantError(f"cannot write to group {self.key}: it was removed")

    def _set(self, db: Database, assignments: str, *values: object) -> None:
        db.execute(
            f"UPDATE groups SET {assignments} WHERE group_id = ?", (*values, self.key.group_id)
        )

    def _compact_to(self, db: Database, start: EntryId) -> None:
        """Compact the log through `start`, and keep the configuration in effect there."""
        for index, data in configuration_records(db, self.key):
            if index <= start.index:
                self._set(
                    db,
                    "start_configuration = ?",
                    open_record(data, 0, payload_bytes_max=len(data))[1].payload,
                )
        db.execute(
            "DELETE FROM entries WHERE group_id = ? AND idx <= ?", (self.key.group_id, start.index)
        )
        self._set(db, "start_term = ?, start_index = ?", *start)

    def _install(self, db: Database, install: InstallSnapshot) -> None:
        """Install a snapshot. Keep the entries after it only if the log contains its last entry."""
        at = install.at
        held = db.execute(
            "SELECT 1 FROM entries WHERE group_id = ? AND idx = ? AND term = ?",
            (self.key.group_id, at.index, at.term),
        )
        if held.fetchone() is None and one(db, "start_term, start_index", self.key) != at:
            db.execute("DELETE FROM entries WHERE group_id = ?", (self.key.group_id,))
        self._compact_to(db, at)
        self._set(db, "start_configuration = ?", encode_configuration(install.configuration))
        self._set(
            db,
            "snapshot_term = ?, snapshot_index = ?, commit_index = max(commit_index, ?),"
            " time = max(time, ?)",
            *at,
            at.index,
            install.time,
        )

    async def read(self, load: LoadEntries) -> tuple[Entry, ...]:
        return await self.storage.transact(lambda db: self._read(db, load))

    def _read(self, db: Database, load: LoadEntries) -> tuple[Entry, ...]:
        found: list[Entry] = []
        size = 0
        if not self.exists(db):
            raise StorageError("removed", self.storage.path, f"group {self.key} was removed")
        query = (
            "SELECT idx, term, record FROM entries WHERE group_id = ? AND idx BETWEEN ? AND ? ORDER"
            " BY idx"
        )
        for index, term, data in db.execute(query, (self.key.group_id, load.first, load.last)):
            try:
                key, entry, _ = open_record(data, 0, payload_bytes_max=len(data))
            except WireError as error:
                raise CorruptLogError(
                    self.storage.path, 0, f"entry {index} of {self.key}: {error}"
                ) from None
            if (key, entry.index, entry.term) != (self.key, index, term):
                raise CorruptLogError(
                    self.storage.path,
                    0,
                    f"expected entry {index}@{term} of {self.key}, found {entry} of {key}",
                )
            size += len(entry.payload)
            if index != load.first + len(found) or (found and size > load.bytes_max):
                break  # the first entry was compacted away, or the size limit is reached
            found.append(entry)
        return tuple(found)
