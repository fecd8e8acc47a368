"""The lock on a node's directory, and its ``node.toml``.

* ``node.toml`` identifies the node, and stores its peer records and the ends of its logs. It is
  human-readable and always replaced as a whole. Its last line is a checksum, because a corrupt
  store id or incarnation would otherwise go unnoticed.
* The process that uses the directory locks the directory itself. The file ``lock`` holds that
  process's id, for error messages.

A storage uses both through `NodeDirectory`.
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
"""The format version of the whole directory, not only of this file."""

MIGRATING_FORMAT = 2
"""The version of a file with a `Journal`. Earlier releases reject it without modifying anything."""

UNFINISHED = "unfinished"
"""A subdirectory of the node's directory. While it contains a non-temporary file, a forced recovery
or restore is unfinished (see `offline`), and the node must not start.
"""

_CORRUPT_ADVICE = (
    "Undo any edit. Otherwise move the whole directory away and keep it, and replace the node as if"
    " it had lost its disk (docs/troubleshooting.md)"
)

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
    """The minimum end of each log: its newest file and a confirmed batch. A log that ends earlier
    has lost data. The key is the group id, or None for the shared log.
    """
    legacy_end: LogEnd | None = None
    """What b8069af wrote instead of `logs`. It is read, and never written."""
    journal: Journal | None = None


async def read_node_file(disk: Disk, base_dir: str) -> NodeFile | None:
    """Read ``node.toml``, or return None if it does not exist.

    Raises:
        CorruptLogError: the file is corrupt.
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
        # Check the version before the checksum, because a later version may store the checksum
        # differently.
        document = tomllib.loads(data.decode())
        version = document["format"]
        known = MIGRATING_FORMAT if "migration" in document else NODE_FORMAT
        if type(version) is int and version > known:
            text = (
                f"written by a later version (format {version}, this version supports"
                f" {NODE_FORMAT}); nothing was modified"
            )
            raise StorageError("format", path, text)
        match = _CHECKSUM_LINE.search(data)
        if match is None or int(match[1], 16) != zlib.crc32(data[: match.start()]):
            text = "the file does not match its checksum: it was edited, or is corrupt"
            raise CorruptLogError(path, 0, f"{text}. {_CORRUPT_ADVICE}")
        return _node_file(document)
    except (UnicodeDecodeError, tomllib.TOMLDecodeError, KeyError, TypeError) as error:
        raise CorruptLogError(path, 0, f"not a node file: {error}. {_CORRUPT_ADVICE}") from None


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
    """Quote `text` as a TOML basic string."""
    escaped = (
        char if char not in '"\\' and char.isprintable() else f"\\U{ord(char):08x}" for char in text
    )
    return '"' + "".join(escaped) + '"'


async def lock_directory(disk: Disk, base_dir: str) -> DiskFile:
    """Create the directory if it is missing, and lock it.

    Raises:
        StorageError: ``locked``: another process uses it; ``full``, ``unwritable``.
    """
    try:
        await disk.make_directory(base_dir)
        return await disk.lock(base_dir)
    except BlockingIOError as error:
        text = (
            f"another node uses this directory ({error.strerror}); give each node its own"
            " directory, or stop the other one"
        )
        raise StorageError("locked", base_dir, text) from None
    except OSError as error:
        raise unusable(base_dir, error) from error


async def check_finished(
    disk: Disk, base_dir: str, names: Sequence[str], *, sync: bool = True
) -> None:
    """Reject a directory in which a forced recovery or a restore was interrupted.

    Args:
        names: the contents of the node's directory.
        sync: True if a node is about to start in it.

    Raises:
        StorageError: ``unfinished``.
    """
    if UNFINISHED not in names:
        return
    path = posixpath.join(base_dir, UNFINISHED)
    if any(not name.endswith(TEMPORARY_SUFFIX) for name in await disk.list_directory(path)):
        text = (
            "a recovery or a restore of this directory was interrupted: run the same command"
            " again to finish it"
        )
        raise StorageError("unfinished", path, text)
    # NB: once the node has written, a power failure must not bring back files that were removed
    # from here.
    if sync:
        await disk.sync_directory(path)


