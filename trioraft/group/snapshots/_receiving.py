"""Receives a snapshot from the leader, and passes it to the core once it is on disk.

1. Connections pass chunks one at a time to the transfer's task (`InboundStream`), which writes
   them. A broken connection therefore never leaves half a chunk, and a slow disk slows the sender
   down. One chunk is in memory, plus one per waiting connection.
2. The complete file is verified against the offer, synced and renamed.
3. The core decides whether to install it.

Each attempt has its own connection, so its chunks arrive in order, but a new attempt may repeat
some. The replica always holds a prefix of the file, up to `offset`. It skips duplicate data, and
responds to a gap with the offset at which to resume.

Rules:

- A group receives one snapshot at a time. A newer one, or one from a later leader, replaces it. The
  sender of an older one is told that the replica is busy, and retries until it gives up.
- A snapshot is obsolete if its leader was deposed or the replica is already past it. Its chunks are
  discarded, and the core responds as to any stale message.
- A transfer holds one of the node's slots while it makes progress. A stalled transfer releases the
  slot but keeps its file for a while, so that the sender can resume.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Final

import attrs
import trio

from ..._errors import CorruptSnapshotError, StorageError, explain
from ..._fairness import yielding_gil
from ..._types import GroupKey, Member, NodeId, Term
from ...core import InstallSnapshot
from ...observe import SnapshotFailed, SnapshotSaved
from ...wire import (
    SnapshotAnswer,
    SnapshotBytesError,
    SnapshotDecoder,
    SnapshotManifest,
    SnapshotPiece,
    SnapshotReply,
)
from .._context import Shared

if TYPE_CHECKING:
    from ...storage import SnapshotStorage, SnapshotWriter

# These two are in election timeouts.
_STALL: Final = 5.0
"""How long a stalled transfer keeps its slot."""
_KEEP: Final = 60.0
"""How long it keeps its file."""


class StreamEndedError(Exception):
    """No chunk arrived for too long."""


class InboundStream:
    """One incoming snapshot transfer and its file."""

    def __init__(self, key: GroupKey, piece: SnapshotPiece, *, election_timeout: float) -> None:
        self._key, self._timeout = key, election_timeout
        self.at: Final = piece.at
        self.sha256: Final = piece.sha256
        self.size: Final = piece.size
        self.source: Member = piece.source
        self.term: Term = piece.term
        self.offset = 0
        """Everything before this offset has been written or is being written."""
        self.asked: int | None = None
        """The offset from which the sender was last asked to resume after a gap."""
        self.may_exist = False
        """Whether the file has its final name or is being renamed."""
        self.done: Final = trio.Event()
        """Set when the transfer has ended and released everything except a committed file."""
        self._scope = trio.CancelScope()
        self._slot: ExitStack | None = None
        self._touched = trio.current_time()
        self._incoming, self._outgoing = trio.open_memory_channel[SnapshotPiece](0)
        self._decoder = SnapshotDecoder(piece.size)

    # --- called by connections --------------------------------------------------------------------

    @property
    def is_whole(self) -> bool:
        """Whether all data has arrived. The file is then being verified, synced or installed."""
        return self.offset == self.size

    def acquire_slot(self, incoming: AbstractContextManager[bool]) -> bool:
        """Acquire one of the node's slots unless one is held. Return False if none is free."""
        if self._slot is None:
            with ExitStack() as stack:
                if not stack.enter_context(incoming):
                    return False
                self._slot = stack.pop_all()
            self._touched = trio.current_time()
        return True

    def is_same(self, piece: SnapshotPiece) -> bool:
        """Whether the chunk belongs to exactly this file, regardless of its sender."""
        return (piece.at, piece.sha256, piece.size) == (self.at, self.sha256, self.size)

    def is_superseded_by(self, piece: SnapshotPiece) -> bool:
        """Whether the chunk's snapshot should replace this one, because it is newer, it comes from
        a later leader, or this transfer has stalled.
        """
        if self.is_whole:
            return False
        return self._slot is None or (piece.term, piece.at.index) > (self.term, self.at.index)

    async def take(self, piece: SnapshotPiece) -> bool:
        """Pass a chunk to the transfer's task, and wait until it is accepted. Return False if it
        was dropped because of a gap.

        *Cancellation:* the chunk was passed either completely or not at all.
        """
        if piece.offset > self.offset:
            return False
        if piece.offset + len(piece.data) > self.offset:
            try:
                await self._incoming.send(piece)
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                pass  # the transfer has ended, and the sender will offer the snapshot again
        return True

    def abandon(self) -> None:
        """Abort the transfer and discard its file."""
        self._scope.cancel()

    # --- the transfer's task ----------------------------------------------------------------------

    async def run(self, snapshots: SnapshotStorage) -> SnapshotManifest | None:
        """Receive, verify and commit the file. Return None if the transfer was aborted.

        Raises:
            CorruptSnapshotError: the file does not match the offer, or cannot be decoded.
            StorageError: ``full``, ``io``.
            StreamEndedError: no chunk arrived for too long.
        """
        writer: SnapshotWriter | None = None
        with self._scope:
            try:
                while not self.is_whole:
                    data = await self._next()
                    writer = writer or await snapshots.create(self.at)
                    await self._in_thread(data)
                    await writer.append(data)
                    self._touched = trio.current_time()
                manifest = self._checked(await self._in_thread(None))
                self.may_exist = True
                if writer is not None:
                    await writer.commit()
                return manifest
            finally:
                self.close()
                if writer is not None:
                    await writer.discard()  # noqa: ASYNC102  # works when cancelled, too
        return None

    async def _next(self) -> bytes:
        """Return the next bytes of the file."""
        while True:
            piece = await self._next_piece()
            data = (
                piece.data[self.offset - piece.offset :]
                if self.offset > piece.offset
                else piece.data
            )
            if data:
                self.offset += len(data)
                return data

    async def _next_piece(self) -> SnapshotPiece:
        """Wait for the next chunk. While none arrives, first release the slot and later give up.

        Raises:
            StreamEndedError: no chunk arrived for too long.
        """
        while True:
            timeout = (_KEEP if self._slot is None else _STALL) * self._timeout
            with trio.move_on_at(self._touched + timeout):
                return await self._outgoing.receive()
            if trio.current_time() < self._touched + timeout:
                continue  # the sender has resumed
            if self._slot is None:
                raise StreamEndedError
            self._release_slot()

    async def _in_thread(self, data: bytes | None) -> SnapshotManifest | None:
        try:
            return await verify_chunk(self._decoder, data)
        except SnapshotBytesError as error:
            raise self._corrupt(error.offset, str(error)) from error

    def _checked(self, manifest: SnapshotManifest | None) -> SnapshotManifest:
        """Reject a file that does not match the offer."""
        announced = (self._key, self.at, self.sha256)
        if manifest is None or (manifest.group, manifest.at, manifest.sha256) != announced:
            found = (
                "nothing"
                if manifest is None
                else (
                    f"the snapshot of {manifest.group} at {manifest.at}, sha256"
                    f" {manifest.sha256.hex()}"
                )
            )
            raise self._corrupt(
                0,
                f"the sender announced the snapshot of {self._key} at {self.at}, sha256"
                f" {self.sha256.hex()}, but sent {found}",
            )
        return manifest

    def _corrupt(self, offset: int, text: str) -> CorruptSnapshotError:
        return CorruptSnapshotError(
            f"snapshot {self.at} of {self._key} from node {self.source.node_id}", offset, text
        )

    def _release_slot(self) -> None:
        if self._slot is not None:
            self._slot.close()
            self._slot = None

    def close(self) -> None:
        """Release the slot and any waiting connections. Idempotent."""
        self._release_slot()
        self._outgoing.close()


