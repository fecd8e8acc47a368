"""The channel between the reader of a connection and its delivery task."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import lockstep_stream_pair, wait_all_tasks_blocked

from tests.support.transport.kit import FakeReceiver, vote
from tests.support.wire_samples import encode_messages
from trioraft.observe import Repeats
from trioraft.transport import RpcServerConfig
from trioraft.transport._contract import InboundCounters
from trioraft.transport._inbound import BadFrame, InboundReader
from trioraft.wire import PING, PONG, encode_frame


def frame(term: int) -> bytes:
    return encode_frame([encode_messages([vote(1, 2, term=term)], 1, 2)])


class Link(FakeReceiver):
    """A reader, its receiver and the peer's end of a stream that has no buffer.

    An unread pong therefore blocks delivery.
    """

    def __init__(self, streams: Sequence[trio.abc.HalfCloseableStream] = ()) -> None:
        super().__init__()
        self.peer, ours = streams or lockstep_stream_pair()
        self.is_idle = False
        self.scope = trio.CancelScope()
        self.end: str | BadFrame | None = None
        self._reader = InboundReader(
            ours,
            me=2,
            peer=1,
            receiver=self,
            config=RpcServerConfig(),
            frame_bytes_max=1 << 20,
            counters=InboundCounters(),
            repeats=Repeats(trio.current_time),
        )

    def is_nearly_idle(self) -> bool:
        return self.is_idle

    @property
    def terms(self) -> list[int]:
        return [envelope.message.term for envelope in self.envelopes]  # type: ignore[union-attr]  # all are votes

    async def run(self) -> None:
        with self.scope:
            try:
                self.end = await self._reader.run(is_snapshot=False)
            except BadFrame as error:
                self.end = error

    async def write(self, *reads: bytes) -> None:
        for data in reads:
            await self.peer.send_all(data)
            await wait_all_tasks_blocked()

    async def unblock(self) -> None:
        assert await self.peer.receive_some() == PONG
        await wait_all_tasks_blocked()


@asynccontextmanager
async def blocked_link() -> AsyncIterator[Link]:
    link = Link()
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            await link.write(PING)
            yield link
            link.scope.cancel()


async def test_full_channel_stops_the_reader_and_drops_nothing() -> None:
    async with blocked_link() as link:
        await link.write(frame(1), frame(2))
        with trio.move_on_after(1) as third:
            await link.write(frame(3))  # stays in the stream
        assert third.cancelled_caught
        await link.unblock()
        assert link.terms == [1, 2, 3]


async def test_idle_shortcut_does_not_overtake_a_pending_batch() -> None:
    async with blocked_link() as link:
        await link.write(frame(1))
        link.is_idle = True
        await link.write(frame(2))
        assert link.terms == []
        await link.unblock()
        assert link.terms == [1, 2]


async def test_batches_in_the_channel_are_delivered_after_the_stream_ends() -> None:
    async with blocked_link() as link:
        await link.write(frame(1))
        await link.peer.send_eof()
        await wait_all_tasks_blocked()
        await link.unblock()
        assert (link.terms, link.end) == ([1], "closed: by the peer")


@pytest.mark.parametrize("bad", [frame(9)[:-1] + b"\xff", PONG], ids=["checksum", "kind"])
async def test_frames_before_a_bad_one_are_delivered_and_none_after_it(bad: bytes) -> None:
    async with blocked_link() as link:
        await link.write(frame(1), frame(2) + bad + frame(3))
        await link.unblock()
        assert link.terms == [1, 2]
        assert isinstance(link.end, BadFrame)


async def test_cancelled_connection_discards_the_batch_that_was_handed_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    send_nowait = trio.MemorySendChannel.send_nowait

    def send_and_cancel(channel: trio.MemorySendChannel[object], batch: object) -> None:
        send_nowait(channel, batch)
        link.scope.cancel()

    async with blocked_link() as link:
        await link.unblock()
        monkeypatch.setattr(trio.MemorySendChannel, "send_nowait", send_and_cancel)
        await link.write(frame(1))
    assert link.terms == []


async def test_idle_shortcut_delivers_nothing_after_cancellation() -> None:
    """The socket becomes readable in the same pass of the event loop as the cancellation."""
    for _ in range(30):  # Trio runs the tasks of a pass in random order
        theirs, ours = socket.socketpair()
        streams = [trio.SocketStream(trio.socket.from_stdlib_socket(s)) for s in (theirs, ours)]
        link = Link(streams)
        link.is_idle = True
        async with streams[0], streams[1], trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            await wait_all_tasks_blocked()
            theirs.send(frame(1))
            await trio.lowlevel.checkpoint()
            link.scope.cancel()
            before = link.terms
            await wait_all_tasks_blocked()
        assert link.terms == before
