"""No forwarded request waits for its timeout while both nodes are healthy."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio

from tests.support.manager.cluster import Cluster, Journal, SimNode, eventually
from tests.support.manager.faults import resend_no_responses
from tests.support.replicated.batches import Plain
from trioraft import (
    BusyError,
    GroupConfig,
    MemoryTransport,
    OutcomeUnknownError,
    RaftGroup,
    ResultError,
    TcpTransportConfig,
)
from trioraft.group import Driver
from trioraft.manager import _forwards, _responses
from trioraft.manager._address_book import KnownStores
from trioraft.transport._handshake import SNAPSHOT
from trioraft.transport._peer import Sender
from trioraft.wire import Forward

PROMPT = 0.5
"""Seconds in which a request completes if it waits for no timeout, not even an election's."""


class Readable(Journal):
    def query(self, query: Any) -> Any:
        return len(self.commands) if query is None else bytes(query)


@attrs.frozen
class Pair:
    cluster: Cluster
    leader: SimNode
    follower: SimNode

    @property
    def group(self) -> RaftGroup:
        return self.follower.group()

    async def interrupt(self, source: SimNode, target: SimNode, after: float = 0.0) -> None:
        """Break the connections in one direction, for much less than an election timeout."""
        if after:
            await trio.sleep(after)
        self.cluster.network.cut_one_way(source.node_id, target.node_id)
        await trio.sleep(0.1)
        self.cluster.network.heal_all()

    async def losing_response(
        self, call: Callable[[], Awaitable[Any]], *, in_transit: bool = False
    ) -> Any:
        """Return the result or error of `call`, whose first response cannot arrive."""
        if in_transit:
            self.cluster.network.set_delay(
                0.04, source=self.leader.node_id, target=self.follower.node_id
            )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.interrupt, self.leader, self.follower, 0.03 * in_transit)
            return await outcome_of(call)


async def outcome_of(call: Callable[[], Awaitable[Any]]) -> Any:
    try:
        return await call()
    except (OutcomeUnknownError, BusyError) as error:
        return error


@asynccontextmanager
async def running_pair(
    transport: TcpTransportConfig | None = None, **options: Any
) -> AsyncIterator[Pair]:
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(nursery, machine=Readable, **options)
            cluster.transport_config = transport
            await cluster.start()
            leader = await cluster.leader()
            await leader.group().propose("first")
            await cluster.settle()
            await trio.sleep(2)  # past the rate limit on redialling
            yield Pair(cluster, leader, cluster.nodes[leader.node_id % 3 + 1])
            nursery.cancel_scope.cancel()


def act_as_older(monkeypatch: pytest.MonkeyPatch, role: str | None) -> None:
    """Remove one side's recovery, which earlier releases lack."""
    if role == "leader":
        resend_no_responses(monkeypatch)
    elif role == "follower":
        monkeypatch.setattr(_forwards.Forwards, "suspect", lambda *_: None)


