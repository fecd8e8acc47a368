"""Transport tests for handshakes, and for peers that go down, restart, move or are removed."""

from __future__ import annotations

from ...transport import Identity
from ..storage_suite._parts import holds, same, shows
from ._parts import (
    CONNECTIONS,
    Cluster,
    Node,
    PeerCheck,
    TransportSuiteBase,
    append,
    cluster,
    failed_chunk,
    index_of,
    needs_addresses,
    pair,
    pulse,
    term_of,
    vote,
)


class PeerTests(TransportSuiteBase):
    """Handshakes, unreachable peers and addresses."""

    # -- handshakes --------------------------------------------------------------------------------

    async def test_both_sides_judge_each_other_and_hear_of_it(self) -> None:
        async with cluster(self) as nodes:
            one = await nodes.start(1, incarnation=3)
            two = await nodes.start(2, incarnation=1 << 40)
            await nodes.join(one, two)
            one.check_asked(two)
            two.check_asked(one)
            await one.receiver.wait(
                lambda: 2 in one.receiver.opened, "`connected` on the dialling side"
            )
            await two.receiver.wait(
                lambda: 1 in two.receiver.opened, "`connected` on the accepting side"
            )
            same(one.peer(2).last_refusal, None, "the last rejection")

    async def test_other_cluster_is_refused(self) -> None:
        async with cluster(self) as nodes:
            one, two = await nodes.start(1), await nodes.start(2, cluster_id="another")
            await self._is_refused(nodes, one, two, "wrong-cluster")
            same(two.receiver.checked, [], "`check_peer` calls in the other cluster")

    async def test_refusal_of_who_accepts_is_seen_by_who_dials(self) -> None:
        """The dialling side learns the kind of rejection, so that operators can see it on both
        nodes.
        """
        for kind in ("wrong-store", "unknown-node"):
            async with cluster(self) as nodes:
                one, two = await nodes.start(1), await nodes.start(2, judge=_refuse(kind))
                await self._is_refused(nodes, one, two, kind)
                two.check_asked(one)

    async def test_refusal_of_who_dials_keeps_the_lane_shut(self) -> None:
        for kind in ("wrong-store", "unknown-node"):
            async with cluster(self) as nodes:
                one, two = await nodes.start(1, judge=_refuse(kind)), await nodes.start(2)
                await self._is_refused(nodes, one, two, kind)
                one.check_asked(two)

    @needs_addresses
    async def test_other_node_at_the_address_is_refused(self) -> None:
        """An address may be wrong, and a message must never reach the wrong node."""
        async with cluster(self) as nodes:
            one, two = await nodes.start(1), await nodes.start(2)
            one.set_address(3, two.address)
            await nodes.until(lambda: one.peer(3).last_refusal is not None, "a rejection")
            same(_kind(one, 3), "wrong-node", "the kind of rejection")
            one.send_vote(3, vote(1, 3))
            await nodes.join(one, two)
            one.send_vote(2, vote(1, 2))
            await two.receiver.wait(lambda: len(two.receiver.frames) >= 1, "a vote")
            same(two.receiver.envelopes, [vote(1, 2)], "received messages")

    async def test_retry_now_ends_a_wait(self) -> None:
        """Also checks that only the newest heartbeat is kept while the connection is down."""
        async with cluster(self) as nodes:
            one, two = await nodes.start(1), await nodes.start(2, judge=_refuse("wrong-store"))
            one.set_address(2, two.address)
            await nodes.until(lambda: one.peer(2).last_refusal is not None, "a rejection")
            for number in range(1, 11):
                one.send_heartbeat(2, pulse(number))
                one.send_vote(2, vote(1, 2, number))
                one.send_append(2, append(1, 2, number))
            two.receiver.judge = lambda peer: None
            await nodes.wait_open(one, two)
            await two.receiver.wait(lambda: len(two.receiver.pulses) >= 1, "the newest heartbeat")
            one.send_vote(2, vote(1, 2, 11))
            one.send_append(2, append(1, 2, 11))
            await two.wait_envelopes(2, "messages sent after connecting")
            arrived = sorted((term_of(each), index_of(each)) for each in two.receiver.envelopes)
            same(arrived, [(0, 11), (11, 0)], "received messages")
            same(two.receiver.sequences, [10], "received heartbeats")
            same(one.peer(2).dropped_messages, 20, "dropped messages")

    async def test_retry_now_of_who_is_there_is_nothing(self) -> None:
        async with pair(self) as (nodes, one, two):
            await nodes.join(two, one)
            before = one.peer(2).attempts
            for _ in range(10):
                one.retry_now(2)
                await nodes.exchange(one, two, 5)
            shows(one.peer(2), attempts=before)
            shows(one.receiver, lost=[])

    # -- unreachable peers -------------------------------------------------------------------------

    async def test_messages_for_who_is_away_are_one_incident(self) -> None:
        async with pair(self) as (nodes, one, two):
            await nodes.join(two, one)
            gone = await nodes.start(3)
            await nodes.stop(gone)
            one.set_address(3, gone.address)
            for index in range(1, 101):
                one.send_append(3, append(1, 3, index))
            await one.receiver.wait(lambda: 3 in one.receiver.lost, "`unreachable`")
            await nodes.exchange(one, two)
            for index in range(1, 101):
                one.send_append(3, append(1, 3, index))
            await nodes.exchange(one, two)
            same(one.receiver.lost, [3], "`unreachable` calls")
            shows(one.peer(3), dropped_messages=200, queued_messages=0)
            holds(not one.has_room(3), "`has_room` is true for a node that is down")
            holds(3 not in one.receiver.opened, "`connected` was called for a node that is down")
            await failed_chunk(one.send_chunks(3, [b"x"]), "a chunk for a node that is down")

    async def test_peer_that_breaks_off_and_comes_back_in_a_new_start(self) -> None:
        async with pair(self) as (nodes, one, two):
            for incarnation in (2, 3):
                del one.receiver.lost[:], one.receiver.opened[:]
                await nodes.stop(two)
                await one.receiver.wait(
                    lambda: 2 in one.receiver.lost, "`unreachable` after a connection broke"
                )
                await nodes.until(lambda: one.peer(2).connected_lanes == 0, "closed connections")
                for number in range(1, 101):
                    one.send_append(2, append(1, 2, number))
                    one.send_vote(2, vote(1, 2, number))
                two = await nodes.start(2, incarnation=incarnation)
                await nodes.join(one, two)
                one.check_asked(two)
                holds(2 in one.receiver.opened, "`connected` was not called again")
                await nodes.join(two, one)
                await nodes.exchange(one, two)
                late = [each for each in two.receiver.envelopes if index_of(each)]
                same(late, [], "appends sent while the peer was down")
                holds(
                    len(one.receiver.lost) <= CONNECTIONS,
                    f"`unreachable` was called {len(one.receiver.lost)} times for {CONNECTIONS}"
                    " connections",
                )
                holds(one.has_room(2), "`has_room` is false after reconnecting")

    async def test_newer_start_of_the_sender_is_who_is_heard(self) -> None:
        async with pair(self) as (nodes, one, two):
            one.send_vote(2, vote(1, 2, 1))
            await two.wait_envelopes(1, "a vote")
            await nodes.stop(one)
            again = await nodes.start(1, incarnation=2)
            await nodes.join(again, two)
            two.check_asked(again)
            again.send_vote(2, vote(1, 2, 2))
            await two.wait_envelopes(2, "a vote from the restarted node")
            votes = [term_of(each) for each in two.receiver.envelopes]
            same(votes, [1, 2], "the votes that arrived")

    # -- addresses ---------------------------------------------------------------------------------

    @needs_addresses
    async def test_peer_moves(self) -> None:
        """All messages go to the new address, even though a node still listens at the old one."""
        async with pair(self) as (nodes, one, old):
            new = await nodes.start(2, incarnation=2)
            one.send_append(2, append(1, 2, 1))
            await old.wait_envelopes(1, "an append")
            await nodes.join(one, new)
            one.send_append(2, append(1, 2, 2))
            one.send_vote(2, vote(1, 2, 2))
            await one.send_chunks(2, [b"moved"])
            receiver = new.receiver
            await receiver.wait(
                lambda: len(receiver.envelopes) >= 2 and len(getattr(receiver, "chunks", ())) >= 1,
                "messages and a chunk at the new address",
            )
            same(len(old.receiver.envelopes), 1, "messages at the old address")
            same(getattr(old.receiver, "chunks", None), [], "chunks at the old address")

    @needs_addresses
    async def test_peer_is_found_at_its_other_address(self) -> None:
        """The first address belongs to another node. Setting a list that starts with the address in
        use does not reconnect.
        """
        async with cluster(self) as nodes:
            one, two, three = await nodes.start(1), await nodes.start(2), await nodes.start(3)
            one.set_address(3, two.address, three.address)
            await nodes.wait_open(one, three)
            one.send_vote(3, vote(1, 3))
            await three.wait_envelopes(1, "a vote")
            connects = one.peer(3).connects
            await nodes.join(three, one)
            one.set_address(3, three.address)
            await nodes.exchange(one, three)
            same(one.peer(3).connects, connects, "the number of connects")

    async def test_same_address_again_changes_nothing(self) -> None:
        async with pair(self) as (nodes, one, two):
            await nodes.join(two, one)
            before = one.peer(2)
            one.set_address(2, two.address)
            await nodes.exchange(one, two)
            after = one.peer(2)
            shows(after, attempts=before.attempts, connects=before.connects)
            shows(one.receiver, lost=[])

    async def test_removed_peer_gets_nothing_and_may_come_back(self) -> None:
        async with pair(self) as (nodes, one, two):
            three = await nodes.start(3)
            await nodes.join(one, three)
            await nodes.join(three, one)
            one.send_append(2, *(append(1, 2, index, size=1000) for index in range(1, 11)))
            one.remove_peer(2)
            one.remove_peer(2)
            self._check_unknown(one, 2)
            await failed_chunk(one.send_chunks(2, [b"x"]), "a chunk for a node that was removed")
            await nodes.exchange(one, three)
            one.send_vote(2, vote(1, 2))
            await nodes.exchange(one, three)
            # Neither the queued messages nor the later one may arrive.
            shows(two.receiver, envelopes=[])
            await nodes.join(one, two)
            one.send_vote(2, vote(1, 2, 7))
            await two.receiver.wait(
                lambda: 7 in map(term_of, two.receiver.envelopes), "a vote after re-adding the peer"
            )

    async def test_node_without_an_address(self) -> None:
        async with cluster(self) as nodes:
            one = await nodes.start(1)
            self._check_unknown(one, 9)
            one.retry_now(9)
            one.remove_peer(9)
            await failed_chunk(one.send_chunks(9, [b"x"]), "a chunk for a node without an address")
            same(one.receiver.lost, [], "`unreachable` calls")

    # -- helpers -----------------------------------------------------------------------------------

    def _check_unknown(self, one: Node, peer: int) -> None:
        before = one.dropped_unknown
        one.send_append(peer, append(1, peer), append(1, peer, 2))
        one.send_vote(peer, vote(1, peer))
        one.send_heartbeat(peer, pulse(1))
        text = f"`dropped_unknown` for node {peer}, which has no address"
        same(one.dropped_unknown - before, 4, text)
        holds(not one.has_room(peer), f"`has_room` is true for node {peer}, which has no address")
        holds(
            peer not in one.endpoint.transport.statistics().peers,
            f"there are statistics of node {peer}, which has no address",
        )

    async def _is_refused(self, nodes: Cluster, one: Node, two: Node, kind: str) -> None:
        one.set_address(2, two.address)
        await nodes.until(lambda: one.peer(2).last_refusal is not None, "a rejection")
        same(_kind(one, 2), kind, "the kind of rejection")
        one.send_vote(2, vote(1, 2))
        one.send_append(2, append(1, 2))
        await one.receiver.wait(lambda: 2 in one.receiver.lost, "`unreachable`")
        await failed_chunk(one.send_chunks(2, [b"x"]), "a chunk for a rejected node")
        shows(one.peer(2), connected_lanes=0)
        shows(one.receiver, opened=[])
        holds(not one.has_room(2), "`has_room` is true for a rejected node")
        shows(two.receiver, frames=[], chunks=[])


def _refuse(kind: str) -> PeerCheck:
    def judge(peer: Identity) -> str:
        return f"{kind}: node {peer.node_id} is rejected by the test"

    return judge


def _kind(one: Node, peer: int) -> str:
    return str(one.peer(peer).last_refusal).partition(":")[0]
