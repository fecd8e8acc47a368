"""``trioraft backup`` and ``trioraft restore``. `wire._backup_file` defines the file format.

**Backup.** Each group's copy is consistent, and includes everything that was acknowledged when that
copy started. Groups are copied in sequence, so they are from different points in time.

The output is written to ``FILE.part``, and renamed once it is complete and synced. An interrupted
backup resumes where it stopped, even within a group if the node still has the snapshot. A group
that the node cannot snapshot is recorded as missing. The command then fails, and so does a restore
without ``--group``.

**Restore.** Every node gets the full state of every group, and all nodes are initial voters, so the
new cluster can elect a leader immediately. It has a new cluster id and new group incarnations, so
old nodes cannot interfere, even at the same addresses.

The whole backup is verified before anything is created, and `storage.make_directories` ensures that
no directory is usable until all are complete.
"""

from __future__ import annotations

import errno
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
from .._platform import require_posix_files
from .._types import EntryId, GroupId, GroupKey, Member, NodeId
from ..client import Connection
from ..core import Configuration, Entry
from ..manager import DIRECTORY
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
from ._arguments import (
    PerNode,
    new_directories,
    path,
    path_text,
)
from ._connect import connect
from ._names import has_name, ids_of, ids_on_node, replay
from ._node import read_groups
from ._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    RefusedError,
    counted,
    finish,
    position,
    print_error,
    progress,
    size,
)
from ._parsing import (
    INSECURE_HELP,
    Commands,
    add_command,
    connection_options,
    group_filter,
)
from ._recover import directories_of, make_nodes, node_of

PIECE_BYTES: Final = 256 << 10
PART_SUFFIX: Final = ".part"

_DIGEST_BYTES: Final = 32

_TRANSIENT: Final = (
    BusyError,
    NotAllowedError,
    NotLeaderError,
    OutcomeUnknownError,
    TransportError,
)
"""Transient errors. They abort the backup, and the next run resumes it."""


async def back_up_groups(options: Namespace) -> int:
    path: Path = options.file
    missing = dict[GroupId, RaftError]()
    async with connect(options, options.address) as connection:
        group_ids = await ids_on_node(options.group, connection)
        copies = await back_up(
            connection, path, group_ids=group_ids, stale=options.stale, missing=missing
        )
    for group_id, error in missing.items():
        print_error(f"group {group_id} is not in the backup: {error}")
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
    return finish(options, document, lines, EXIT_PROBLEM if missing else EXIT_OK)


