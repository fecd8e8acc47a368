"""A node's directory: one process takes it, and the node's own file is in it.

* ``node.toml`` says which node the directory belongs to, and what the node remembers of its peers.
  People can read it. It is always written as a whole. Its last line is a checksum of the lines
  above, because a damaged store id or incarnation would otherwise be believed.
* The process that uses the directory has a lock on the directory itself, so that no second one
  does. The file ``lock`` only names that process, for messages.

The parts, in this order: `NodeFile` with its reader and writer, the lock, `check_finished`,
`NodeHome`, which a storage uses for all this, and `find_user`, which tells an inspection whether a
process uses the directory.
"""

from __future__ import annotations

import posixpath
import re
import tomllib
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import MappingProxyType
from typing import Any, NamedTuple

import attrs
import trio

from .._errors import ConfigError, CorruptLogError, InvariantError, StorageError
from .._types import GroupId, NodeId
from ._contract import NodeRecord, PeerRecord
from ._disk import TEMPORARY_SUFFIX, Disk, DiskFile, NoSpaceError
from ._log_file import LogEnd

NODE_FILE_NAME = "node.toml"

NODE_FORMAT = 1
"""The version of the whole directory: of this file, and of what may lie beside it."""

MIGRATING_FORMAT = 2
"""The version of a file with a `Journal`. Earlier releases reject it without touching anything."""

UNFINISHED = "unfinished"
"""A directory in the node's directory. While a file is in it that has its final name, a recovery or
a restore is not finished (`_rebuild`), and no node may start.
"""

_CHECKSUM_LINE = re.compile(rb'^checksum = "([0-9a-f]{8})"\n\Z', re.MULTILINE)


class Journal(NamedTuple):
    """The remaining steps of a migration (`_legacy`). Paths are relative to the directory."""

    renames: Sequence[str]
    """Files that are replaced by their converted copies."""
    removals: Sequence[str]
    """Files, and directories with a trailing slash, that are removed afterwards."""


@attrs.frozen
class NodeFile:
    """The content of ``node.toml``."""

    record: NodeRecord
    peers: Mapping[NodeId, PeerRecord] = attrs.Factory(dict)
    logs: Mapping[GroupId | None, LogEnd] = attrs.Factory(dict)
    """For each log, by its group, its newest file and a batch that was confirmed. If the log ends
    before them now, a part was lost. None: the log of all groups.
    """
    legacy_end: LogEnd | None = None
    """What b8069af wrote instead of `logs`. It is read, and never written."""
    journal: Journal | None = None


async def read_node_file(disk: Disk, base_dir: str) -> NodeFile | None:
    """Read the file; None if there is none. Changes nothing.

    Raises:
        CorruptLogError: the file is not as it was written.
        StorageError: ``format``: a later version wrote it.
    """
    path = posixpath.join(base_dir, NODE_FILE_NAME)
    try:
        data = await disk.read_file(path)
    except FileNotFoundError:
        return None
    return parse_node_file(data, path)


async def write_node_file(disk: Disk, base_dir: str, node_file: NodeFile) -> None:
    """Replace the file. The new content is durable on return."""
    disk.close(
        await disk.replace_file(
            posixpath.join(base_dir, NODE_FILE_NAME), render_node_file(node_file)
        )
    )


def render_node_file(node_file: NodeFile) -> bytes:
    record = node_file.record
    lines = [
        "# Written by trioraft. A changed line makes the node refuse to start.",
        f"format = {NODE_FORMAT if node_file.journal is None else MIGRATING_FORMAT}",
        f"node_id = {record.node_id}",
        f"cluster_id = {_quoted(record.cluster_id)}",
        f"store_id = {_quoted(record.store_id)}",
        f"incarnation = {record.incarnation}",
    ]
    for _, peer in sorted(node_file.peers.items()):
        lines += ["", "[[peers]]", f"node_id = {peer.node_id}"]
        if peer.store_id is not None:
            lines.append(f"store_id = {_quoted(peer.store_id)}")
        if peer.address is not None:
            lines.append(f"address = {_quoted(peer.address)}")
        lines.append(f"address_version = {peer.address_version}")
        if peer.configured is not None:
            lines.append(f"configured = {_quoted(peer.configured)}")
        if peer.promised:
            lines.append(f"promised = {peer.promised}")
        if peer.entry_bytes_max:
            lines.append(f"entry_bytes_max = {peer.entry_bytes_max}")
    for group_id, end in sorted(node_file.logs.items(), key=lambda log: log[0] or 0):
        lines += ["", "[[logs]]", *([] if group_id is None else [f"group_id = {group_id}"])]
        lines += [f"log_file = {end.number}", f"log_batch = {end.sequence}"]
    if node_file.journal is not None:
        lines += ["", "[migration]"]
        for key, paths in node_file.journal._asdict().items():
            lines += [f"{key} = [", *(f"  {_quoted(path)}," for path in paths), "]"]
    text = "\n".join([*lines, "", "[end]", ""]).encode()
    return text + f'checksum = "{zlib.crc32(text):08x}"\n'.encode()


