"""A few cores on a network that delivers immediately and in order, unless it is partitioned.

Heartbeat lines are reliable: the latest one in each direction arrives when the partition heals.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from tests.support.conformance.replica import Replica
from trioraft._types import NEVER, Millis, NodeId, Term
from trioraft.core import (
    DELIVERY,
    Campaign,
    Committed,
    Delivery,
    InstallSnapshot,
    Message,
    PeerDown,
    PeerUp,
    SnapshotSent,
    TimePassed,
)

E: Millis = 1000
"""The election timeout of these cores."""

H: Millis = 100
"""The interval between node heartbeats."""


class Network:
    """Replicas by node id.

    Nodes that are connected in both directions see each other as live. A partition is detected
    after E.
    """

    def __init__(
        self,
        voters: Iterable[NodeId] = (1, 2, 3),
        *,
        logs: Mapping[NodeId, Iterable[Term]] | None = None,
        **options: Any,
    ) -> None:
        ids = list(voters)
        logs = logs or {}
        self._replicas = {
            node_id: Replica(logs.get(node_id, ()), me=node_id, voters=ids, seed=node_id, **options)
            for node_id in ids
        }
        self._cut: set[tuple[NodeId, NodeId]] = set()
        self._owed: dict[tuple[NodeId, NodeId, bool], Message] = {}
        self.loses: Callable[[Message], bool] = lambda message: False
        """Selects messages to drop even though their link is up."""
        self.delivered: list[Message] = []
        """Every message that has arrived, in order."""

    def __getitem__(self, node_id: NodeId) -> Replica:
        return self._replicas[node_id]

    def __iter__(self) -> Iterator[Replica]:
        return iter(self._replicas.values())

    @property
    def leaders(self) -> list[NodeId]:
        return [replica.me for replica in self if replica.role == "leader"]

    # Faults

    def cut(self, one: NodeId, other: NodeId) -> None:
        self._cut |= {(one, other), (other, one)}
        for here, there in ((one, other), (other, one)):
            replica = self[here]
            replica.liveness[there] = min(replica.liveness[there], replica.now + E)

    def isolate(self, node_id: NodeId) -> None:
        for replica in self:
            if replica.me != node_id:
                self.cut(node_id, replica.me)

    def heal(self) -> None:
        """Restore all links, notify the nodes, and deliver the pending heartbeat lines."""
        mended, self._cut = sorted(self._cut), set()
        for here, there in mended:
            self[here].liveness[there] = NEVER
        for here, there in mended:
            self[here].step(PeerUp(there, restarted=False))
        owed, self._owed = self._owed, {}
        for (_, there, _), line in owed.items():
            self[there].step(line)
        self.deliver()

    def depose(self, node_id: NodeId) -> None:
        """Isolate a leader until it steps down and stickiness expires, then reconnect it.

        Call this first where a table has another replica win immediately, because trioraft never
        votes out a reachable leader.
        """
        before = set(self._cut)
        self.isolate(node_id)
        self.advance(E)
        assert self[node_id].role != "leader"
        self.heal()
        for one, other in before:
            self.cut(one, other)

    # Running

    def deliver(self) -> None:
        """Deliver until no replica has anything to send."""
        while pending := [message for replica in self for message in self._take_sent(replica)]:
            for message in pending:
                way = message.source.node_id, message.target.node_id
                if way not in self._cut and not self.loses(message):
                    self.delivered.append(message)
                    self[message.target.node_id].step(message)
                elif DELIVERY[type(message)] is Delivery.PULSE:
                    self._owed[*way, type(message) is Committed] = message
        for replica in self:
            self._stream(replica)

    def _stream(self, replica: Replica) -> None:
        """Deliver or drop each snapshot as a whole, and report the outcome to the sender."""
        while replica.streams:
            send = replica.streams.pop()
            target = self[send.target.node_id]
            arrives = (replica.me, target.me) not in self._cut
            if arrives:
                configuration = replica.raft.configuration_at(send.at.index)
                target.step(
                    InstallSnapshot(replica.raft.me, send.target, send.term, send.at, configuration)
                )
            replica.step(SnapshotSent(send.target, send.at, arrives))
            self.deliver()

    def _take_sent(self, replica: Replica) -> list[Message]:
        taken = list(replica.sent)
        replica.sent.clear()
        return taken

    def campaign(self, node_id: NodeId) -> None:
        self[node_id].step(Campaign())
        self.deliver()

    def propose(self, node_id: NodeId, count: int = 1) -> None:
        for _ in range(count):
            self[node_id].propose()
        self.deliver()

    def advance(self, duration: Millis, *, only: Iterable[NodeId] | None = None) -> None:
        """Advance time, firing each core's deadlines and liveness expiries on schedule."""
        ids = list(self._replicas if only is None else only)
        end = max(self[node_id].now for node_id in ids) + duration
        while True:
            due = {node_id: self._next_event(self[node_id]) for node_id in ids}
            now = max(min(due.values()), min(self[node_id].now for node_id in ids))
            if now > end:
                break
            for node_id in ids:
                self[node_id].now = max(self[node_id].now, now)
            for node_id in ids:
                if due[node_id] <= now:
                    self._wake(self[node_id])
                raft = self[node_id].raft
                if raft.has_commit_to_tell and now % H == 0:
                    self[node_id].sent += raft.tell_commits(now)
            self.deliver()
        for node_id in ids:
            self[node_id].now = end

    def _next_event(self, replica: Replica) -> Millis:
        return min(
            [
                replica.raft.deadline,
                replica.now + H - replica.now % H if replica.raft.has_commit_to_tell else NEVER,
                *(until for until in replica.liveness.values() if until > replica.now),
            ]
        )

    def _wake(self, replica: Replica) -> None:
        replica.step(TimePassed())
        for peer, until in replica.liveness.items():
            if until == replica.now:
                replica.step(PeerDown(peer))
        replica.step(TimePassed())
