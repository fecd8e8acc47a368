"""Takes the snapshot that a leader streams to this replica, and hands it to the core when all of it
is on the disk.

How a snapshot arrives (`InboundStream`):

1. Connections hand over pieces, one at a time, to the stream's own task, which writes them. So a
   broken connection never leaves half a piece behind, and a slow disk holds up the sender. One
   piece is in memory, and one more for each connection that waits.
2. When the file is complete and proves to be what was announced, it is made durable and gets its
   name.
3. The core decides whether to install it.

Each attempt of a sender has a connection of its own, so its pieces arrive in order. After a broken
connection some pieces come twice. What this replica has is always the beginning of the file, up to
`offset`. Data that is here already is left out. If something before a piece is missing, the piece
is dropped, and the sender is told where to go on.

Rules:

- A group receives one stream at a time. A snapshot of a later leader, or a newer one, replaces an
  older one. The sender of an older one is told that this replica is busy, and tries again until it
  gives up.
- A snapshot is useless if its leader is deposed or this replica has gone beyond it. Its pieces are
  not taken: the core answers it as it answers any message that comes too late.
- A stream holds one of the node's places for snapshots as long as it moves. A stream that stands
  still gives its place back, but keeps its file for a while: its sender may come back and go on
  where it was.

The file has `InboundStream` first, then `SnapshotReceiver`, which the connections and the group
use.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack
from typing import Final

import attrs
import trio

from ..._errors import CorruptSnapshotError, StorageError, explain
from ..._fairness import giving_way
from ..._types import GroupKey, Member, NodeId, Term
from ...core import InstallSnapshot
from ...observe import SnapshotFailed, SnapshotSaved
from ...storage import SnapshotStorage, SnapshotWriter
from ...wire import (
    SnapshotAnswer,
    SnapshotBytesError,
    SnapshotDecoder,
    SnapshotManifest,
    SnapshotPiece,
    SnapshotReply,
)
from .._context import Shared

# These two are in election timeouts.
_STALL: Final = 5.0
"""How long a stream that stands still keeps its place."""
_KEEP: Final = 60.0
"""How long it keeps its file."""


class StreamEndedError(Exception):
    """Nothing came for too long."""


class InboundStream:
    """The file of one snapshot that arrives in pieces."""

    def __init__(self, key: GroupKey, piece: SnapshotPiece, *, election_timeout: float) -> None:
        self._key, self._timeout = key, election_timeout
        self.at: Final = piece.at
        self.sha256: Final = piece.sha256
        self.size: Final = piece.size
        self.source: Member = piece.source
        self.term: Term = piece.term
        self.offset = 0
        """Everything before this offset is here, or is being written."""
        self.asked: int | None = None
        """The last offset at which the sender was told to go on, because something was missing."""
        self.may_exist = False
        """The file has its name, or is getting it."""
        self.done: Final = trio.Event()
        """Set when the stream has ended and nothing of it is left, except a file that has its
        name.
        """
        self._scope = trio.CancelScope()
        self._place: ExitStack | None = None
        self._touched = trio.current_time()
        self._incoming, self._outgoing = trio.open_memory_channel[SnapshotPiece](0)
        # NB: the stream has a limiter of its own. It uses one thread at a time, and users' snapshot
        # code that hangs must not hold it up.
        self._thread = trio.CapacityLimiter(1)
        self._decoder = SnapshotDecoder(piece.size)

    # --- for the connections ----------------------------------------------------------------------

    @property
    def is_whole(self) -> bool:
        """Nothing is missing; the file is being checked, synced or installed."""
        return self.offset == self.size

    def take_place(self, incoming: AbstractContextManager[bool]) -> bool:
        """Take one of the node's places, unless the stream has one already; False: no place was
        free.
        """
        if self._place is None:
            with ExitStack() as stack:
                if not stack.enter_context(incoming):
                    return False
                self._place = stack.pop_all()
            self._touched = trio.current_time()
        return True

    def is_same(self, piece: SnapshotPiece) -> bool:
        """Whether the piece belongs to exactly this file, whichever node sends it."""
        return (piece.at, piece.sha256, piece.size) == (self.at, self.sha256, self.size)

    def gives_way_to(self, piece: SnapshotPiece) -> bool:
        """Whether the piece's snapshot should replace this one: it is of a later leader, or newer;
        or this stream stands still.
        """
        if self.is_whole:
            return False
        return self._place is None or (piece.term, piece.at.index) > (self.term, self.at.index)

    async def take(self, piece: SnapshotPiece) -> bool:
        """Hand a piece over; returns when the stream's task takes it, which is the back-pressure.
        False: something before the piece is missing, and the piece was dropped.

        *Cancellation:* the piece was handed over as a whole, or not at all.
        """
        if piece.offset > self.offset:
            return False
        if piece.offset + len(piece.data) > self.offset:
            try:
                await self._incoming.send(piece)
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                pass  # the stream has ended; its sender will offer the snapshot again
        return True

    def abandon(self) -> None:
        """End the stream, and remove what was written."""
        self._scope.cancel()

    # --- its own task -----------------------------------------------------------------------------

    async def run(self, snapshots: SnapshotStorage) -> SnapshotManifest | None:
        """Receive the file, check it, and give it its name; None: the stream was abandoned.

        Raises:
            CorruptSnapshotError: the file is not what was announced, or cannot be read here.
            StorageError: ``full``, ``io``.
            StreamEndedError: nothing came for too long.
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
        """The next bytes of the file."""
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
        """The next piece. If none comes, the stream first gives its place back, and ends later.

        Raises:
            StreamEndedError: nothing came for too long.
        """
        while True:
            patience = (_KEEP if self._place is None else _STALL) * self._timeout
            with trio.move_on_at(self._touched + patience):
                return await self._outgoing.receive()
            if trio.current_time() < self._touched + patience:
                continue  # the sender has come back meanwhile
            if self._place is None:
                raise StreamEndedError
            self._leave_place()

    async def _in_thread(self, data: bytes | None) -> SnapshotManifest | None:
        """Decode bytes in a thread, which checks them as a reader would; None: the file is
        complete.
        """
        try:
            with giving_way():
                return await trio.to_thread.run_sync(
                    _decode, self._decoder, data, limiter=self._thread
                )
        except SnapshotBytesError as error:
            raise self._corrupt(error.offset, str(error)) from error

    def _checked(self, manifest: SnapshotManifest | None) -> SnapshotManifest:
        """Refuse a file that is not the announced one."""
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
                f"announced was that of {self._key} at {self.at}, sha256 {self.sha256.hex()}; what"
                f" came is {found}",
            )
        return manifest

    def _corrupt(self, offset: int, text: str) -> CorruptSnapshotError:
        return CorruptSnapshotError(
            f"snapshot {self.at} of {self._key} from node {self.source.node_id}", offset, text
        )

    def _leave_place(self) -> None:
        if self._place is not None:
            self._place.close()
            self._place = None

    def close(self) -> None:
        """Release the place and the connections that wait. Idempotent."""
        self._leave_place()
        self._outgoing.close()


