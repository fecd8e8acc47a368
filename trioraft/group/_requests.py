"""Requests on their way to the leader of the group, and reads.

A request is a kind and bytes, also if it was made on this node. So the leader treats requests of
other nodes like its own. If this replica leads, a request goes to its core; otherwise it goes to
the leader's node.

Rules:

- A request is sent once. It may be sent again only if it was never sent, or is certainly in no log.
- While there is no leader that can be asked, callers wait for one, as long as an ordinary election
  takes.
- A full queue, a refused change or transfer, and a stopped replica are reported after a heartbeat
  interval at the earliest. So a program that asks again at once does not keep the event loop busy.

`Requests` stands first, then the payloads of changes of membership and of transfers
(`encode_change`, `encode_target`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Literal, TypeAlias

import attrs
import trio

from .._errors import (
    BusyError,
    ChangeRefusedError,
    ConfigError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    ReplicaDiffersError,
    TransferRefusedError,
    WireError,
    checked_node,
    repr_of,
)
from .._features import FEATURE_LEVEL
from .._types import NEVER, Index, NodeId
from ..core import (
    ChangeMembers,
    EntryKind,
    Propose,
    Request,
    Target,
    TransferLeadership,
)
from ..sessions import (
    QueryWaiter,
    Question,
    Token,
    Waiter,
    check_entry,
    has_owner,
    when_left,
    without_owner,
)
from ..wire import RequestKind, decode_value, encode_value
from ._context import Shared, pause
from ._leadership import Leadership, Patience
from ._levels import Levels

# NB: these are needed for each command, and a look-up in the enum takes longer.
COMMAND: Final = RequestKind.COMMAND
_QUERY: Final = RequestKind.QUERY
_ENTRY_KINDS: Final = {COMMAND: EntryKind.COMMAND, RequestKind.SESSION: EntryKind.SESSION}

ELECTION_PATIENCE: Final = 2
"""How long a request waits for a leader, in election timeouts."""

WAITING_MAX: Final = 65536
"""How many callers of one group on one node may wait for a leader."""


ReadLevel: TypeAlias = Literal["linearizable", "lease", "follower", "stale"]


@attrs.frozen
class StaleRead:
    """The answer of one replica, and the index that it shows."""

    value: Any
    applied_index: Index
    """`value` shows all entries up to this index, and none after it."""


class Requests:
    """Carries the requests of one replica to the leader, and reads for callers on this node: it
    finds out which index an answer must show, and which machine gives the answer.
    """

    def __init__(self, shared: Shared, leadership: Leadership, patience: Patience) -> None:
        self._key, self._core, self._applier = shared.key, shared.core, shared.applier
        self._host, self._inbox = shared.host, shared.inbox
        self._leadership, self._patience = leadership, patience
        self._has_leases: Final = shared.config.lease_reads
        self.levels: Final = Levels(shared) if shared.machine._trioraft_has_levels else None

    async def ask(self, kind: RequestKind, payload: bytes, begun: float | None = None) -> Any:
        """Pass a request of this node on to the leader, and wait for the answer.

        Args:
            begun: when the caller began to wait, if that was before this call. inf: the request has
                time limits of its own.

        Raises:
            NotLeaderError: there was no leader for as long as an election takes.

        *Cancellation:* the request may be carried out all the same; only the answer is lost.
        """
        leadership = self._leadership
        if begun is None:
            begun = self._host.current_time()
        refusal: str | None = None
        while True:  # noqa: ASYNC913  # each way through the loop has waited
            if leadership.leader != self._host.node_id and leadership.believed is None:
                await self.wait_for_leader(begun, refusal)
                continue
            asked = leadership.present
            waiter = QueryWaiter(begun) if kind is _QUERY else Waiter(begun)
            self.hand_over(kind, payload, waiter)
            try:
                return await waiter.wait()
            except trio.Cancelled:
                if isinstance(waiter, QueryWaiter) and waiter.on_leave is not None:
                    waiter.on_leave()
                raise
            except NotLeaderError as error:
                leadership.refute(asked)
                refusal = str(error)
            except (BusyError, ChangeRefusedError, TransferRefusedError, GroupStoppedError):
                await pause(self._host)
                raise

    async def wait_for_leader(self, begun: float, refusal: str | None = None) -> NodeId:
        """Wait until there is a leader that can be asked, for as long as an election takes; return
        its id.

        Args:
            begun: when the caller began to wait.
            refusal: what the node that was asked last has answered.

        Raises:
            NotLeaderError: there was no leader; the text says why.
            BusyError: too many callers wait already.
            GroupStoppedError: this replica has stopped.
        """
        host, leadership, group_id = self._host, self._leadership, self._key.group_id
        if leadership.waiting >= WAITING_MAX:
            await pause(host)
            raise BusyError(
                f"{WAITING_MAX} callers wait for a leader of group {group_id} on node"
                f" {host.node_id}: ask again later"
            )
        patience = ELECTION_PATIENCE * host.election_timeout_max / 1000
        with trio.move_on_at(min(trio.current_time() + patience, begun + host.forward_timeout)):
            return await self.wait_leader()
        error = self.no_leader(refusal)
        leadership.forget_refusal()
        self.seek_leader()
        raise error

    async def wait_leader(self) -> NodeId:
        """See `RaftGroup.wait_leader`."""
        try:
            if self._leadership.believed is None:
                self._inbox.wake()  # each turn looks for a leader from now on
            return await self._leadership.wait()
        except GroupStoppedError:
            await pause(self._host)
            raise

    def seek_leader(self) -> None:
        """Have this replica ask the voters whether there is a leader, if it would not do so by
        itself.
        """
        self._inbox.want_leader()

    def no_leader(self, refusal: str | None = None) -> NotLeaderError:
        """Make the error that says why no leader can be asked."""
        reason = self._patience.why_no_leader() or refusal or "an election is under way"
        return NotLeaderError(
            self._leadership.leader,
            f"no leader of group {self._key.group_id} can be asked: {reason}",
        )

    def hand_over(
        self, kind: RequestKind, payload: bytes, token: Token, *, forwarded: bool = False
    ) -> None:
        """Pass a request on to the leader. The token gets the answer, also if that is a refusal.

        Args:
            forwarded: the request came from another node, so it is not passed on again.
        """
        leader = self._leadership.leader
        if leader == self._host.node_id:
            try:
                self._put(kind, payload, token)
            except (WireError, ConfigError, ChangeRefusedError, BusyError) as error:
                token.fail(error)
        elif self._leadership.has_stopped:
            token.fail(self._leadership.stopped_error())
        elif leader is None or forwarded:
            token.fail(
                NotLeaderError(
                    leader, f"node {self._host.node_id} does not lead group {self._key.group_id}"
                )
            )
        else:
            self._host.forward(leader, self._key, kind, payload, token)

    def _put(self, kind: RequestKind, payload: bytes, token: Token) -> None:
        """Hand a request to the core of this replica, which leads."""
        if self._patience.next_look == NEVER:
            self._patience.expect()
        if kind not in _ENTRY_KINDS:
            self._put_other(kind, payload, token)
            return
        host, levels = self._host, self.levels
        if levels is not None and self._applier.level < FEATURE_LEVEL:
            levels.propose()
        if kind is not COMMAND:
            if levels is not None and has_owner(payload):
                check_entry(without_owner(payload))
                payload = levels.fit(payload)
            else:
                check_entry(payload)
        host.counters.proposals += 1
        if self._applier.halted is not None:
            token.fail(self._applier.halted)
        elif not host.has_room():
            token.fail(BusyError(host.why_no_room()))
        elif not self._inbox.put_request(Propose(token, payload, _ENTRY_KINDS[kind])):
            token.fail(self._no_room())

    def _put_other(self, kind: RequestKind, payload: bytes, token: Token) -> None:
        """Hand any request but a proposal to the core."""
        match kind:
            case RequestKind.READ_INDEX:
                self._put_read(token)
            case RequestKind.QUERY:
                question = Question(decode_value(payload), token, self._applier.queries.ask)
                when_left(token, question.abandon)
                self._put_read(question)
            case RequestKind.CHANGE_MEMBERS:
                self._put_request(self._change(decode_value(payload), token))
            case RequestKind.TRANSFER:
                self._put_request(TransferLeadership(token, _node_or_none(decode_value(payload))))

    def _put_read(self, token: Token) -> None:
        if not self._inbox.put_read(token):
            token.fail(self._no_room())

    def _put_request(self, request: Request) -> None:
        if not self._inbox.put_request(request):
            request.token.fail(self._no_room())

    def _no_room(self) -> BusyError:
        text = (
            f"too much waits for the driver of group {self._key.group_id} on node"
            f" {self._host.node_id}"
        )
        return BusyError(f"{text}: ask more slowly, or raise inbox_events_max and inbox_bytes_max")

    def _change(self, value: Any, token: Token) -> ChangeMembers:
        if type(value) is not list or len(value) != 3:
            raise ConfigError(
                "a change of membership is [voters, learners, expected index or null]"
            )
        voters, learners, expect = _node_set(value[0]), _node_set(value[1]), value[2]
        if expect is not None:
            _check_index(expect)
        target = Target(voters, learners)
        strangers = sorted(
            node_id for node_id in voters | learners if not self._host.knows_address(node_id)
        )
        if strangers:
            text = (
                f"the leader, node {self._host.node_id}, knows no address of nodes {strangers}:"
                " tell it by set_address"
            )
            raise ChangeRefusedError("unknown_node", text)
        return ChangeMembers(_ChangeToken(token, voters | learners, self.levels), target, expect)

    # --- reads ------------------------------------------------------------------------------------

    async def read(self, query: Any, level: ReadLevel) -> Any:
        """See `RaftGroup.read`."""
        match level:
            case "linearizable":
                return await self._read_at_leader(query)
            case "follower" if self._applier.halted is not None:
                return await self._read_at_leader(query)
            case "follower":
                begun = trio.current_time()
                value, _ = await self._read_here(
                    await self.ask(RequestKind.READ_INDEX, b"", begun), query, begun
                )
                return value
            case "stale":
                await trio.lowlevel.checkpoint()
                return StaleRead(*await self._read_here(0, query, trio.current_time()))
            case "lease":
                return await self._read_by_lease(query)
        raise ConfigError(
            f"a level of reads is linearizable, lease, follower or stale, not {repr_of(level)}"
        )

    async def wait_barrier(self) -> Index:
        """See `RaftGroup.read_barrier`."""
        begun = trio.current_time()
        # The leader's answer: a state that has applied `index` shows everything acknowledged by
        # now.
        index: Index = await self.ask(RequestKind.READ_INDEX, b"", begun)
        self._patience.expect()
        await self._applier.wait_applied(index, begun)
        return index

    async def _read_at_leader(self, query: Any) -> Any:
        begun = trio.current_time()
        if self._leadership.leader != self._host.node_id:
            try:
                return await self.ask(RequestKind.QUERY, encode_value(query), begun)
            except OutcomeUnknownError:
                is_long = trio.current_time() >= begun + self._host.forward_timeout
                if not (is_long and self._applier.is_patient):
                    raise
            # The query may take longer than one node waits for another. It can take its time here.
            return await self.read(query, "follower")
        # The query stays as it is: only a query that travels to another node must be a CBOR value.
        value, _ = await self._read_here(
            await self.ask(RequestKind.READ_INDEX, b"", begun), query, begun
        )
        return value

    async def _read_by_lease(self, query: Any) -> Any:
        if not self._has_leases:
            raise ConfigError(
                "leases are off in this group: set GroupConfig(lease_reads=True) on all its members"
            )
        await trio.lowlevel.checkpoint()
        if self._holds_lease:
            value, _ = await self._read_here(self._core.commit_index, query, trio.current_time())
            # NB: the lease is checked again after the answer. The process may have been suspended
            # meanwhile, and another leader elected.
            if self._holds_lease:
                return value
        return await self._read_at_leader(query)

    @property
    def _holds_lease(self) -> bool:
        return self._host.now() < self._core.lease_until

    async def _read_here(self, index: Index, query: Any, begun: float) -> tuple[Any, Index]:
        """Return the answer of this replica's machine once it has applied everything up to `index`,
        and the index that the answer shows. If the machine can answer at once, this is no
        checkpoint.
        """
        if self._applier.queries.may_answer(index):
            return self._applier.queries.answer(query), self._applier.applied_index
        waiter = Waiter(begun)
        self._patience.expect()
        question = Question(query, waiter, self._applier.queries.ask)
        self._applier.queries.ask(index, question)
        try:
            return await waiter.wait(), question.applied_index
        except trio.Cancelled:
            self._applier.forget(question)
            raise
        except (GroupStoppedError, ReplicaDiffersError):
            await pause(self._host)
            raise


class _ChangeToken:
    """The token of a caller who changes the membership.

    A dropped entry usually means that nothing was changed. A change of membership has several
    steps: its last entry may be in no log although earlier steps, or all steps, were made. So the
    caller is told that the outcome is unknown.
    """

    __slots__ = ("_levels", "_nodes", "_token", "begun")

    def __init__(self, token: Token, nodes: frozenset[NodeId], levels: Levels | None) -> None:
        """
        Raises:
            ChangeRefusedError: one of `nodes` does not support the group's feature level.
        """
        self._token, self.begun = token, token.begun
        self._nodes, self._levels = nodes, levels
        if levels is not None:
            levels.begin_change(nodes)

    def succeed(self, result: Any) -> None:
        if self._levels is not None:
            self._levels.end_change(self._nodes)
        self._token.succeed(result)

    def fail(self, error: Exception) -> None:
        if (levels := self._levels) is not None:
            levels.end_change(self._nodes)
            if isinstance(error, ChangeRefusedError) and error.kind == "learner_silent":
                error = levels.rejection(self._nodes) or error  # it was sent nothing
        if isinstance(error, ProposalDroppedError):
            error = OutcomeUnknownError(
                "leadership was lost while members were changing",
                advice="look at who is in the group",
            )
        self._token.fail(error)


def encode_change(
    voters: Iterable[NodeId], learners: Iterable[NodeId], expect: int | None
) -> bytes:
    """Encode a change of membership as the payload that `RequestKind.CHANGE_MEMBERS` describes.

    Raises:
        ConfigError: a node id or the index is impossible.
    """
    if expect is not None:
        _check_index(expect)
    return encode_value(
        [sorted(set(map(checked_node, ids))) for ids in (voters, learners)] + [expect]
    )


def encode_target(target: NodeId | None) -> bytes:
    """Encode a transfer of leadership as the payload that `RequestKind.TRANSFER` describes.

    Raises:
        ConfigError: the node id is impossible.
    """
    return encode_value(_node_or_none(target))


def _check_index(value: Any) -> None:
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise ConfigError(
            f"the expected index of a configuration is a whole number from 0, not {repr_of(value)}"
        )


def _node_set(value: Any) -> frozenset[NodeId]:
    if type(value) is not list:
        raise ConfigError(f"members are a list of node ids, not {repr_of(value)}")
    return frozenset(map(checked_node, value))


def _node_or_none(value: Any) -> NodeId | None:
    return None if value is None else checked_node(value)