async def verify_chunk(decoder: SnapshotDecoder, data: bytes | None) -> SnapshotManifest | None:
    """Verify bytes by decoding them in a thread. None marks the end of the file.

    Raises:
        SnapshotBytesError: the file is corrupt.
    """
    # A private limiter, because a transfer must not wait behind hung user code.
    limiter = trio.CapacityLimiter(1)
    with yielding_gil():
        return await trio.to_thread.run_sync(_decode, decoder, data, limiter=limiter)


def _decode(decoder: SnapshotDecoder, data: bytes | None) -> SnapshotManifest | None:
    if data is None:
        return decoder.finish()
    for _ in decoder.feed(data):
        pass  # decoding verifies the data
    return None


_SIZE_MAX: Final = 1 << 50
"""The largest snapshot size. A chunk that announces more is malformed."""

_REMEMBER: Final = 10.0
"""For this many election timeouts, a failed snapshot is rejected without another transfer."""

# How long a cancelled task waits for an obsolete file to be removed.
_CLEAN_UP_SECONDS: Final = 5.0


@attrs.frozen
class _Failure:
    """Why a snapshot could not be received."""

    of: InboundStream
    answer: SnapshotAnswer
    text: str
    until: float
    is_corrupt: bool

    def applies_to(self, piece: SnapshotPiece) -> bool:
        # A file that the sender has replaced may be offered with the same checksum as before.
        may_be_new = self.is_corrupt and not piece.data
        return trio.current_time() < self.until and self.of.is_same(piece) and not may_be_new


