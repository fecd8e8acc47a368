"""Builds the components of a replica, and connects them. None of them imports this module."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from .._errors import (
    GroupStoppedError,
)
from .._machine import StateMachine
from .._types import NodeId
from ..core import (
    Durable,
    GroupConfig,
    Raft,
    RoleChange,
)
from ..sessions import Proposals
from ._applier import Applier
from ._backlog import Backlog
from ._codec import codec_of
from ._context import Shared
from ._divergence import DivergenceDetector, ReplicaRepair
from ._host import Host
from ._inbox import Inbox
from ._leadership import Leadership, RequestTimeouts
from ._nursery import Nursery
from ._object import hosted_object
from ._pending import PendingWatch
from ._replay import runs_user_code
from ._requests import Requests
from ._retries import Retries
from ._startup import find_start
from ._state_check import StateCheck
from .snapshots._receiving import SnapshotReceiver
from .snapshots._sending import SnapshotSender
from .snapshots._taking import SnapshotTaker

if TYPE_CHECKING:
    from ..storage import GroupRecord, LogStorage
    from ._tracing import Tracing


class Components:
    """The components of one replica. Diagnosis reads them, and `Driver` runs them."""

    # A node may hold many thousands of replicas, and a dict would add 1.2 KiB to each.
    __slots__ = (
        *("_agreement", "_receiver", "_retries", "_sender", "_tasks", "applier", "backlog"),
        *("codec", "core", "failure", "host", "id", "inbox", "key", "leadership", "log"),
        *("machine", "patience", "pending", "proposals", "requests", "state_check"),
        *("stopped_members", "taker"),
    )

    def __init__(
        self,
        record: GroupRecord,
        durable: Durable,
        machine: StateMachine,
        log: LogStorage,
        config: GroupConfig,
        host: Host,
        tracing: Tracing | None,
        tasks: Nursery,
        wake: Callable[[], None],
    ) -> None:
        key = record.key
        self.key: Final = key
        self.id: Final = key.group_id
        self.machine: Final = machine
        self.failure: Exception | None = None
        """The error that stopped this replica. None while it runs and after a clean stop."""
        self.log, self.host, self._tasks = log, host, tasks
        self.inbox: Final = Inbox(config.inbox_events_max, config.inbox_bytes_max, wake)
        self.codec: Final = codec_of(machine)
        self.proposals: Final = Proposals()
        self.applier: Final = Applier(
            key, machine, self.codec, self.proposals, log, self.inbox, host
        )
        applied, restore = find_start(key, machine, durable)
        self.applier.begin(applied, restore, durable.outline.last_index)
        core = Raft(
            record.me,
            record.configuration,
            durable,
            group_id=key.group_id,
            applied=applied,
            awaits_number=record.awaits_number,
            bound_until=host.bound_until,
            config=config,
            timing=host.timing,
            random=host.random,
            liveness=host.liveness,
            clock=host.wall_clock,
            now=host.now(),
            snapshots_first=runs_user_code(machine),
        )
        self.core: Final = core
        shared = self._shared
        self.taker: Final = SnapshotTaker(shared)
        self.backlog: Final = Backlog(shared)
        self.leadership: Final = Leadership(RoleChange(core.role, core.term, None), self)
        self.patience: Final = RequestTimeouts(shared, self.proposals, self.leadership)
        make_requests = Requests if tracing is None else tracing.requests
        self.requests: Final = make_requests(shared, self.leadership, self.patience)
        self.state_check: StateCheck | None = None
        """Set by the node if it checks this state machine in the background."""
        self.stopped_members: tuple[tuple[NodeId, str], ...] = ()
        """Peers whose replicas have stopped, with the reason. Collected only during a problem."""
        # Created on demand, since most groups never need them.
        self.pending: PendingWatch | None = None
        self._agreement: DivergenceDetector | None = None
        self._retries: Retries | None = None
        self._sender: SnapshotSender | None = None
        self._receiver: SnapshotReceiver | None = None

    @property
    def _shared(self) -> Shared:
        # Not cached, because each component copies the fields that it needs.
        core, applier, host = self.core, self.applier, self.host
        return Shared(
            self.key,
            self.machine,
            core.config,
            core,
            applier,
            self.log,
            self.inbox,
            host,
            self._tasks,
        )

    @property
    def agreement(self) -> DivergenceDetector:
        if self._agreement is None:
            self._agreement = DivergenceDetector(
                self._shared, ReplicaRepair(self._shared, self.taker)
            )
        return self._agreement

    @property
    def retries(self) -> Retries:
        if self._retries is None:
            self._retries = Retries(self._shared, self.leadership, self.requests)
        return self._retries

    @property
    def sender(self) -> SnapshotSender:
        if self._sender is None:
            self._sender = SnapshotSender(self._shared, self.taker)
        return self._sender

    @property
    def receiver(self) -> SnapshotReceiver:
        if self._receiver is None:
            self._receiver = SnapshotReceiver(self._shared)
        return self._receiver

    @property
    def agreement_if_created(self) -> DivergenceDetector | None:
        return self._agreement

    @property
    def sender_if_created(self) -> SnapshotSender | None:
        return self._sender

    @property
    def retries_if_created(self) -> Retries | None:
        return self._retries

    def can_be_asked(self, leader: NodeId) -> bool:
        """Whether the leader is this node, or was heard from recently and is connected."""
        host = self.host
        return leader == host.node_id or (
            self.core.hears_leader(host.now()) and host.reaches(leader)
        )

    def why_members_stopped(self) -> str | None:
        """Describe the replicas that are known to have stopped on other nodes, or return None."""
        if not self.stopped_members:
            return None
        first, reason = min(self.stopped_members)
        nodes = " and ".join(f"node {node_id}" for node_id, _ in sorted(self.stopped_members))
        return (
            f"the group has stopped on {nodes}; node {first} reports: {reason}; remove the cause,"
            " and restart there"
        )

    def why_learner_stopped(self) -> str | None:
        """Describe a learner whose replica is known to have stopped, or return None."""
        for node_id, reason in sorted(self.stopped_members):
            if node_id in self.core.configuration.learners:
                return (
                    f"node {node_id} remains a learner, because its replica has stopped: {reason};"
                    " remove the cause, and restart that node"
                )
        return None

    def stopped_error(self) -> GroupStoppedError:
        return GroupStoppedError(self.id, self.failure)


def pending_of(replica: Components) -> PendingWatch | None:
    """Return a replica's up-to-date watch, or None if its state machine has no exchange."""
    hosted = hosted_object(replica.machine)
    if hosted is None or hosted.state.exchange is None or replica.leadership.has_stopped:
        return None
    if replica.pending is None:
        replica.pending = PendingWatch(replica._shared, hosted)
    replica.pending.refresh()
    return replica.pending