async def back_up(
    connection: Connection,
    path: Path,
    *,
    group_ids: Sequence[GroupId] = (),
    stale: bool = False,
    missing: dict[GroupId, RaftError] | None = None,
) -> list[GroupCopy]:
    """Copy groups to a file, and return the metadata of each copy.

    Args:
        group_ids: the groups to copy. Empty means all groups of the node.
        stale: use the node's local state, without a read barrier.
        missing: collects the groups that the node cannot snapshot, which are skipped unless no
            group was copied at all. If None, the first such error is raised.

    Raises:
        StorageError: ``exists``: the file exists; ``locked``: another backup is writing it; ``io``;
            ``backup``: the partial file is not a backup of this cluster.
        RaftError: the node raised it. The partial file is kept, so the next run resumes.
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
        text = "the file already exists: choose another name, or move it"
        raise StorageError("exists", str(path), text)


async def _copy_group(
    connection: Connection, file: _File, group_id: GroupId, stale: bool
) -> GroupCopy | RaftError:
    """Copy one group, or return the error that kept the node from snapshotting it."""
    begun = file.reader.copy
    if begun is not None and begun.key.group_id != group_id:
        begun = None
    known = None if begun is None else [begun.snapshot.index, begun.snapshot.term]
    have = file.reader.snapshot_bytes if begun is not None else 0
    async with connection.stream("backup", group_id, stale, known, have) as parts:
        try:
            head = decode_value(await anext(parts))
        except _TRANSIENT:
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
    """A partial backup file."""

    path: Path
    file: Any
    reader: BackupReader
    writer: BackupWriter
    copies: list[GroupCopy]

    @classmethod
    async def open(cls, path: Path) -> _File:
        """Open the file, and read what an interrupted backup left in it."""
        file = await trio.to_thread.run_sync(_open, path)
        reader, copies = BackupReader(), list[GroupCopy]()
        try:
            while data := await trio.to_thread.run_sync(file.read, PIECE_BYTES):
                copies += [part.copy for part in reader.feed(data) if isinstance(part, GroupCopied)]
            is_ours = reader.looks_right  # even if the header is incomplete
        except WireError:
            is_ours = reader.head is not None  # the last part is torn; keep what precedes it
        if not is_ours:
            file.close()
            text = "this is not an interrupted backup: choose another name, or move this file"
            raise StorageError("backup", str(path), text)
        made = cls(path, file, reader, reader.continued(), copies)
        # Drop any trailer, because this run may add more groups.
        await made.cut(reader.offset - reader.end_bytes)
        return made

    async def cut(self, size: int) -> None:
        await trio.to_thread.run_sync(self.file.truncate, size)
        await trio.to_thread.run_sync(self.file.seek, size)

    async def begin(self, head: BackupHead) -> None:
        """Write the header, or check that the existing one is from the same cluster."""
        known = self.reader.head
        if known is None:
            await self.write(self.writer.begin(head))
            self.reader.head = head
        elif known.cluster_id != head.cluster_id:
            text = f"it holds a partial backup of cluster {known.cluster_id!r}: choose another name"
            raise StorageError("backup", str(self.path), text)

    async def begin_group(self, copy: GroupCopy) -> None:
        """Start a group's copy, discarding a partial one that cannot be resumed."""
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
            text = (
                f"{error.strerror or error}: the partial file is kept, and the next run resumes it"
            )
            raise StorageError("io", str(self.path), text) from error

    async def finish(self, path: Path, missing: Sequence[GroupId]) -> None:
        """Write the trailer, sync the file, and rename it to `path`."""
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
    """Open the file with an exclusive lock."""
    require_posix_files()
    import fcntl  # the other commands also run on Windows

    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        # NB: unbuffered, so that written data survives if this process is killed.
        file = os.fdopen(descriptor, "r+b", 0)
        try:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1:
                raise OSError(errno.EMLINK, "")
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Another backup may have finished and renamed the file since we opened it.
            if not (path.exists() and os.path.samestat(os.fstat(descriptor), path.stat())):
                raise BlockingIOError
        except BaseException:
            file.close()
            raise
    except BlockingIOError:
        text = "another backup is writing this file: wait for it, or choose another name"
        raise StorageError("locked", str(path), text) from None
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.EMLINK):
            text = "this is a link or a special file: choose another name, or move it"
            raise StorageError("backup", str(path), text) from None
        raise StorageError("io", str(path), error.strerror or str(error)) from error
    return file


def _write(file: Any, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]


# --- restore --------------------------------------------------------------------------------------