def _decode(decoder: SnapshotDecoder, data: bytes | None) -> SnapshotManifest | None:
    if data is None:
        return decoder.finish()
    for _ in decoder.feed(data):
        pass  # reading checks it
    return None


_SIZE_MAX: Final = 1 << 50
"""Bytes of a snapshot's file; a piece that announces more is malformed."""

_REMEMBER: Final = 10.0
"""Election timeouts for which a snapshot that failed is refused without being transferred again."""

# Seconds that a cancelled task waits for the disk to remove a useless file.
_CLEAN_UP_SECONDS: Final = 5.0


@attrs.frozen
class _Failure:
    """Why a snapshot could not be received."""

    of: InboundStream
    answer: SnapshotAnswer
    text: str
    until: float


@attrs.define(eq=False)
class _Install:
    """A snapshot that is on the disk, and on which the core has yet to decide."""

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
        """By sender, one message each: snapshots that were not taken, and that the core has yet to
        answer.
        """
        self._failure: _Failure | None = None
        self._closed = trio.Event()

    # --- the connections' tasks -------------------------------------------------------------------

    async def receive(self, piece: SnapshotPiece) -> None:
        """Take a piece. The call returns when there is room for the next one: this is the
        back-pressure. It raises nothing.

        *Cancellation:* the piece was taken as a whole, or is lost; then its sender is told where to
        go on.
        """
        # NB: meanwhile the stream's task counts the piece before this one, which it has just taken.
        await trio.lowlevel.checkpoint()
        self._host.counters.snapshot_bytes_in += len(piece.data)
        while self._is_admitted(piece):
            stream = self._stream
            if stream is None:
                if not self._begin(piece):
                    return
            elif stream.is_same(piece) and piece.term >= stream.term:
                await self._go_on(stream, piece)
                return
            elif stream.gives_way_to(piece):
                stream.abandon()
                await stream.done.wait()
            else:
                self._reply(piece, SnapshotAnswer.BUSY)
                return

    def _is_admitted(self, piece: SnapshotPiece) -> bool:
        """Whether a piece is for this replica, well-formed, and useful."""
        core = self._core
        if self._closed.is_set():
            return False
        # NB: the leader need not be known here as a member: this replica may not yet have the entry
        # that added it (dissertation 4.2.2).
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
        """Have the core answer a snapshot that is useless here, and tell its sender to stop."""
        node_id = piece.source.node_id
        if node_id not in self._useless:
            # The core does not look at this configuration: its term and its commit index never
            # fall, and never leap, so this snapshot will not be installed.
            message = InstallSnapshot(
                piece.source, piece.target, piece.term, piece.at, self._core.configuration
            )
            self._useless[node_id] = message
            self._inbox.put_completion(message)
        self._reply(piece, SnapshotAnswer.ARRIVED)

    def _begin(self, piece: SnapshotPiece) -> bool:
        """Make room for a snapshot of which nothing is here, or tell the sender why there is none.
        Return whether there is something to do with the piece.
        """
        failure, now = self._failure, trio.current_time()
        if failure is not None and now < failure.until and failure.of.is_same(piece):
            self._reply(piece, failure.answer, text=failure.text)
            return False
        stream = InboundStream(self._key, piece, election_timeout=self._timeout)
        if not stream.take_place(self._host.snapshot_traffic.incoming()):
            stream.close()
            self._reply(piece, SnapshotAnswer.BUSY)
            return False
        self._stream = stream
        self._tasks.start_soon(self._run, stream, name="receive snapshot")
        if piece.offset:
            # The piece is from the middle of a stream. The stream was given up, or was begun before
            # the group was stopped and started again.
            stream.asked = 0
            self._reply(piece, SnapshotAnswer.CONTINUE)
        return not piece.offset

    async def _go_on(self, stream: InboundStream, piece: SnapshotPiece) -> None:
        """Take a piece of the stream that is being received."""
        stream.source, stream.term = piece.source, piece.term
        if not stream.is_whole and not stream.take_place(self._host.snapshot_traffic.incoming()):
            self._reply(piece, SnapshotAnswer.BUSY)
        elif not piece.data:
            stream.asked = None
            self._reply(piece, SnapshotAnswer.CONTINUE, stream.offset)
        elif (
            not await stream.take(piece)
            and stream is self._stream
            and stream.asked != stream.offset
        ):
            # Reply once only: the pieces under way behind the lost piece are dropped too.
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

    # --- the group's own tasks --------------------------------------------------------------------

    def stepped(self, message: InstallSnapshot, *, installed: bool) -> None:
        """Note what the core decided about a snapshot. If the snapshot was not installed, its file
        is useless.
        """
        node_id = message.source.node_id
        if self._useless.get(node_id) is message:
            del self._useless[node_id]
        elif self._install is not None and self._install.message is message:
            self._install.installed = installed
            self._install.stepped.set()

    def close(self) -> None:
        """Take nothing more, because the group stops. The group's nursery cancels the task that
        runs.
        """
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
            pass  # the sender announces what went wrong on its side
        except trio.Cancelled:
            is_stopping = True
            raise
        except Exception as error:  # noqa: BLE001  # an error concerns this snapshot only
            self._failed(stream, error)
        finally:
            with trio.move_on_after(_CLEAN_UP_SECONDS, shield=True):
                if is_stopping:
                    # The driver may have one more turn, in which the core installs the snapshot.
                    await self._closed.wait()
                await self._remove_useless(stream)
            self._end(stream)

    async def _hand_over(self, stream: InboundStream, manifest: SnapshotManifest) -> None:
        """Hand the snapshot to the core, and wait until the core has decided whether to install
        it.
        """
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
        """Remove a file that got its name and was not installed, if nothing can refer to that name.

        NB: this replica may have taken a snapshot at the same entry, or be about to take one, and
        its log on the disk may rely on that snapshot, even if the core does not know of it yet. So
        the file is removed only if the group has stopped before its commit index reached that
        entry. The storage prunes a file that stays, once a newer snapshot is durable.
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
        """Announce the failure, tell the sender, and refuse the same snapshot for a while."""
        is_full = isinstance(error, StorageError) and error.kind == "full"
        answer = SnapshotAnswer.BUSY if is_full else SnapshotAnswer.REFUSED
        text = explain(error)
        self._failure = _Failure(
            stream, answer, text, trio.current_time() + _REMEMBER * self._timeout
        )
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