def parse_node_file(data: bytes, path: str) -> NodeFile:
    try:
        # The version is checked before the checksum, because the file of a later version may end in
        # another way.
        document = tomllib.loads(data.decode())
        version = document["format"]
        known = MIGRATING_FORMAT if "migration" in document else NODE_FORMAT
        if type(version) is int and version > known:
            text = (
                f"written by a later version (format {version}, this one knows {NODE_FORMAT});"
                " nothing was touched"
            )
            raise StorageError("format", path, text)
        match = _CHECKSUM_LINE.search(data)
        if match is None or int(match[1], 16) != zlib.crc32(data[: match.start()]):
            raise CorruptLogError(
                path, 0, "the file does not match its checksum: it was edited, or has rotted"
            )
        return _node_file(document)
    except (UnicodeDecodeError, tomllib.TOMLDecodeError, KeyError, TypeError) as error:
        raise CorruptLogError(path, 0, f"not a node file: {error}") from None


def _node_file(document: dict[str, Any]) -> NodeFile:
    record = NodeRecord(
        document["node_id"], document["cluster_id"], document["store_id"], document["incarnation"]
    )
    peers = [
        PeerRecord(
            peer["node_id"],
            peer.get("store_id"),
            peer.get("address"),
            peer["address_version"],
            peer.get("configured"),
            peer.get("promised", 0),
            peer.get("entry_bytes_max", 0),
        )
        for peer in document.get("peers", ())
    ]
    logs = {
        log.get("group_id"): LogEnd(log["log_batch"], log["log_file"])
        for log in document.get("logs", ())
    }
    return NodeFile(
        record,
        {peer.node_id: peer for peer in peers},
        logs,
        LogEnd(document["log_batch"], document["log_file"]) if "log_file" in document else None,
        Journal(**document["migration"]) if "migration" in document else None,
    )


def _quoted(text: str) -> str:
    """The text as a TOML basic string."""
    escaped = (
        char if char not in '"\\' and char.isprintable() else f"\\U{ord(char):08x}" for char in text
    )
    return '"' + "".join(escaped) + '"'


async def lock_directory(disk: Disk, base_dir: str) -> DiskFile:
    """Make the directory if it is missing, and lock it for this process.

    Raises:
        StorageError: ``locked``: another process uses it; ``full``, ``unwritable``.
    """
    try:
        await disk.make_directory(base_dir)
        return await disk.lock(base_dir)
    except BlockingIOError as error:
        text = (
            f"another node uses this directory ({error.strerror}); give each node a directory of"
            " its own, or stop the other one"
        )
        raise StorageError("locked", base_dir, text) from None
    except OSError as error:
        raise unusable(base_dir, error) from error


async def check_finished(
    disk: Disk, base_dir: str, names: Sequence[str], *, sync: bool = True
) -> None:
    """Refuse a directory in which a recovery or a restore was interrupted.

    Args:
        names: those in the node's directory.
        sync: a node is about to start there.

    Raises:
        StorageError: ``unfinished``.
    """
    if UNFINISHED not in names:
        return
    path = posixpath.join(base_dir, UNFINISHED)
    if any(not name.endswith(TEMPORARY_SUFFIX) for name in await disk.list_directory(path)):
        text = (
            "a recovery or a restore of this directory was interrupted: run the same command"
            " again, which finishes it"
        )
        raise StorageError("unfinished", path, text)
    # NB: what was removed there must not come back after a power cut, once a node has written.
    if sync:
        await disk.sync_directory(path)


def unusable(path: str, error: OSError) -> StorageError:
    """The error for a directory or file that cannot be read or written at a start."""
    if isinstance(error, NoSpaceError):
        return StorageError("full", path, f"no space to start: {error.strerror}")
    return StorageError("unwritable", path, f"cannot be used: {error.strerror or error}")