@pytest.mark.parametrize("older", [None, "leader", "follower"])
async def test_a_follower_that_learns_of_its_leader_from_a_snapshot_can_read(
    monkeypatch: pytest.MonkeyPatch, older: str | None
) -> None:
    act_as_older(monkeypatch, older)
    async with running_pair(group_config=GroupConfig(keep_entries=0)) as pair:
        cluster, leader, follower = pair.cluster, pair.leader, pair.follower
        await cluster.crash(follower.node_id)
        await leader.group().propose("missed")
        await leader.group().snapshot()
        is_offering, may_offer, may_connect = trio.Event(), trio.Event(), trio.Event()
        dial = Sender.open

        async def dial_late(sender: Sender, me: Any, receiver: Any) -> trio.abc.Stream:
            if sender.lane == SNAPSHOT:
                is_offering.set()
                await may_offer.wait()
            elif me.node_id == leader.node_id and is_offering.is_set():
                await may_connect.wait()
            return await dial(sender, me, receiver)

        async def connect_after_the_request() -> None:
            await eventually(lambda: follower.up.counters.forwards > 0)
            await trio.sleep(0.05)
            may_connect.set()

        monkeypatch.setattr(Sender, "open", dial_late)
        await cluster.start(follower.node_id)
        # The transfer outlives one more restart, and connects before anything else does.
        await is_offering.wait()
        await cluster.crash(follower.node_id)
        await cluster.start(follower.node_id)
        await trio.sleep(0.05)
        may_offer.set()
        await pair.group.wait_leader()
        with trio.fail_after(PROMPT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(connect_after_the_request)
                await pair.group.read_barrier()
        assert follower.machines[1].commands == ["first", "missed"]


@pytest.mark.parametrize("in_transit", [False, True])
@pytest.mark.parametrize("older", [None, "leader", "follower"])
@pytest.mark.parametrize("level", ["linearizable", "follower"])
async def test_a_read_survives_the_loss_of_its_response(
    monkeypatch: pytest.MonkeyPatch,
    level: Any,
    older: str | None,
    *,
    in_transit: bool,
) -> None:
    act_as_older(monkeypatch, older)
    async with running_pair() as pair:
        with trio.fail_after(PROMPT):
            result = await pair.losing_response(
                lambda: pair.group.read(None, level=level), in_transit=in_transit
            )
        assert result == 1


@pytest.mark.parametrize("in_transit", [False, True])
@pytest.mark.parametrize("older", [None, "follower"])
async def test_the_lost_result_of_a_proposal_is_delivered(
    monkeypatch: pytest.MonkeyPatch, older: str | None, *, in_transit: bool
) -> None:
    act_as_older(monkeypatch, older)
    async with running_pair() as pair:
        with trio.fail_after(PROMPT):
            result = await pair.losing_response(
                lambda: pair.group.propose("once"), in_transit=in_transit
            )
        assert result == 2
        assert await pair.cluster.settle() == ["first", "once"]


async def test_the_lost_result_of_a_membership_change_is_delivered() -> None:
    async with running_pair() as pair:
        voters = {pair.leader.node_id, 6 - pair.leader.node_id - pair.follower.node_id}
        with trio.fail_after(PROMPT):
            index = await pair.losing_response(
                lambda: pair.group.change_membership(
                    voters=voters, learners={pair.follower.node_id}
                )
            )
        assert index == pair.leader.group().status().configuration_index


async def test_the_lost_result_of_a_transfer_is_delivered() -> None:
    async with running_pair() as pair:
        third = 6 - pair.leader.node_id - pair.follower.node_id
        with trio.fail_after(PROMPT):
            assert (
                await pair.losing_response(lambda: pair.group.transfer_leadership(third)) == third
            )


async def test_a_proposal_whose_result_an_older_leader_lost_is_not_sent_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    act_as_older(monkeypatch, "leader")
    async with running_pair() as pair:
        with trio.fail_after(PROMPT + pair.cluster.config.election_timeout):
            error = await pair.losing_response(lambda: pair.group.propose("once"))
        assert type(error) is OutcomeUnknownError
        assert await pair.cluster.settle() == ["first", "once"]


async def test_a_session_repeats_a_command_whose_result_an_older_leader_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    act_as_older(monkeypatch, "leader")
    async with running_pair() as pair:
        session = await pair.group.open_session()
        with trio.fail_after(PROMPT + pair.cluster.config.election_timeout):
            assert await pair.losing_response(lambda: session.propose("once")) == 2
        assert await pair.cluster.settle() == ["first", "once"]


async def test_a_read_is_sent_again_if_the_request_is_lost_but_a_proposal_is_not() -> None:
    async with running_pair() as pair:
        leader, follower = pair.leader, pair.follower
        pair.cluster.network.set_delay(0.04, source=follower.node_id, target=leader.node_id)

        async def propose() -> None:
            with trio.fail_after(0.05), pytest.raises(OutcomeUnknownError):
                await pair.group.propose("lost")

        with trio.fail_after(PROMPT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pair.interrupt, follower, leader, 0.02)
                nursery.start_soon(propose)
                assert await pair.group.read(None) == 1
        assert await pair.cluster.settle() == ["first"]


async def test_a_slow_proposal_after_a_reconnection_keeps_its_whole_timeout() -> None:
    async with running_pair() as pair:
        await pair.losing_response(pair.group.read_barrier)
        await trio.sleep(0.02)
        tokens: list[Any] = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                Driver, "submit", lambda _, kind, payload, token, forwarded: tokens.append(token)
            )

            async def respond_late() -> None:
                await trio.sleep(5)
                tokens[0].succeed("late")

            async with trio.open_nursery() as nursery:
                nursery.start_soon(respond_late)
                assert await pair.group.propose("slow") == "late"


