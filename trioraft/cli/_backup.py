"""``trioraft backup`` copies groups of a running cluster to a file. ``trioraft restore`` makes the
directories of a new cluster from it. `wire._backup_file` has the format.

**A backup.** The state of each group is consistent, and shows everything that was acknowledged when
its copy was begun. Different groups are copied one after the other, so they are of different
moments.

The file is written as ``FILE.part`` and gets its name when it is complete and synced. If the
command is interrupted, the next call with the same file goes on where it ended, also inside of a
group, if the node still has the snapshot.

A group that its node cannot snapshot is left out, and the file lists it as missing. The command
then fails, and so does a restore that does not name its groups.

**A restore.** Each node gets the whole state of each group, and all of them together are its
founders. So the new cluster needs no member of the old one, and can elect a leader at once. It has
another cluster id, and its groups have new incarnations: nodes of the old cluster have nothing in
common with it, even at the same addresses.

The backup is read and checked as a whole before anything is made. `storage.make_directories` sees
to it that the directories are either all complete or none can be used.

The parts, in this order: ``backup``; `back_up`, which needs nothing but a connection; the file;
``restore``; reading a backup; making the directories.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import shlex
import stat
from argparse import Namespace
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any, Final

import attrs
import trio

from .._errors import (
    BusyError,
    GroupNotFoundError,
    NotAllowedError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    StorageError,
    TransportError,
    WireError,
)
from .._types import EntryId, GroupId, GroupKey, Member, NodeId
from ..client import Connection
from ..core import Configuration
from ..storage import (
    DirectoryStorage,
    FileStorage,
    GroupRecord,
    RealDisk,
    WalStorage,
    draw_incarnation,
    fill_group,
    inspect_directory,
    read_backup,
    take_groups,
    verify,
)
from ..wire import (
    BACKUP_END_BYTES,
    BackupEnd,
    BackupHead,
    BackupPart,
    BackupReader,
    BackupWriter,
    GroupCopied,
    GroupCopy,
    check_cluster_id,
    decode_value,
    is_whole,
)
from ._connect import connect
from ._node import read_groups
from ._output import FOUND, WELL, RefusedError, complain, counted, position, progress, size, tell
from ._recover import directories_of, make_nodes, node_of

PIECE_BYTES: Final = 256 << 10
PART_SUFFIX: Final = ".part"

_DIGEST_BYTES: Final = 32

_ENDS_THE_CALL: Final = (
    BusyError,
    NotAllowedError,
    NotLeaderError,
    OutcomeUnknownError,
    TransportError,
)
"""Errors that say nothing lasting about the group. The next call resumes the backup."""


async def back_up_groups(options: Namespace) -> int:
    path: Path = options.file
    missing = dict[GroupId, RaftError]()
    async with connect(options, options.address) as connection:
        copies = await back_up(
            connection, path, group_ids=options.group, stale=options.stale, missing=missing
        )
    for group_id, error in missing.items():
        complain(f"group {group_id} is not in the backup: {error}")
    total = path.stat().st_size
    lines = [
        *(
            f"group {each.key.group_id}: up to {each.last}, {size(each.snapshot_bytes)}"
            for each in copies
        ),
        f"{path}: {counted(len(copies), 'group')}, {size(total)}",
    ]
    if missing:
        lines.append(f"INCOMPLETE: it lacks {counted(len(missing), 'group')}: {sorted(missing)}")
    groups = [
        {"group": copy.key.group_id, "index": copy.last.index, "term": copy.last.term}
        for copy in copies
    ]
    left_out = [{"group": group_id, "error": str(error)} for group_id, error in missing.items()]
    document = {"file": str(path), "bytes": total, "groups": groups, "missing": left_out}
    return tell(options, document, lines, FOUND if missing else WELL)


async def back_up(
    connection: Connection,
    path: Path,
    *,
    group_ids: Sequence[GroupId] = (),
    stale: bool = False,
    missing: dict[GroupId, RaftError] | None = None,
) -> list[GroupCopy]:
    """Copy groups to a file. Returns what the file has of each.

    Args:
        group_ids: those to copy; none: all that the node has.
        stale: take the state that the node has, without asking a leader how old it is.
        missing: gets the groups that the node cannot snapshot, which are then left out, unless no
            group at all was copied. None: the first such error is raised.

    Raises:
        StorageError: ``exists``: there is such a file; ``locked``: another backup writes it;
            ``io``; ``backup``: what is there is no interrupted backup, or one of another cluster.
        RaftError: as the node has raised it. What was copied stays, and the next call goes on.
    """
    wanted = list(group_ids) or [row["group"] for row in await read_groups(connection)]
    await _check_free(path)
    file = await _File.open(path.with_name(path.name + PART_SUFFIX))
    try:
        done = {copy.key.group_id: copy for copy in file.copies}
        for group_id in wanted:
            if group_id in done:
                continue
            copied = await _copy_group(connection, file, group_id, stale)
            if isinstance(copied, GroupCopy):
                done[group_id] = copied
            elif missing is None or (group_ids and isinstance(copied, GroupNotFoundError)):
                raise copied
            else:
                missing[group_id] = copied
        if missing and not done:
            raise next(iter(missing.values()))
        await file.finish(path, sorted(missing or ()))
    finally:
        file.close()
    return [done[group_id] for group_id in sorted(done)]


async def _check_free(path: Path) -> None:
    if await trio.to_thread.run_sync(os.path.lexists, path):
        text = "there is such a file: name another one, or move this one away"
        raise StorageError("exists", str(path), text)


async def _copy_group(
    connection: Connection, file: _File, group_id: GroupId, stale: bool
) -> GroupCopy | RaftError:
    """Copy one group, or return why the node has no snapshot of it."""
    begun = file.reader.copy
    if begun is not None and begun.key.group_id != group_id:
        begun = None
    known = None if begun is None else [begun.snapshot.index, begun.snapshot.term]
    have = file.reader.snapshot_bytes if begun is not None else 0
    async with connection.stream("backup", group_id, stale, known, have) as parts:
        try:
            head = decode_value(await anext(parts))
        except _ENDS_THE_CALL:
            raise
        except RaftError as error:
            return error
        index, term = head["snapshot"]
        at, key = EntryId(term, index), GroupKey(group_id, head["incarnation"])
        copy = GroupCopy(key, at, head["size"], at, index, term, head.get("class", ""))
        await file.begin(BackupHead(head["cluster"], head["node"], head["time"]))
        if begun != copy or head["offset"] != have:
            await file.begin_group(copy)
        have = head["offset"]
        async for data in parts:
            await file.write(file.writer.add_piece(data))
            have += len(data)
            progress(f"of {size(copy.snapshot_bytes)} of group {group_id}", have)
    await file.write(file.writer.end_group())
    return copy


@attrs.define(eq=False)
class _File:
    """The file of a backup that is not complete."""

    path: Path
    file: Any
    reader: BackupReader
    writer: BackupWriter
    copies: list[GroupCopy]

    @classmethod
    async def open(cls, path: Path) -> _File:
        """Open the file, and read what an interrupted backup has left in it."""
        file = await trio.to_thread.run_sync(_open, path)
        reader, copies = BackupReader(), list[GroupCopy]()
        try:
            while data := await trio.to_thread.run_sync(file.read, PIECE_BYTES):
                copies += [part.copy for part in reader.feed(data) if isinstance(part, GroupCopied)]
            is_ours = reader.looks_right  # even if not more than a part of its head was written
        except WireError:
            is_ours = reader.head is not None  # the last part was cut: what is before it counts
        if not is_ours:
            file.close()
            text = (
                "this is no backup that was interrupted: name another file, or move this one away"
            )
            raise StorageError("backup", str(path), text)
        made = cls(path, file, reader, reader.continued(), copies)
        # An end without the final name is written anew: there may be more to copy now.
        await made.cut(reader.offset - reader.end_bytes)
        return made

    async def cut(self, size: int) -> None:
        await trio.to_thread.run_sync(self.file.truncate, size)
        await trio.to_thread.run_sync(self.file.seek, size)

    async def begin(self, head: BackupHead) -> None:
        """Write the head, or check that the file is of the same cluster."""
        known = self.reader.head
        if known is None:
            await self.write(self.writer.begin(head))
            self.reader.head = head
        elif known.cluster_id != head.cluster_id:
            text = f"a backup of cluster {known.cluster_id!r} was begun there: name another file"
            raise StorageError("backup", str(self.path), text)

    async def begin_group(self, copy: GroupCopy) -> None:
        """Begin the copy of a group, in place of one that was begun and cannot go on."""
        await self._drop_group()
        await self.write(self.writer.begin_group(copy))

    async def _drop_group(self) -> None:
        if self.reader.copy is not None:
            self.reader.drop_group()
            await self.cut(self.reader.group_start)

    async def write(self, data: bytes) -> None:
        try:
            await trio.to_thread.run_sync(_write, self.file, data)
        except OSError as error:
            text = f"{error.strerror or error}: what is there is kept, and the next call goes on"
            raise StorageError("io", str(self.path), text) from error

    async def finish(self, path: Path, missing: Sequence[GroupId]) -> None:
        """End the backup, and give it its name."""
        await self._drop_group()
        end = await trio.to_thread.run_sync(self.file.tell)
        if end:
            await trio.to_thread.run_sync(self.file.seek, 0)
            await self.write(self.writer.prefix(is_complete=not missing))
            await trio.to_thread.run_sync(self.file.seek, end)
        await self.write(self.writer.finish(missing))
        await trio.to_thread.run_sync(os.fsync, self.file.fileno())
        await _check_free(path)  # the copy may have taken hours
        disk = RealDisk()
        await disk.rename(str(self.path), str(path))
        await disk.sync_directory(str(path.parent))

    def close(self) -> None:
        self.file.close()


def _open(path: Path) -> Any:
    """Open the file for this process alone."""
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        # NB: without a buffer, what was written survives the end of this process.
        file = os.fdopen(descriptor, "r+b", 0)
        try:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
                raise OSError(errno.EMLINK, "")
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Another backup may have ended since the file was opened. Then this is its result.
            if not (path.exists() and os.path.samestat(os.fstat(descriptor), path.stat())):
                raise BlockingIOError
        except BaseException:
            file.close()
            raise
    except BlockingIOError:
        text = "another backup writes this file: wait for its end, or name another file"
        raise StorageError("locked", str(path), text) from None
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.EMLINK):
            text = "this is a link or a special file: name another file, or move this one away"
            raise StorageError("backup", str(path), text) from None
        raise StorageError("io", str(path), error.strerror or str(error)) from error
    return file


def _write(file: Any, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]


# --- a new cluster --------------------------------------------------------------------------------


async def restore(options: Namespace) -> int:
    targets = directories_of(options.into)
    contents = await read_contents(options.file)
    cluster_id, old_id = await make_cluster(contents, targets, options), contents.head.cluster_id
    count = counted(len(contents.copies), "group")
    lines = [
        f"{contents.path}: {count} of cluster {old_id!r}, {size(contents.size)}",
        *(f"{path}: node {each} of cluster {cluster_id!r}" for each, path in targets.items()),
        f"Start each node in its directory, with cluster_id={cluster_id!r}.",
        "With TLS, the certificates of the old cluster are refused: make a new authority first.",
        f"  trioraft certificates init DIR --cluster {shlex.quote(cluster_id)}",
        *(f"  trioraft certificates add-node DIR --node {node_id}" for node_id in targets),
    ]
    document = {
        "backup": contents.path,
        "missing": list(contents.missing),
        "old_cluster_id": old_id,
        "cluster_id": cluster_id,
        "directories": targets,
        "groups": [
            {"group": copy.key.group_id, "last": position(copy.last)} for copy in contents.copies
        ],
    }
    return tell(options, document, lines)


@attrs.frozen
class Contents:
    """What is in a backup that is whole."""

    path: str
    head: BackupHead
    copies: tuple[GroupCopy, ...]
    digest: str
    """The checksum of the whole."""
    size: int
    missing: tuple[GroupId, ...] = ()
    """The groups that could not be copied when the backup was made."""


@asynccontextmanager
async def _parts(path: str) -> AsyncIterator[AsyncIterator[BackupPart]]:
    async with await trio.open_file(path, "rb") as file:
        total = await file.seek(0, 2)
        await file.seek(0)

        async def read(offset: int, count: int) -> bytes:
            progress(path, offset)
            return await file.read(count)

        async with aclosing(read_backup(read, total, path)) as parts:
            yield parts


class _KeepingEnd(AsyncIterator[BackupPart]):
    """Passes the parts of a backup on, and keeps its end."""

    def __init__(self, parts: AsyncIterator[BackupPart]) -> None:
        self._parts, self.end = parts, BackupEnd(0)

    async def __anext__(self) -> BackupPart:
        part = await anext(self._parts)
        if isinstance(part, BackupEnd):
            self.end = part
        return part


async def read_contents(path: str) -> Contents:
    """Read a whole backup and verify all of its checksums.

    Raises:
        StorageError: ``backup``: it was cut short, changed, or written by a later version;
            ``unreadable``.
    """
    try:
        async with await trio.open_file(path, "rb") as file:
            total = await file.seek(0, 2)
            await file.seek(max(0, total - BACKUP_END_BYTES))
            tail = await file.read()
        if not is_whole(tail):
            text = (
                "this is no whole backup: it was cut short, or is something else. An interrupted"
                " backup goes on when `trioraft backup` is run again with the same file"
            )
            raise StorageError("backup", path, text)
        async with _parts(path) as parts:
            head = await anext(parts)
            rest = _KeepingEnd(parts)
            copies = await verify(rest)
    except OSError as error:
        raise StorageError("unreadable", path, error.strerror or str(error)) from None
    if not isinstance(head, BackupHead):
        raise StorageError("backup", path, "it does not begin as a backup does")
    return Contents(path, head, tuple(copies), tail[-_DIGEST_BYTES:].hex(), total, rest.end.missing)


async def make_cluster(
    contents: Contents, targets: Mapping[NodeId, str], options: Namespace
) -> str:
    """Make a directory for each node of a new cluster. Return its cluster id.

    Raises:
        RefusedError: the options do not fit the backup. Nothing was changed.
        ConfigError: the cluster id is none.
        StorageError: as `make_directories`.
    """
    old_id, group_ids = contents.head.cluster_id, options.group
    if options.cluster == old_id:
        raise RefusedError(
            f"the backup is of cluster {old_id!r}: the new cluster needs another id, so that nodes"
            " of the old one cannot talk to it"
        )
    known = [copy.key.group_id for copy in contents.copies]
    if contents.missing and not group_ids:
        raise RefusedError(
            f"the backup is incomplete: groups {list(contents.missing)} could not be copied. Use"
            f" another backup, or name each group to restore with --group: it has groups {known}"
        )
    if missing := sorted({*group_ids} - {*known}):
        raise RefusedError(f"group {missing[0]} is not in the backup, which has groups {known}")
    cluster_id = options.cluster
    if cluster_id is None:
        cluster_id = f"{old_id}-{secrets.token_hex(4)}"
    check_cluster_id(cluster_id)
    founders = Configuration.bootstrap(targets)
    keys = {
        copy.key.group_id: GroupKey(
            copy.key.group_id, draw_incarnation(copy.key.incarnation, secrets.randbelow)
        )
        for copy in contents.copies
        if not group_ids or copy.key.group_id in group_ids
    }

    async def fill(node_id: NodeId, storage: DirectoryStorage) -> None:
        async def begin(copy: GroupCopy, following: AsyncIterator[BackupPart]) -> None:
            if copy.key.group_id in keys:
                key, name = keys[copy.key.group_id], copy.class_name
                record = GroupRecord(key, Member(node_id), founders, class_name=name)
                await fill_group(storage, record, copy, following)

        async with _parts(contents.path) as parts:
            await take_groups(parts, begin)

    groups = ",".join(map(str, sorted(group_ids))) or "all"
    purpose = f"restore of {contents.digest} groups {groups} cluster {options.cluster}"
    kind = FileStorage if options.file_storage else WalStorage
    await make_nodes(targets, cluster_id, kind, purpose, fill)
    # NB: an interrupted call may have filled them, under a name that it made.
    report = await inspect_directory(next(iter(targets.values())))
    return node_of(report).cluster_id