@attrs.define(eq=False)
class NodeDirectory:
    """The lock and ``node.toml``, as an open storage holds them."""

    disk: Disk
    base_dir: str
    is_open: bool = False
    """The lock is held, and this start is counted."""
    _is_in_use: bool = False
    _lock: DiskFile | None = None
    _node_file: NodeFile | None = None
    _write_lock: trio.Lock = attrs.Factory(trio.Lock)
    _log_ends: dict[GroupId | None, LogEnd] = attrs.Factory(dict)
    """Where logs ended when that was to be remembered. Not all of this may be in the file yet."""

    @property
    def path(self) -> str:
        return posixpath.join(self.base_dir, NODE_FILE_NAME)

    @contextmanager
    def opening(self) -> Iterator[None]:
        """Open a storage within this context. If opening fails, the lock is released. After that,
        and after `leave`, the storage may be opened again.

        Raises:
            StorageError: ``full``, ``unwritable``: where the disk raises `OSError`.
        """
        if self._is_in_use:
            raise InvariantError("the storage is open already: close it first")
        self._is_in_use = True
        self._log_ends.clear()
        try:
            yield
        except BaseException as error:
            self.leave()
            if isinstance(error, OSError):
                raise unusable(error.filename or self.base_dir, error) from error  # noqa: ASYNC104  # callers get a `StorageError`
            raise

    async def take(self, node_id: NodeId, cluster_id: str) -> NodeFile | None:
        """Lock the directory, and read which node it belongs to; None if it belongs to no node yet.
        The directory and the file ``lock`` are made if they are missing; nothing else changes.

        Raises:
            ConfigError: `cluster_id` is not printable.
            StorageError: ``locked``, ``full``, ``unwritable``, ``foreign``, ``format``.
            CorruptLogError: ``node.toml`` is damaged.
        """
        if not cluster_id.isprintable():
            raise ConfigError(f"cluster_id must be printable text, not {cluster_id!r}")
        self._lock = await lock_directory(self.disk, self.base_dir)
        node_file = await read_node_file(self.disk, self.base_dir)
        if node_file is None:
            return None
        record = node_file.record
        if record.cluster_id != cluster_id:
            text = (
                f"the directory belongs to cluster {record.cluster_id!r}, this is cluster"
                f" {cluster_id!r}"
            )
            raise StorageError("foreign", self.path, text)
        if record.node_id != node_id:
            raise StorageError(
                "foreign",
                self.path,
                f"the directory belongs to node {record.node_id}, this is node {node_id}",
            )
        return node_file

    async def count_start(
        self, node_file: NodeFile, ends: Mapping[GroupId | None, LogEnd]
    ) -> NodeRecord:
        """Write `node_file`, with an incarnation that is higher by one, and with the ends of the
        logs as this start has found them. Returns the new record.
        """
        record = attrs.evolve(node_file.record, incarnation=node_file.record.incarnation + 1)
        node_file = attrs.evolve(node_file, record=record, logs=_noted(ends))
        await write_node_file(self.disk, self.base_dir, node_file)
        self._node_file, self.is_open = node_file, True
        return record

    def leave(self) -> None:
        """Release the lock."""
        self._is_in_use = self.is_open = False
        if self._lock is not None:
            self.disk.close(self._lock)
            self._lock = None

    @property
    def node_id(self) -> NodeId:
        return self._file().record.node_id

    @property
    def peers(self) -> Mapping[NodeId, PeerRecord]:
        return MappingProxyType(self._file().peers)

    async def remember_peer(self, record: PeerRecord) -> None:
        await trio.lowlevel.checkpoint()
        async with self._write_lock:
            if not self.is_open:  # the next start may have the directory by now
                raise StorageError("closed", self.path, "the storage is not open")
            node_file = self._file()
            if node_file.peers.get(record.node_id) == record:
                return
            node_file = attrs.evolve(node_file, peers={**node_file.peers, record.node_id: record})
            try:
                await write_node_file(self.disk, self.base_dir, node_file)
            except OSError as error:
                # The old file is still whole, and the next try writes a new one. So this write,
                # unlike one of a log, can be repeated.
                kind = "full" if isinstance(error, NoSpaceError) else "io"
                raise StorageError(
                    kind, self.path, f"could not be written: {error.strerror or error}"
                ) from error
            self._node_file = node_file

    async def record_log_ends(self, ends: Mapping[GroupId | None, LogEnd], disk: Disk) -> None:
        """Note where logs end now, so that a later start notices if less is there.

        Args:
            ends: by the group of each log; None: the log of all groups. All of this is durable.
            disk: that of the logs, which wait for this.
        """
        ends = _noted(ends)
        self._log_ends.update(ends)
        try:
            async with self._write_lock:
                node_file = self._file()
                if ends.items() <= node_file.logs.items():
                    return  # written together with the ends of other logs, or known before
                node_file = attrs.evolve(node_file, logs={**node_file.logs, **self._log_ends})
                await write_node_file(disk, self.base_dir, node_file)
                self._node_file = node_file
        except BaseException:
            # NB: a batch that could not be remembered is cut off again.
            for group_id in ends:
                del self._log_ends[group_id]
            raise

    def _file(self) -> NodeFile:
        if self._node_file is None:
            raise InvariantError("the storage is not open")
        return self._node_file


def _noted(ends: Mapping[GroupId | None, LogEnd]) -> dict[GroupId | None, LogEnd]:
    """What ``node.toml`` has of the ends of logs."""
    return {group_id: LogEnd(end.sequence, end.number) for group_id, end in ends.items()}
