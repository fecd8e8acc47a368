"""Sends snapshots to members that need entries which the log no longer has.

Each target has a stream of its own, in a task of its own (`OutboundStream`). A stream consists of
attempts. An attempt has a connection of its own, and is

1. an offer: a piece without data;
2. the target's answer, which says at which offset to go on;
3. the pieces from that offset, one behind the other without waiting for answers: the connection
   limits their rate;
4. the target's answer to the last piece, when the file is durable there.

Rules:

- Any failure in between ends the attempt. Another offer follows after a pause that grows, and what
  has arrived is not sent again. The number of attempts is unlimited as long as they bring the
  stream forward.
- If the target's node is not live, the stream is given up at the first attempt that fails.
- The file stays open for all attempts, so the stream can be finished even if a newer snapshot has
  been taken meanwhile.
- The stream is useless when the log has been cut behind its snapshot: the entries that would have
  to follow the snapshot are gone.

The file has `OutboundStream` first, then `SnapshotSender`, which holds the streams of one group.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from ..._errors import CorruptSnapshotError, StorageError, TransportError
from ..._types import EntryId, Member, Term
from ...core import Role, SendSnapshot, SnapshotSent
from ...observe import SnapshotFailed
from ...storage import SnapshotReader
from ...wire import SnapshotAnswer, SnapshotPiece, SnapshotReply
from .._context import SendSnapshotPiece, Shared
from ._restoring import read_manifest_of

# A stream is given up when it has spent `_PATIENCE` without coming forward. A failed attempt spends
# `_ANSWERED` if the target answered, even if only that it is busy, and `_SILENCE` if the target was
# silent: a member that answers gets more patience.
_PATIENCE: Final = 64
_ANSWERED: Final = 1
_SILENCE: Final = 8

# The first pause is this part of the time allowed for a reply. The pause doubles up to the whole.
_FIRST_WAIT: Final = 1 / 32

REFUSED: Final = "refused"
"""The kind of the error when the target does not take the snapshot."""
SILENT: Final = "silent"
"""The kind of the error when the target does not answer."""


class StreamUselessError(Exception):
    """The snapshot is not needed: this replica does not lead, or the target is no member. Or there
    is a `reason` to announce.
    """

    def __init__(self, reason: TransportError | None = None) -> None:
        self.reason = reason


class OutboundStream:
    """Brings the newest snapshot to one member."""

    def __init__(self, shared: Shared, request: SendSnapshot) -> None:
        self._key, self._snapshots = shared.key, shared.log.snapshots
        self._core, self._host = shared.core, shared.host
        self._traffic = shared.host.snapshot_traffic
        self.target: Final = request.target
        self.at: EntryId = request.at
        """The snapshot that is sent; it may be newer than the one that was asked for."""
        self._term: Term = request.term
        self._reader: SnapshotReader | None = None
        self._sha256 = b""
        self._reply: SnapshotReply | None = None
        self._news = trio.Event()
        self._offset = 0
        self._best = -1
        """The furthest offset that the target has asked for: how far the stream has come."""
        self._spent = self._waits = 0
        self._heard = False
        """The target has answered in this attempt."""
        self._trouble: TransportError | None = None
        """The last failure that kept the stream from coming forward."""

    @property
    def is_wanted(self) -> bool:
        """This replica still leads in the term in which the snapshot was asked for, and the target
        is a member.
        """
        core = self._core
        return core.role is Role.LEADER and core.term == self._term and core.is_counted(self.target)

    def hear(self, reply: SnapshotReply) -> None:
        """Take an answer of the target. A later answer replaces an earlier one, because it says
        where the target stands now.
        """
        if (
            (reply.at, reply.sha256) == (self.at, self._sha256)
            and self._reader is not None
            and reply.offset <= self._reader.size
        ):
            self._reply, self._heard = reply, True
            self._news.set()

    # --- its task ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Bring the snapshot to the target. Returns when the target has all of it, or has no use
        for it.

        Raises:
            StreamUselessError: the snapshot is not needed, or the log was cut behind it while it
                was on its way.
            TransportError: ``refused``; or the last failure that kept the stream from coming
                forward.
            StorageError: the snapshot cannot be read here.
        """
        try:
            while not await self._attempt():
                await self._wait()
        finally:
            self._close_reader()

    async def _attempt(self) -> bool:
        """Make one attempt, from the offer to its end. True: the stream is finished."""
        node_id = self.target.node_id
        self._heard = False
        async with self._traffic.outgoing(node_id):
            self._check()
            reader = self._reader or await self._open()
            try:
                reply = await self._exchange(reader)
            except TransportError as error:
                reply, self._trouble = None, error
        if reply is not None and reply.answer is SnapshotAnswer.ARRIVED:
            self._host.counters.snapshots_sent += self._offset == reader.size
            return True
        if reply is not None and reply.answer is SnapshotAnswer.REFUSED:
            raise TransportError(
                REFUSED,
                node_id,
                f"node {node_id} does not take the snapshot {self.at} of {self._key}: {reply.text}",
            )
        if reply is not None:
            self._traffic.peer_is_busy(node_id)
            self._trouble = TransportError(
                "busy",
                node_id,
                f"node {node_id} has no room for the snapshot {self.at} of {self._key}",
            )
        if not self._offset:
            self._close_reader()  # a stream that only waits keeps no file open
        if reply is None and not self._is_target_live():
            # The core asks again when the node is back. Until then, the stream should not keep the
            # log from being cut.
            self._spend(_PATIENCE)
        self._spend(_ANSWERED if self._heard else _SILENCE)
        return False

    async def _exchange(self, reader: SnapshotReader) -> SnapshotReply | None:
        """Offer the snapshot, and send pieces as long as the target answers to go on. Return the
        answer that ends this; None: the target is silent.
        """
        node_id = self.target.node_id
        self._reply = None
        async with self._traffic.connect(node_id) as send:
            await send(self._piece(reader, 0, b""))
            reply = await self._wait_reply()
            while reply is not None and reply.answer is SnapshotAnswer.CONTINUE:
                self._count_progress(reply.offset)
                reply = await self._send_from(reader, reply.offset, send)
        if reply is None:
            text = (
                f"node {node_id} did not answer the snapshot {self.at} of {self._key} for"
                f" {self._traffic.reply_timeout} s"
            )
            self._trouble = TransportError(SILENT, node_id, text)
        return reply

    async def _send_from(
        self,
        reader: SnapshotReader,
        offset: int,
        send: SendSnapshotPiece,
    ) -> SnapshotReply | None:
        """Send the file from `offset` on, until the target answers."""
        self._offset = offset
        while self._offset < reader.size:
            self._check()
            data = await reader.read(
                self._offset, min(self._traffic.piece_bytes, reader.size - self._offset)
            )
            if not data:
                raise CorruptSnapshotError(
                    reader.path,
                    self._offset,
                    "the file ends here, and was longer when it was opened",
                )
            await send(self._piece(reader, self._offset, data))
            self._offset += len(data)
            if self._reply is not None:
                break
        return await self._wait_reply()

    def _piece(self, reader: SnapshotReader, offset: int, data: bytes) -> SnapshotPiece:
        return SnapshotPiece(
            group=self._key,
            source=self._core.me,
            target=self.target,
            term=self._term,
            at=self.at,
            sha256=self._sha256,
            size=reader.size,
            offset=offset,
            data=data,
        )

    def _check(self) -> None:
        """Check whether to go on at all. Called before each piece.

        Raises:
            StreamUselessError: the stream has no use.
        """
        if not self.is_wanted:
            raise StreamUselessError
        start = self._core.log.start
        if self._reader is not None and start.index > self.at.index:
            node_id = self.target.node_id
            text = (
                f"the snapshot {self.at} was so long on its way to node {node_id} that the log was"
                f" cut behind it, at {start}"
            )
            raise StreamUselessError(
                TransportError("overtaken", node_id, f"{text}: a newer one must follow")
            )

    def _is_target_live(self) -> bool:
        until = self._host.liveness.get(self.target.node_id)
        return until is not None and self._host.now() < until

    # --- answers and patience ---------------------------------------------------------------------

    async def _wait_reply(self) -> SnapshotReply | None:
        with trio.move_on_after(self._traffic.reply_timeout):
            while self._reply is None:
                self._news = trio.Event()
                await self._news.wait()
        reply, self._reply = self._reply, None
        return reply

    def _count_progress(self, offset: int) -> None:
        """Note that the target asked for `offset`: the stream has come forward, or patience is
        spent.
        """
        if offset > self._best:
            self._best, self._spent, self._waits = offset, 0, 0
        else:
            self._spend(_ANSWERED)

    def _spend(self, patience: int) -> None:
        """Spend patience.

        Raises:
            TransportError: there is none left.
        """
        self._spent += patience
        if self._spent >= _PATIENCE:
            text = f"the snapshot {self.at} of {self._key} does not come forward"
            raise self._trouble or TransportError("stuck", self.target.node_id, text)

    async def _wait(self) -> None:
        """Pause between two attempts: longer each time, and for a random part so that streams do
        not keep in step.
        """
        whole = self._traffic.reply_timeout
        delay = min(whole, whole * _FIRST_WAIT * (1 << min(self._waits, 16)))
        self._waits += 1
        await trio.sleep(delay * (0.5 + self._host.random.random() / 2))

    # --- the file ---------------------------------------------------------------------------------

    async def _open(self) -> SnapshotReader:
        """Open the newest snapshot."""
        reader = self._reader = await self._find()  # `run` closes it, also after an error
        manifest = await read_manifest_of(reader, self._key, self.at)
        self._sha256, self._offset = manifest.sha256, 0
        return reader

    async def _find(self) -> SnapshotReader:
        while True:  # noqa: ASYNC913  # opening is a checkpoint
            newest = self._core.snapshot
            self.at = max(newest, self.at, key=lambda at: at.index)
            try:
                return await self._snapshots.open(self.at)
            except StorageError as error:
                if error.kind != "missing" or self._core.snapshot == newest:
                    raise
                # A newer snapshot has been taken while the disk looked for this one.

    def _close_reader(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None


_DOUBLINGS_MAX: Final = 6
"""Of the pause after a failure."""


class SnapshotSender:
    """Sends the snapshots of one group."""

    def __init__(self, shared: Shared, on_unreadable: Callable[[EntryId], None]) -> None:
        """
        Args:
            on_unreadable: called with the id of a snapshot of this replica that is missing or
                damaged.
        """
        self._shared = shared
        self._key, self._core = shared.key, shared.core
        self._host, self._inbox = shared.host, shared.inbox
        self._streams: dict[Member, OutboundStream] = {}
        self._failures: dict[Member, int] = {}
        """By member, the number of streams in a row that failed for a reason that will not pass by
        itself.
        """
        self._on_unreadable = on_unreadable

    def send(self, request: SendSnapshot) -> None:
        """Stream the newest snapshot to a member. Exactly one `SnapshotSent` follows, also after a
        failure.

        The core asks for one stream at a time per node.
        """
        stream = self._streams[request.target] = OutboundStream(self._shared, request)
        self._shared.tasks.start_soon(self._run, stream, name="send snapshot")

    def replied(self, reply: SnapshotReply) -> None:
        """Hand a member's answer to its stream. An answer to a stream that has ended is dropped."""
        stream = self._streams.get(reply.source)
        if stream is not None and reply.target == self._core.me:
            stream.hear(reply)

    async def _run(self, stream: OutboundStream) -> None:
        arrived = False
        try:
            arrived = await self._try(stream)
        finally:
            self._streams.pop(stream.target, None)
            self._inbox.put_completion(SnapshotSent(stream.target, stream.at, arrived))

    async def _try(self, stream: OutboundStream) -> bool:
        """Run the stream; return whether the snapshot arrived. A failure is announced."""
        target = stream.target
        try:
            await stream.run()
        except StreamUselessError as end:
            if end.reason is not None:
                self._announce(target, end.reason)
            return False
        except Exception as error:  # noqa: BLE001  # an error concerns this stream only
            self._announce(target, error)
            if isinstance(error, StorageError):
                self._on_unreadable(stream.at)
            if not isinstance(error, TransportError) or error.kind in (REFUSED, SILENT):
                await self._pause(stream)
            return False
        self._failures.pop(target, None)
        return True

    async def _pause(self, stream: OutboundStream) -> None:
        """Pause before the core is told of a failure that would happen again at once: the core
        would ask for another stream immediately.
        """
        failures = self._failures.get(stream.target, 0)
        self._failures[stream.target] = failures + 1
        until = trio.current_time() + self._host.snapshot_retry_interval * (
            1 << min(failures, _DOUBLINGS_MAX)
        )
        while stream.is_wanted and trio.current_time() < until:  # noqa: ASYNC110  # no event tells
            await trio.sleep_until(
                min(until, trio.current_time() + self._host.snapshot_traffic.reply_timeout)
            )

    def _announce(self, target: Member, error: Exception) -> None:
        self._host.announcer.announce(
            SnapshotFailed(self._key.group_id, f"sending to node {target.node_id}", error)
        )