async def test_responses_that_overflow_the_queue_are_delivered() -> None:
    async with running_pair(TcpTransportConfig(queue_bytes_max=4096)) as pair:
        sizes: list[int] = []

        async def read() -> None:
            sizes.append(len(await pair.group.read(1500)))

        with trio.fail_after(3):
            async with trio.open_nursery() as nursery:
                for _ in range(12):
                    nursery.start_soon(read)
        assert sizes == [1500] * 12
        assert (
            pair.leader.up._parts.transport.statistics()
            .peers[pair.follower.node_id]
            .dropped_messages
        )


async def test_a_result_that_is_too_large_to_keep_is_reported_as_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    act_as_older(monkeypatch, "follower")
    monkeypatch.setattr(_responses, "BYTES_MAX", 1000)
    async with running_pair() as pair:
        with trio.fail_after(PROMPT):
            error = await pair.losing_response(lambda: pair.group.read(2000))
        assert type(error) is OutcomeUnknownError


async def test_requests_that_were_overtaken_by_a_whole_window_get_a_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_forwards, "WINDOW", 2)
    async with running_pair() as pair:
        send = MemoryTransport.send_append_entries
        overtaken: list[Callable[[], None]] = []
        outcomes: dict[str, Any] = {}

        def send_two_late(transport: MemoryTransport, peer: int, envelopes: Any) -> None:
            if isinstance(envelopes[0].message, Forward) and len(overtaken) < 2:
                overtaken.append(lambda: send(transport, peer, envelopes))
            else:
                send(transport, peer, envelopes)

        async def record(name: str, call: Callable[[], Awaitable[Any]]) -> None:
            outcomes[name] = await outcome_of(call)

        monkeypatch.setattr(MemoryTransport, "send_append_entries", send_two_late)
        with trio.fail_after(PROMPT):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(record, "read", lambda: pair.group.read(None))
                nursery.start_soon(record, "proposal", lambda: pair.group.propose("late"))
                await eventually(lambda: len(overtaken) == 2)
                for _ in range(2):
                    await pair.group.read_barrier()
                for send_now in overtaken:
                    send_now()
        assert outcomes["read"] == 1
        assert type(outcomes["proposal"]) is OutcomeUnknownError
        assert await pair.cluster.settle() == ["first"]


async def test_a_leader_that_has_not_stored_the_id_of_a_new_node_rejects_its_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stores: list[KnownStores] = []
    create = KnownStores.__init__

    def record(self: KnownStores, *arguments: Any) -> None:
        create(self, *arguments)
        stores.append(self)

    monkeypatch.setattr(KnownStores, "__init__", record)
    async with running_pair() as pair:
        stores[pair.leader.node_id - 1].known.remove(pair.follower.node_id)
        with trio.fail_after(PROMPT):
            assert type(await outcome_of(pair.group.read_barrier)) is BusyError
            assert type(await outcome_of(lambda: pair.group.propose("no"))) is OutcomeUnknownError
        assert pair.leader.machines[1].commands == ["first"]


@pytest.mark.parametrize("method", ["blob", "zeros"])
async def test_a_result_that_fits_no_frame_is_not_requested_forever(method):
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(nursery, machine=Plain, group_config=GroupConfig(entry_bytes_max=999))
            cluster.transport_config = TcpTransportConfig(frame_bytes_max=1 << 20)
            await cluster.start()
            follower = cluster.nodes[(await cluster.leader()).node_id % 3 + 1].group().machine
            with pytest.raises(ResultError, match="frame_bytes_max"):
                await getattr(follower, method)(2 << 20)
            assert len(await follower.keys()) == (method == "blob")
            nursery.cancel_scope.cancel()
