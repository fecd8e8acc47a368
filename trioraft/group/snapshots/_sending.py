"""Sends snapshots to members that are new, or need entries which have been compacted.

Each target has one transfer (`OutboundStream`) in its own task. A transfer consists of attempts,
each on a new connection:

1. The sender sends an offer, which is a chunk without data.
2. The target responds with the offset at which to continue.
3. The sender streams chunks from there, limited only by the connection's backpressure.
4. The target responds to the last chunk once the file is durable.

Rules:

- Any failure ends the attempt. The next one follows after a backoff and resumes where the target
  is. Attempts are unlimited as long as they make progress.
- If the target's node is not live, the first failed attempt ends the transfer.
- The file stays open across attempts, so a transfer can finish after a newer snapshot is taken.
- A transfer is aborted if the log is compacted past its snapshot, because the entries that must
  follow it are gone.
- If the target rejects the data, the sender verifies its own file, and has a corrupt one replaced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from ..._errors import (
    CorruptSnapshotError,
    RaftError,
    SnapshotError,
    StorageError,
    TransportError,
    explain,
)
from ..._types import EntryId, Index, Member, Term
from ...core import Role, SendSnapshot, SnapshotSent
from ...observe import SnapshotFailed
from ...wire import (
    SnapshotAnswer,
    SnapshotBytesError,
    SnapshotDecoder,
    SnapshotPiece,
    SnapshotReply,
)
from .._context import Shared
from .._host import SendSnapshotPiece
from ._receiving import verify_chunk
from ._restoring import read_manifest_of, supports_snapshots
from ._taking import SnapshotTaker

if TYPE_CHECKING:
    from ...storage import SnapshotReader

# A transfer fails when it has used up `_RETRY_BUDGET` without progress. A failed attempt costs
# `_ANSWERED` if the target responded, even with "busy", and `_SILENCE` if it did not.
_RETRY_BUDGET: Final = 64
_ANSWERED: Final = 1
_SILENCE: Final = 8

# The first backoff, as a fraction of the reply timeout. It doubles up to the whole timeout.
_FIRST_WAIT: Final = 1 / 32

REFUSED: Final = "refused"
"""The error kind when the target rejects the snapshot."""
SILENT: Final = "silent"
"""The error kind when the target does not respond."""


class StreamUselessError(Exception):
    """The transfer is obsolete: this replica is no longer the leader, the target is no longer a
    member, or there is another `reason` to report.
    """

    def __init__(self, reason: TransportError | None = None) -> None:
        self.reason = reason


class OutboundStream:
    """Sends the latest snapshot to one member."""

    def __init__(self, shared: Shared, request: SendSnapshot) -> None:
        self._key, self._snapshots = shared.key, shared.log.snapshots
        self._core, self._host = shared.core, shared.host
        self._traffic = shared.host.snapshot_traffic
        self.target: Final = request.target
        self.at: EntryId = request.at
        """The snapshot being sent, which may be newer than the requested one."""
        self._term: Term = request.term
        self._reader: SnapshotReader | None = None
        self._sha256 = b""
        self._reply: SnapshotReply | None = None
        self._replied = trio.Event()
        self._offset = 0
        self._best = -1
        """The highest offset that the target has requested, which measures progress."""
        self._spent = self._waits = 0
        self._heard = False
        """Whether the target has responded in this attempt."""
        self._last_error: TransportError | None = None
        """The last failure that prevented progress."""

    @property
    def is_wanted(self) -> bool:
        """Whether this replica is still the leader of the request's term and the target is a
        member.
        """
        core = self._core
        return core.role is Role.LEADER and core.term == self._term and core.is_counted(self.target)

    @property
    def was_accepted(self) -> bool:
        """Whether the target has accepted the offer, and asked for data."""
        return self._best >= 0

    def hear(self, reply: SnapshotReply) -> None:
        """Record a response from the target. It supersedes any earlier one."""
        if (
            (reply.at, reply.sha256) == (self.at, self._sha256)
            and self._reader is not None
            and reply.offset <= self._reader.size
        ):
            self._reply, self._heard = reply, True
            self._replied.set()

    # --- the transfer's task ----------------------------------------------------------------------

    async def run(self) -> None:
        """Send the snapshot. Return when the target has all of it or does not need it.

        Raises:
            StreamUselessError: the transfer is obsolete, or the log was compacted past the
                snapshot.
            TransportError: ``refused``, or the last failure that prevented progress.
            StorageError: the local snapshot is corrupt or cannot be read.
        """
        try:
            while not await self._attempt():
                await self._wait()
        finally:
            self._close_reader()

    async def _attempt(self) -> bool:
        """Make one attempt, and return whether the transfer is complete."""
        node_id = self.target.node_id
        self._heard = False
        async with self._traffic.outgoing(node_id):
            self._check()
            reader = self._reader or await self._open()
            try:
                reply = await self._exchange(reader)
            except TransportError as error:
                reply, self._last_error = None, error
            # The reason is free text that differs between releases, so any rejection counts.
            if reply is not None and reply.answer is SnapshotAnswer.REFUSED and self.was_accepted:
                await self._verify(reader)
        if reply is not None and reply.answer is SnapshotAnswer.ARRIVED:
            self._host.counters.snapshots_sent += self._offset == reader.size
            return True
        if reply is not None and reply.answer is SnapshotAnswer.REFUSED:
            raise TransportError(
                REFUSED,
                node_id,
                f"node {node_id} rejected the snapshot {self.at} of {self._key}: {reply.text}",
            )
        if reply is not None:
            self._traffic.peer_is_busy(node_id)
            self._last_error = TransportError(
                "busy",
                node_id,
                f"node {node_id} has no capacity for the snapshot {self.at} of {self._key}",
            )
        if not self._offset:
            self._close_reader()  # a transfer that has not started keeps no file open
        if reply is None and not self._is_target_live():
            # The core requests a new transfer when the node is back. Until then, this one should
            # not hold up log compaction.
            self._spend(_RETRY_BUDGET)
        self._spend(_ANSWERED if self._heard else _SILENCE)
        return False

    async def _exchange(self, reader: SnapshotReader) -> SnapshotReply | None:
        """Offer the snapshot and send chunks while the target asks for more. Return its final
        response, or None on a timeout.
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
                f"node {node_id} did not respond to the snapshot {self.at} of {self._key} for"
                f" {self._traffic.reply_timeout} s"
            )
            self._last_error = TransportError(SILENT, node_id, text)
        return reply

    async def _send_from(
        self,
        reader: SnapshotReader,
        offset: int,
        send: SendSnapshotPiece,
    ) -> SnapshotReply | None:
        """Send the file from `offset` until it ends or the target responds."""
        self._offset = offset
        while self._offset < reader.size:
            data = await self._read(reader, self._offset)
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
        """Check before each chunk that the transfer is still needed.

        Raises:
            StreamUselessError: it is obsolete.
        """
        if not self.is_wanted:
            raise StreamUselessError
        start = self._core.log.start
        if self._reader is not None and start.index > self.at.index:
            node_id = self.target.node_id
            text = (
                f"sending the snapshot {self.at} to node {node_id} took so long that the log was"
                f" compacted past it, to {start}"
            )
            raise StreamUselessError(
                TransportError("overtaken", node_id, f"{text}: a newer one must follow")
            )

    def _is_target_live(self) -> bool:
        until = self._host.liveness.get(self.target.node_id)
        return until is not None and self._host.now() < until

    # --- responses and retries --------------------------------------------------------------------

    async def _wait_reply(self) -> SnapshotReply | None:
        with trio.move_on_after(self._traffic.reply_timeout):
            while self._reply is None:
                self._replied = trio.Event()
                await self._replied.wait()
        reply, self._reply = self._reply, None
        return reply

    def _count_progress(self, offset: int) -> None:
        """Reset the retry budget if the requested `offset` shows progress, or else charge it."""
        if offset > self._best:
            self._best, self._spent, self._waits = offset, 0, 0
        else:
            self._spend(_ANSWERED)

    def _spend(self, cost: int) -> None:
        """Charge the retry budget.

        Raises:
            TransportError: it is used up.
        """
        self._spent += cost
        if self._spent >= _RETRY_BUDGET:
            text = f"sending the snapshot {self.at} of {self._key} makes no progress"
            raise self._last_error or TransportError("stuck", self.target.node_id, text)

    async def _wait(self) -> None:
        """Back off exponentially, with jitter so that transfers do not synchronize."""
        whole = self._traffic.reply_timeout
        delay = min(whole, whole * _FIRST_WAIT * (1 << min(self._waits, 16)))
        self._waits += 1
        await trio.sleep(delay * (0.5 + self._host.random.random() / 2))

    # --- the file ---------------------------------------------------------------------------------

    async def _open(self) -> SnapshotReader:
        """Open the latest snapshot."""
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
                # A newer snapshot replaced this one while it was being opened.

    async def _read(self, reader: SnapshotReader, offset: int) -> bytes:
        """Return the chunk at `offset`, if the transfer is still needed."""
        self._check()
        data = await reader.read(offset, min(self._traffic.piece_bytes, reader.size - offset))
        if not data:
            raise CorruptSnapshotError(
                reader.path, offset, "the file ends here, and was longer when it was opened"
            )
        return data

    async def _verify(self, reader: SnapshotReader) -> None:
        """Check the whole file as its receiver does.

        Raises:
            CorruptSnapshotError: it is corrupt.
        """
        decoder, offset = SnapshotDecoder(reader.size), 0
        try:
            while offset < reader.size:
                data = await self._read(reader, offset)
                await verify_chunk(decoder, data)
                offset += len(data)
            await verify_chunk(decoder, None)
        except SnapshotBytesError as error:
            raise CorruptSnapshotError(reader.path, error.offset, str(error)) from error

    def _close_reader(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None


_DOUBLINGS_MAX: Final = 6
"""How often the backoff after a failure may double."""


class SnapshotSender:
    """Sends the snapshots of one group."""

    def __init__(self, shared: Shared, taker: SnapshotTaker) -> None:
        self._shared, self._taker = shared, taker
        self._key, self._core = shared.key, shared.core
        self._host, self._inbox = shared.host, shared.inbox
        self._streams: dict[Member, OutboundStream] = {}
        self._failures: dict[Member, int] = {}
        """The number of consecutive transfers to each member that failed with a persistent error.
        """
        self._unreadable: dict[Member, tuple[OutboundStream, str]] = {}
        """The members that still wait because the local file was unusable, with the error."""

    def send(self, request: SendSnapshot) -> None:
        """Start sending the latest snapshot to a member. Exactly one `SnapshotSent` follows, even
        on failure.

        The core requests at most one transfer per node at a time.
        """
        stream = self._streams[request.target] = OutboundStream(self._shared, request)
        self._shared.tasks.start_soon(self._run, stream, request.covers, name="send snapshot")

    def why_delayed(self) -> str | None:
        """Describe a member that lags because of this node's snapshot file, or return None."""
        for target, (stream, cause) in self._unreadable.items():
            if stream.is_wanted and self._host.now() < self._core.live_until(target.node_id):
                return (
                    f"node {target.node_id} waits for a snapshot, because the file on node"
                    f" {self._core.me.node_id} was unusable ({cause})"
                )
        return None

    def replied(self, reply: SnapshotReply) -> None:
        """Pass a member's response to its transfer, or drop it if that has ended."""
        stream = self._streams.get(reply.source)
        if stream is not None and reply.target == self._core.me:
            stream.hear(reply)

    async def _run(self, stream: OutboundStream, covers: Index) -> None:
        arrived = is_unavailable = False
        try:
            is_unavailable = covers > 0 and not await self._provide(stream, covers)
            arrived = not is_unavailable and await self._try(stream)
        except RaftError:
            pass  # this replica has stopped, has diverged or was removed
        finally:
            self._streams.pop(stream.target, None)
            self._inbox.put_completion(
                SnapshotSent(stream.target, stream.at, arrived, is_unavailable)
            )

    async def _provide(self, stream: OutboundStream, index: Index) -> bool:
        """Take a snapshot that includes `index` for a new replica, or else settle for an older one.
        Return False if there is none.
        """
        machine = self._shared.machine
        if not supports_snapshots(machine):
            self._warn(stream, f"{type(machine).__name__} lacks snapshot() or restore()")
            return False
        try:
            while stream.is_wanted:
                with trio.move_on_after(self._host.snapshot_traffic.reply_timeout):
                    await self._taker.cover(index)
                    break
        except SnapshotError as error:
            self._warn(stream, str(error))
            return self._taker.has_snapshot
        return True

    def _warn(self, stream: OutboundStream, cause: str) -> None:
        self._host.announcer.warn(
            f"new replica of {type(self._shared.machine).__name__}",
            "group %d: the new replica on node %d replays old commands, and gets another state if"
            " their code has changed: %s",
            *(self._key.group_id, stream.target.node_id, cause),
        )

    async def _try(self, stream: OutboundStream) -> bool:
        """Run the transfer, report any failure, and return whether the snapshot arrived."""
        target = stream.target
        try:
            await stream.run()
        except StreamUselessError as end:
            if end.reason is not None:
                self._announce(target, end.reason)
            return False
        except Exception as error:  # noqa: BLE001  # an error affects only this transfer
            self._announce(target, error)
            if isinstance(error, StorageError):
                self._unreadable[target] = stream, explain(error)
                self._taker.distrust(stream.at)
            elif stream.was_accepted:  # otherwise the target may only remember the former file
                self._unreadable.pop(target, None)
            if not isinstance(error, TransportError) or error.kind in (REFUSED, SILENT):
                await self._pause(stream)
            return False
        self._failures.pop(target, None)
        self._unreadable.pop(target, None)
        return True

    async def _pause(self, stream: OutboundStream) -> None:
        """Back off before reporting a persistent failure, since the core retries immediately."""
        failures = self._failures.get(stream.target, 0)
        self._failures[stream.target] = failures + 1
        until = trio.current_time() + self._host.snapshot_retry_interval * (
            1 << min(failures, _DOUBLINGS_MAX)
        )
        while stream.is_wanted and trio.current_time() < until:  # noqa: ASYNC110  # no event
            await trio.sleep_until(
                min(until, trio.current_time() + self._host.snapshot_traffic.reply_timeout)
            )

    def _announce(self, target: Member, error: Exception) -> None:
        self._host.announcer.announce(
            SnapshotFailed(self._key.group_id, f"sending to node {target.node_id}", error)
        )