async def restore(options: Namespace) -> int:
    targets = directories_of(options.into)
    contents = await read_contents(options.file)
    if has_name(options.group):
        options.group = ids_of(options.group, await _read_names(contents.path), contents.path)
    cluster_id, old_id = await make_cluster(contents, targets, options), contents.head.cluster_id
    count = counted(len(contents.copies), "group")
    lines = [
        f"{contents.path}: {count} of cluster {old_id!r}, {size(contents.size)}",
        *(f"{path}: node {each} of cluster {cluster_id!r}" for each, path in targets.items()),
        f"Start each node in its directory, with cluster_id={cluster_id!r}.",
        "With TLS, the old cluster's certificates are rejected: create a new authority first.",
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
    return finish(options, document, lines)


@attrs.frozen
class Contents:
    """The contents of a verified backup."""

    path: str
    head: BackupHead
    copies: tuple[GroupCopy, ...]
    digest: str
    """The checksum of the whole file."""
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


class _TrailerRecorder(AsyncIterator[BackupPart]):
    """Iterates over the parts of a backup, and remembers its trailer."""

    def __init__(self, parts: AsyncIterator[BackupPart]) -> None:
        self._parts, self.end = parts, BackupEnd(0)

    async def __anext__(self) -> BackupPart:
        part = await anext(self._parts)
        if isinstance(part, BackupEnd):
            self.end = part
        return part


async def read_contents(path: str) -> Contents:
    """Read a whole backup, and verify all its checksums.

    Raises:
        StorageError: ``backup``: it is truncated, corrupt, or from a newer release; ``unreadable``.
    """
    try:
        async with await trio.open_file(path, "rb") as file:
            total = await file.seek(0, 2)
            await file.seek(max(0, total - BACKUP_END_BYTES))
            tail = await file.read()
        if not is_whole(tail):
            text = (
                "this is not a complete backup: it is truncated, or another kind of file. To"
                " resume an interrupted backup, run `trioraft backup` again with the same file"
            )
            raise StorageError("backup", path, text)
        async with _parts(path) as parts:
            head = await anext(parts)
            rest = _TrailerRecorder(parts)
            copies = await verify(rest)
    except OSError as error:
        raise StorageError("unreadable", path, error.strerror or str(error)) from None
    if not isinstance(head, BackupHead):
        raise StorageError("backup", path, "it has no backup header")
    return Contents(path, head, tuple(copies), tail[-_DIGEST_BYTES:].hex(), total, rest.end.missing)


async def _read_names(path: str) -> dict[str, GroupId] | None:
    """Return the names in a backup, or None if it lacks the group directory."""
    snapshot, entries, is_inside = bytearray(), list[Entry](), False
    async with _parts(path) as parts:
        async for part in parts:
            if isinstance(part, GroupCopy):
                is_inside = part.key.group_id == DIRECTORY
            elif is_inside and isinstance(part, GroupCopied):
                return replay(bytes(snapshot), entries)
            elif is_inside and isinstance(part, bytes):
                snapshot += part
            elif is_inside and isinstance(part, tuple):
                entries += part
    return None


async def make_cluster(
    contents: Contents, targets: Mapping[NodeId, str], options: Namespace
) -> str:
    """Create a data directory for each node of a new cluster, and return the cluster id.

    Raises:
        RefusedError: the options do not match the backup. Nothing was changed.
        ConfigError: the cluster id is invalid.
        StorageError: see `make_directories`.
    """
    old_id, group_ids = contents.head.cluster_id, options.group
    if options.cluster == old_id:
        raise RefusedError(
            f"the backup is from cluster {old_id!r}: the new cluster needs another id, so that old"
            " nodes cannot connect to it"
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
    # NB: an interrupted run may have filled the directories, with a cluster id that it generated.
    report = await inspect_directory(next(iter(targets.values())))
    return node_of(report).cluster_id


# --- arguments ------------------------------------------------------------------------------------


def add_commands(commands: Commands) -> None:
    _add_backup(commands)
    _add_restore(commands)


def _add_backup(commands: Commands) -> None:
    connection = connection_options("cluster", "certificates")
    backup = add_command(
        commands,
        "backup",
        back_up_groups,
        "back up a node's groups to a file",
        group_filter(),
        connection,
    )
    backup.add_argument("address", metavar="ADDRESS", help="HOST:PORT or unix:/PATH of a node")
    backup.add_argument("file", metavar="FILE", type=path, help="the backup file to create")
    backup.add_argument(
        "--stale",
        action="store_true",
        help="use the node's local state, however stale; works without a leader",
    )

    backup.add_argument("--insecure", action="store_true", help=INSECURE_HELP)


def _add_restore(commands: Commands) -> None:
    parser = add_command(
        commands,
        "restore",
        restore,
        "create the data directories of a new cluster from a backup",
        group_filter(),
    )
    parser.add_argument(
        "file", metavar="FILE", type=path_text, help="a file from `trioraft backup`"
    )
    parser.add_argument(
        "--into",
        metavar="NODE=DIR",
        nargs="+",
        type=new_directories,
        action=PerNode,
        required=True,
        help="a new directory for each node of the new cluster: 1=data-1 2=data-2 3=data-3",
    )
    parser.add_argument(
        "--cluster",
        metavar="NAME",
        help="the new cluster id (default: the old one with a random suffix)",
    )
    parser.add_argument(
        "--file-storage",
        action="store_true",
        help="create directories for FileStorage instead of WalStorage",
    )