def unusable(path: str, error: OSError) -> StorageError:
    """Convert an `OSError` during startup to a `StorageError`."""
    if isinstance(error, NoSpaceError):
        return StorageError("full", path, f"no space to start: {error.strerror}")
    return StorageError("unwritable", path, f"cannot be used: {error.strerror or error}")


@attrs.define(eq=False)
class NodeDirectory:
    """The lock and ``node.toml`` of an open storage."""

    disk: Disk
    base_dir: str
    is_open: bool = False
    """The lock is held, and the incarnation has been incremented."""
    _is_in_use: bool = False
    _lock: DiskFile | None = None
    _node_file: NodeFile | None = None
    _write_lock: trio.Lock = attrs.Factory(trio.Lock)
    _log_ends: dict[GroupId | None, LogEnd] = attrs.Factory(dict)
    """The log ends passed to `record_log_ends`. Some may not be in the file yet."""

    @property
    def path(self) -> str:
        return posixpath.join(self.base_dir, NODE_FILE_NAME)

    @contextmanager
    def opening(self) -> Iterator[None]:
        """Wrap the opening of a storage, and release the lock if it fails. The storage may be
        reopened after a failure or after `leave`.

        Raises:
            StorageError: ``full``, ``unwritable``: converted from `OSError`.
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
        """Lock the directory and read ``node.toml``. Return None if the directory is new.

        This creates the directory and the file ``lock``, and modifies nothing else.

        Raises:
            ConfigError: `cluster_id` is not printable.
            StorageError: ``locked``, ``full``, ``unwritable``, ``foreign``, ``format``.
            CorruptLogError: ``node.toml`` is corrupt.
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
        """Write `node_file` with the next incarnation and the given log ends. Return the new
        record.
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
            if not self.is_open:  # another instance may own the directory by now
                raise StorageError("closed", self.path, "the storage is not open")
            node_file = self._file()
            if node_file.peers.get(record.node_id) == record:
                return
            node_file = attrs.evolve(node_file, peers={**node_file.peers, record.node_id: record})
            try:
                await write_node_file(self.disk, self.base_dir, node_file)
            except OSError as error:
                # The old file is intact, and a retry writes a fresh one. So unlike a log write,
                # this can be retried.
                kind = "full" if isinstance(error, NoSpaceError) else "io"
                raise StorageError(
                    kind, self.path, f"could not be written: {error.strerror or error}"
                ) from error
            self._node_file = node_file

    async def record_log_ends(self, ends: Mapping[GroupId | None, LogEnd], disk: Disk) -> None:
        """Record the current log ends, so that a later start detects lost data.

        Args:
            ends: durable log ends by group id, with None for the shared log.
            disk: the log writer's disk, because the logs wait for this call.
        """
        ends = _noted(ends)
        self._log_ends.update(ends)
        try:
            async with self._write_lock:
                node_file = self._file()
                if ends.items() <= node_file.logs.items():
                    return  # already recorded, possibly by another log's call
                node_file = attrs.evolve(node_file, logs={**node_file.logs, **self._log_ends})
                await write_node_file(disk, self.base_dir, node_file)
                self._node_file = node_file
        except BaseException:
            # NB: the caller truncates a batch whose position could not be recorded.
            for group_id in ends:
                del self._log_ends[group_id]
            raise

    def _file(self) -> NodeFile:
        if self._node_file is None:
            raise InvariantError("the storage is not open")
        return self._node_file


def _noted(ends: Mapping[GroupId | None, LogEnd]) -> dict[GroupId | None, LogEnd]:
    """Reduce log ends to the fields that ``node.toml`` stores."""
    return {group_id: LogEnd(end.sequence, end.number) for group_id, end in ends.items()}
