"""The buffers of all client connections share one budget."""

from __future__ import annotations

import pytest
import trio
from trio.testing import lockstep_stream_pair, wait_all_tasks_blocked

from trioraft.transport._calls import Buffers, CallLink
from trioraft.wire import encode_frame

MIB = 1 << 20


def linked(buffers):
    ours, theirs = lockstep_stream_pair()
    limits = {"frame_bytes_max": 16 * MIB, "read_timeout": 30, "write_timeout": 30}
    return CallLink(ours, buffers=buffers, **limits), theirs


async def test_large_requests_take_turns(nursery):
    buffers, frame = Buffers(MIB), encode_frame([bytes(2 * MIB)])
    received, finish = [], trio.Event()

    async def send(stream):
        await stream.send_all(frame[:-1])
        await finish.wait()
        await stream.send_all(frame[-1:])

    async def receive(link):
        received.append(len(await link.receive()))

    links = [linked(buffers) for _ in range(20)]
    for link, stream in links:
        nursery.start_soon(send, stream)
        nursery.start_soon(receive, link)
    await wait_all_tasks_blocked()
    assert sum(link._frames.buffered for link, _ in links) < 10 * MIB
    finish.set()
    await wait_all_tasks_blocked()
    assert (received, buffers.incoming) == ([2 * MIB] * 20, 0)


async def test_a_slow_upload_does_not_time_out_its_sender(nursery):
    node, stream = linked(Buffers(16 * MIB))
    client = CallLink(stream, frame_bytes_max=16 * MIB, read_timeout=4, write_timeout=30)
    frame = encode_frame([bytes(MIB)])

    async def answer(_nursery):
        node.put(encode_frame([b"%d bytes" % len(await node.receive())]))
        await trio.sleep_forever()

    async def upload():
        for start in range(0, len(frame), MIB // 32):
            await trio.sleep(0.5)
            await stream.send_all(frame[start : start + MIB // 32])

    nursery.start_soon(node.run, answer)
    nursery.start_soon(upload)
    assert await client.receive() == b"1048576 bytes"
    assert trio.current_time() > 16


async def test_a_client_that_does_not_read_holds_the_budget_until_it_is_closed():
    buffers = Buffers(MIB)
    (stalled, _), (other, _) = linked(buffers), linked(buffers)
    assert stalled.can_buffer(2 * MIB)
    stalled.put(bytes(2 * MIB))
    assert (other.can_buffer(MIB), other.can_buffer(1000)) == (False, True)
    assert (await stalled.run()).kind == "write-timeout"
    assert (buffers.outgoing, other.can_buffer(MIB)) == (0, True)


@pytest.mark.parametrize("at_once", [True, False])
async def test_frames_stay_in_order_when_the_socket_takes_only_a_part(at_once):
    ours, theirs = map(trio.SocketStream, trio.socket.socketpair())
    link = CallLink(ours, frame_bytes_max=16 * MIB, read_timeout=30, write_timeout=30)
    frames = [b"first", bytes(range(256)) * (16 << 10), b"second", b"third"]
    received = bytearray()
    with trio.fail_after(20):
        async with theirs, trio.open_nursery() as nursery:
            link.put(frames[0], at_once)
            assert link.waiting_bytes == (0 if at_once else 5)
            link.put(frames[1], at_once)
            received += await theirs.receive_some() if at_once else b""  # makes room
            link.put(frames[2], at_once)
            nursery.start_soon(link.run)
            received += await theirs.receive_some()
            link.put(frames[3], at_once)
            while len(received) < sum(map(len, frames)):
                received += await theirs.receive_some()
            nursery.cancel_scope.cancel()
    assert received == b"".join(frames)


async def test_a_frame_for_a_broken_socket_ends_the_connection():
    ours, theirs = map(trio.SocketStream, trio.socket.socketpair())
    link = CallLink(ours, frame_bytes_max=MIB, read_timeout=30, write_timeout=30)
    await theirs.aclose()
    link.put(b"frame", at_once=True)
    with trio.fail_after(20):
        assert (await link.run()).kind == "broken"
