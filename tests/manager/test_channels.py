"""Under load, RPCs cross the memory channels of both the sender and the listener."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
import trio

from tests.support.manager.cluster import Journal
from tests.support.transport.kit import append, vote
from trioraft import (
    MemoryStorage,
    MultiRaftConfig,
    RaftGroup,
    RpcServerConfig,
    TcpTransport,
    open_manager,
)
from trioraft.manager._load import COOLDOWN_BATCHES, SMALL_BATCH_MAX, LoadGauge
from trioraft.transport._inbound import InboundReader
from trioraft.transport._outbox import Outbox


class Frames:
    """Counts frames with messages, by whether their content has been through a memory channel."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.sent, self.received = Counter[bool](), Counter[bool]()
        in_channel: dict[int, object] = {}  # holding the objects keeps their ids unique
        send_nowait, take = trio.MemorySendChannel.send_nowait, Outbox.take
        take_messages = InboundReader._take_messages

        def spy_on_channel(channel: Any, item: Any) -> None:
            send_nowait(channel, item)
            for each in item if isinstance(item, list) else ():
                content = each[1] if isinstance(each, tuple) else each
                in_channel[id(content)] = content

        def spy_on_sender(outbox: Outbox, bytes_max: int) -> Any:
            if messages := take(outbox, bytes_max):
                self.sent[all(id(message) in in_channel for message in messages)] += 1
            return messages

        def spy_on_listener(reader: InboundReader, body: bytes) -> None:
            self.received[id(body) in in_channel] += 1
            take_messages(reader, body)

        patch.setattr(trio.MemorySendChannel, "send_nowait", spy_on_channel)
        patch.setattr(Outbox, "take", spy_on_sender)
        patch.setattr(InboundReader, "_take_messages", spy_on_listener)

    async def share_in_channels(self, propose: Callable[[], Any], callers: int) -> list[float]:
        """Run a load. Return the share of frames that crossed a channel, in each direction."""

        async def call() -> None:
            for _ in range(20):
                await propose()

        self.sent.clear()
        self.received.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(callers):
                nursery.start_soon(call)
        assert min(self.sent.total(), self.received.total()) >= 20
        return [each[True] / each.total() for each in (self.sent, self.received)]


@asynccontextmanager
async def leader_of_three() -> AsyncIterator[RaftGroup]:
    """Run three nodes on loopback sockets, and yield the leader of their one group."""
    async with AsyncExitStack() as stack:
        managers = {
            node_id: await stack.enter_async_context(
                open_manager(
                    node_id=node_id,
                    cluster_id="test",
                    storage=MemoryStorage(),
                    transport=TcpTransport(),
                    server=RpcServerConfig(bind_addr="127.0.0.1:0"),
                    config=MultiRaftConfig(election_timeout=3, shutdown_timeout=0.1),
                )
            )
            for node_id in (1, 2, 3)
        }
        for manager in managers.values():
            for node_id, other in managers.items():
                await manager.set_address(node_id, other.bound_addresses[0])
        groups = {
            node_id: await manager.add_group(1, Journal(), members={1, 2, 3})
            for node_id, manager in managers.items()
        }
        leader = groups[await groups[1].wait_leader()]
        await leader.propose("first")
        yield leader


@pytest.mark.real
async def test_most_frames_cross_both_channels_with_500_calls_in_flight(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    frames = Frames(monkeypatch)
    with trio.fail_after(60):
        async with leader_of_three() as group:
            alone = await frames.share_in_channels(lambda: group.propose("x"), callers=1)
            busy = await frames.share_in_channels(lambda: group.propose("x"), callers=500)
    assert min(busy) > 0.8, "so more than 60 % of the frames crossed both"
    assert max(alone) < 0.5, "a nearly idle node bypasses the channels"


def test_one_large_batch_makes_a_node_busy_until_the_cooldown_has_passed() -> None:
    gauge, small = LoadGauge(), [vote(1, 2)] * SMALL_BATCH_MAX
    gauge.record(small)
    assert gauge.is_nearly_idle()
    gauge.record([*small[1:], append(1, 2)])  # its entry counts as well
    for _ in range(COOLDOWN_BATCHES):
        assert not gauge.is_nearly_idle()
        gauge.record(small)
    assert gauge.is_nearly_idle()
