"""A forked child inherits none of a node's sockets."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import trioraft
from tests.support.children import needs_proc, open_here, open_in_child
from tests.support.real_node import node
from trioraft.objects import Counter
from trioraft.transport import Address, close_in_children, open_stream

pytestmark = pytest.mark.processes


def sockets(descriptors: set[str]) -> set[str]:
    return {each for each in descriptors if each.startswith("socket:")}


@needs_proc
@pytest.mark.parametrize("is_unix", [False, True])
async def test_a_child_has_no_rpc_or_http_socket(is_unix: bool, tmp_path: Path) -> None:
    before = sockets(open_here())
    server = trioraft.RpcServerConfig(bind_addr=f"unix:{tmp_path}/s" if is_unix else "127.0.0.1:0")
    async with (
        trioraft.open_manager(**node(tmp_path / "data", server=server)) as manager,
        trioraft.open_http(manager, "127.0.0.1:0") as url,
        trioraft.connect(manager.bound_addresses, cluster_id="test") as cluster,
        await open_stream(Address.parse(url.split("/")[2])) as browser,
    ):
        await manager.add_group(1, Counter(), members={1})
        for total in (1, 2):
            await browser.send_all(b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n")
            answer = b""
            while b"HTTP/1.1 200" not in answer:
                answer += (data := await browser.receive_some())
                assert data
            assert await cluster.open(1, Counter).add(1) == total
            assert len(sockets(open_here()) - before) == 6  # two listeners, two connections
            assert sockets(open_in_child()) <= before


@needs_proc
async def test_a_child_has_no_socket_that_is_being_dialled_or_accepted() -> None:
    before = sockets(open_here())
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    close_in_children(listener)
    streams = list[trio.SocketStream]()

    async def accept() -> None:
        streams.append(await listener.accept())

    async def dial() -> None:
        streams.append(await open_stream(Address(*listener.socket.getsockname())))

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        nursery.start_soon(dial)
        while len(streams) < 2:
            assert sockets(open_in_child()) <= before
            await trio.lowlevel.checkpoint()
    assert sockets(open_in_child()) <= before
    for stream in streams:
        await stream.aclose()