@attrs.define(eq=False)
class _Install:
    """A snapshot on disk that awaits the core's decision."""

    message: InstallSnapshot
    stepped: trio.Event = attrs.Factory(trio.Event)
    installed: bool = False


class SnapshotReceiver:
    """Receives the snapshots of one group."""

    def __init__(self, shared: Shared) -> None:
        self._key, self._snapshots, self._core = shared.key, shared.log.snapshots, shared.core
        self._host, self._inbox, self._tasks = shared.host, shared.inbox, shared.tasks
        self._timeout: Final = shared.host.timing.election_timeout / 1000
        self._stream: InboundStream | None = None
        self._install: _Install | None = None
        self._useless: dict[NodeId, InstallSnapshot] = {}
        """At most one obsolete snapshot per sender, to which the core has yet to respond."""
        self._failure: _Failure | None = None
        self._closed = trio.Event()

    # --- called by connections --------------------------------------------------------------------

    async def receive(self, piece: SnapshotPiece) -> None:
        """Handle a chunk, and return when the next one can be accepted. Never raises.

        *Cancellation:* the chunk is either accepted whole or lost, in which case the sender is
        later told where to resume.
        """
        # Let the transfer's task update `offset` for the previous chunk.
        await trio.lowlevel.checkpoint()
        self._host.counters.snapshot_bytes_in += len(piece.data)
        while self._is_admitted(piece):
            stream = self._stream
            if stream is None:
                if not self._begin(piece):
                    return
            elif stream.is_same(piece) and piece.term >= stream.term:
                await self._continue(stream, piece)
                return
            elif stream.is_superseded_by(piece):
                stream.abandon()
                await stream.done.wait()
            else:
                self._reply(piece, SnapshotAnswer.BUSY)
                return

    def _is_admitted(self, piece: SnapshotPiece) -> bool:
        """Whether a chunk is addressed to this replica, well-formed and not obsolete."""
        core = self._core
        if self._closed.is_set():
            return False
        # The leader need not be a known member, because this replica may lack the entry that added
        # it (dissertation 4.2.2).
        if piece.target != core.me or piece.source.node_id == core.me.node_id:
            core.drop("wrong target")
        elif core.is_superseded(piece.source):
            core.drop("former replica")
        elif (
            not 0 < piece.size <= _SIZE_MAX
            or piece.offset + len(piece.data) > piece.size
            or not 0 < piece.at.term <= piece.term
        ):
            core.drop("malformed")
        elif (
            piece.term < core.term
            or not core.is_within_reach(piece.term)
            or not core.needs_snapshot(piece.at.index)
        ):
            self._let_core_answer(piece)
        else:
            return True
        return False

    def _let_core_answer(self, piece: SnapshotPiece) -> None:
        """Have the core respond to an obsolete snapshot, and tell the sender to stop."""
        node_id = piece.source.node_id
        if node_id not in self._useless:
            # The core ignores this configuration. Its term and commit index never decrease or leap,
            # so it will not install the snapshot.
            message = InstallSnapshot(
                piece.source, piece.target, piece.term, piece.at, self._core.configuration
            )
            self._useless[node_id] = message
            self._inbox.put_completion(message)
        self._reply(piece, SnapshotAnswer.ARRIVED)

    def _begin(self, piece: SnapshotPiece) -> bool:
        """Start a new transfer, or tell the sender why not. Return whether the chunk still needs to
        be handled.
        """
        if (failure := self._failure) is not None and failure.applies_to(piece):
            self._reply(piece, failure.answer, text=failure.text)
            return False
        stream = InboundStream(self._key, piece, election_timeout=self._timeout)
        if not stream.acquire_slot(self._host.snapshot_traffic.incoming()):
            stream.close()
            self._reply(piece, SnapshotAnswer.BUSY)
            return False
        self._stream = stream
        self._tasks.start_soon(self._run, stream, name="receive snapshot")
        if piece.offset:
            # The chunk is from the middle of a transfer that was aborted, or that started before
            # the group was restarted.
            stream.asked = 0
            self._reply(piece, SnapshotAnswer.CONTINUE)
        return not piece.offset

    async def _continue(self, stream: InboundStream, piece: SnapshotPiece) -> None:
        """Handle a chunk of the current transfer."""
        stream.source, stream.term = piece.source, piece.term
        if not stream.is_whole and not stream.acquire_slot(self._host.snapshot_traffic.incoming()):
            self._reply(piece, SnapshotAnswer.BUSY)
        elif not piece.data:
            stream.asked = None
            self._reply(piece, SnapshotAnswer.CONTINUE, stream.offset)
        elif (
            not await stream.take(piece)
            and stream is self._stream
            and stream.asked != stream.offset
        ):
            # Respond only once, although the other chunks in flight after the gap are dropped too.
            stream.asked = stream.offset
            self._reply(piece, SnapshotAnswer.CONTINUE, stream.offset)

    def _reply(
        self,
        to: SnapshotPiece | InboundStream,
        answer: SnapshotAnswer,
        offset: int = 0,
        text: str = "",
    ) -> None:
        reply = SnapshotReply(self._core.me, to.source, to.at, to.sha256, answer, offset, text)
        self._host.send_snapshot_reply(self._key, reply)

    # --- called by the driver and the transfer's task ---------------------------------------------

    def stepped(self, message: InstallSnapshot, *, installed: bool) -> None:
        """Record whether the core installed a snapshot. If not, its file is obsolete."""
        node_id = message.source.node_id
        if self._useless.get(node_id) is message:
            del self._useless[node_id]
        elif self._install is not None and self._install.message is message:
            self._install.installed = installed
            self._install.stepped.set()

    def close(self) -> None:
        """Stop accepting chunks. The group's nursery cancels the running task."""
        self._closed.set()
        if self._install is not None:
            self._install.stepped.set()
        if self._stream is not None:
            self._stream.abandon()

    async def _run(self, stream: InboundStream) -> None:
        is_stopping = False
        try:
            manifest = await stream.run(self._snapshots)
            if manifest is not None:
                await self._hand_over(stream, manifest)
        except StreamEndedError:
            pass  # the sender reports the failure
        except trio.Cancelled:
            is_stopping = True
            raise
        except Exception as error:  # noqa: BLE001  # an error affects only this snapshot
            self._failed(stream, error)
        finally:
            with trio.move_on_after(_CLEAN_UP_SECONDS, shield=True):
                if is_stopping:
                    # The driver may run one more step, which could install the snapshot.
                    await self._closed.wait()
                await self._remove_useless(stream)
            self._end(stream)

    async def _hand_over(self, stream: InboundStream, manifest: SnapshotManifest) -> None:
        """Pass the snapshot to the core, and wait for its decision."""
        message = InstallSnapshot(
            stream.source,
            self._core.me,
            stream.term,
            stream.at,
            manifest.configuration,
            manifest.time,
        )
        install = self._install = _Install(message)
        self._inbox.put_completion(message)
        self._reply(stream, SnapshotAnswer.ARRIVED)
        await install.stepped.wait()
        if install.installed:
            self._host.counters.snapshots_received += 1
            self._host.announcer.announce(
                SnapshotSaved(self._key.group_id, stream.at, stream.size, received=True)
            )

    async def _remove_useless(self, stream: InboundStream) -> None:
        """Remove a committed file that was not installed, if nothing can refer to it.

        This replica may have taken, or be about to take, its own snapshot at the same entry, and
        the log on disk may depend on that even before the core knows of it. The file is therefore
        removed only if the group stopped before its commit index reached the entry. Otherwise the
        storage prunes it once a newer snapshot is durable.
        """
        install, self._install = self._install, None
        if not stream.may_exist or (install is not None and install.installed):
            return
        core, index = self._core, stream.at.index
        if self._closed.is_set() and core.commit_index < index:
            try:
                await self._snapshots.remove(stream.at)
            except Exception:  # noqa: BLE001, S110  # the file is pruned later
                pass

    def _failed(self, stream: InboundStream, error: Exception) -> None:
        """Report the failure, notify the sender, and reject the same snapshot for a while."""
        is_full = isinstance(error, StorageError) and error.kind == "full"
        answer = SnapshotAnswer.BUSY if is_full else SnapshotAnswer.REFUSED
        text = explain(error)
        until = trio.current_time() + _REMEMBER * self._timeout
        is_corrupt = type(error.__cause__) is SnapshotBytesError  # a subclass: a newer format
        self._failure = _Failure(stream, answer, text, until, is_corrupt)
        self._host.announcer.announce(
            SnapshotFailed(
                self._key.group_id, f"receiving from node {stream.source.node_id}", error
            )
        )
        self._reply(stream, answer, text=text)

    def _end(self, stream: InboundStream) -> None:
        if self._stream is stream:
            self._stream = None
        stream.done.set()
