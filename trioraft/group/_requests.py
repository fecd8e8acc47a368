"""Routes requests to the group's leader, and implements the read levels.

A request is a kind and a byte string even when it is local, so the leader treats local and
forwarded requests alike.

- A request is resent only if it certainly was not logged, or if it is a read that was lost.
- While no leader is reachable, callers wait for the duration of a normal election.
- A full queue, a rejected membership change or transfer, and a stopped replica are reported only
  after a heartbeat interval, so that a caller's tight retry loop cannot monopolize the event loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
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
    TransportError,
    WireError,
    checked_node,
    repr_of,
)
from .._features import FEATURE_LEVEL
from .._platform import SUSPENSION_CLOCK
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
    BATCH_BYTES_MAX,
    Batch,
    Batcher,
    QueryWaiter,
    Question,
    Token,
    Waiter,
    check_entry,
    encode_queries,
    has_owner,
    is_batch,
    may_share,
    split_batch,
    when_left,
    without_owner,
)
from ..wire import RequestKind, decode_value, encode_value
from ._context import Shared
from ._host import pause
from ._leadership import Leadership, RequestTimeouts
from ._levels import Levels
from ._object import hosted_object
from ._pending import transaction_id
from ._walks import LONG_BYTES, Postponed, in_thread, is_large, is_long

# Aliases for the per-command path: looking up an enum member is slow.
COMMAND: Final = RequestKind.COMMAND
_QUERY: Final = RequestKind.QUERY
_READ_INDEX: Final = RequestKind.READ_INDEX
_ENTRY_KINDS: Final = {COMMAND: EntryKind.COMMAND, RequestKind.SESSION: EntryKind.SESSION}

READS: Final = frozenset({_QUERY, _READ_INDEX, RequestKind.CODE_VERSION})
"""The requests that have no side effects, and may therefore be repeated."""

LEADER_WAIT_TIMEOUTS: Final = 2
"""How long a request waits for a leader, in election timeouts."""

WAITING_MAX: Final = 65536
"""The maximum number of callers that may wait for a leader, per replica."""


ReadLevel: TypeAlias = Literal["linearizable", "lease", "follower", "stale"]


@attrs.frozen
class StaleRead:
    """The result of a stale read, with the index that it reflects."""

    value: Any
    applied_index: Index
    """`value` reflects exactly the entries up to this index."""


class Requests:
    """Submits one replica's requests to the leader. For a read, it also determines which index the
    result must reflect and which replica runs the query.
    """

    def __init__(self, shared: Shared, leadership: Leadership, patience: RequestTimeouts) -> None:
        self._key, self._core, self._applier = shared.key, shared.core, shared.applier
        self._host, self._inbox, self._tasks = shared.host, shared.inbox, shared.tasks
        self._leadership, self._timeouts = leadership, patience
        self._machine, self._object = shared.machine, hosted_object(shared.machine)
        self._has_leases: Final = shared.config.lease_reads
        self.levels: Final = None if self._object is None else Levels(shared)
        self._reads = 0  # in `_ask_read`
        self._batchers: dict[RequestKind, Batcher] | None = None  # lazy, to keep idle groups small

    def batch_bytes(self) -> int:
        """Return the size limit of the batches that this node takes, or 0 if it takes none."""
        # Slow commands would wait for each other. In one entry, they would also look like a stall.
        if self._object is None or self._machine.blocking or not self._object.may_batch:
            return 0
        return min(BATCH_BYTES_MAX, self._core.config.entry_bytes_max)

    async def ask(
        self,
        kind: RequestKind,
        payload: bytes,
        begun: float | None = None,
        batcher: Batcher | None = None,
    ) -> Any:
        """Submit a local request to the leader and return its result.

        Args:
            begun: when the caller started waiting, if earlier than now. inf exempts the request
                from `forward_timeout`.
            batcher: for the first attempt of a read. Later ones are sent alone, so that each read
                keeps its own timeout.

        Raises:
            NotLeaderError: no leader appeared within the duration of an election.

        *Cancellation:* the request may still be executed.
        """
        leadership = self._leadership
        if begun is None:
            begun = self._host.current_time()
        refusal: str | None = None
        while True:  # noqa: ASYNC913  # every iteration awaits
            if leadership.leader != self._host.node_id and leadership.believed is None:
                await self.wait_for_leader(begun, refusal)
                continue
            asked = leadership.present
            waiter = QueryWaiter(begun) if kind is _QUERY else Waiter(begun)
            try:
                if batcher is None:
                    self.hand_over(kind, payload, waiter)
                    return await waiter.wait()
                first, batcher = batcher, None
                if (answer := await first.query(payload, self.batch_bytes())) is not None:
                    return answer
            except trio.Cancelled:
                if isinstance(waiter, QueryWaiter) and waiter.on_leave is not None:
                    waiter.on_leave()
                raise
            except NotLeaderError as error:
                leadership.refute(asked)
                refusal = str(error)
            except OutcomeUnknownError as error:
                is_lost_read = kind in READS and isinstance(error.__cause__, TransportError)
                if not is_lost_read or trio.current_time() >= begun + self._host.forward_timeout:
                    raise
            except (BusyError, ChangeRefusedError, TransferRefusedError, GroupStoppedError):
                await pause(self._host)
                raise

    async def wait_for_leader(self, begun: float, refusal: str | None = None) -> NodeId:
        """Wait for a reachable leader, at most for the duration of an election, and return its id.

        Args:
            begun: when the caller started waiting.
            refusal: the rejection from the node that was tried last.

        Raises:
            NotLeaderError: there is no leader. The message explains why.
            BusyError: too many callers are already waiting.
            GroupStoppedError: this replica has stopped.
        """
        host, leadership, group_id = self._host, self._leadership, self._key.group_id
        if leadership.waiting >= WAITING_MAX:
            await pause(host)
            raise BusyError(
                f"{WAITING_MAX} callers are waiting for a leader of group {group_id} on node"
                f" {host.node_id}: retry later"
            )
        patience = LEADER_WAIT_TIMEOUTS * host.election_timeout_max / 1000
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
                self.seek_leader()  # from now on, every step checks for a leader
            return await self._leadership.wait()
        except GroupStoppedError:
            await pause(self._host)
            raise

    def seek_leader(self) -> None:
        """Report that a caller needs a leader (`LeaderWanted`), and schedule a step."""
        self._inbox.want_leader()

    def no_leader(self, refusal: str | None = None) -> NotLeaderError:
        """Return the error that explains why no leader is reachable."""
        reason = self._timeouts.why_no_leader() or refusal or "an election is in progress"
        return NotLeaderError(
            self._leadership.leader,
            f"no leader of group {self._key.group_id} is reachable: {reason}",
        )

    def hand_over(
        self, kind: RequestKind, payload: bytes, token: Token, *, forwarded: bool = False
    ) -> None:
        """Submit a request to the leader. `token` receives the result or the error.

        Args:
            forwarded: the request came from another node and must not be forwarded again.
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
        """Queue a request for the local core, which is the leader."""
        if self._timeouts.next_poll == NEVER:
            self._timeouts.expect()
        if kind not in _ENTRY_KINDS:
            self._put_other(kind, payload, token)
            return
        levels = self.levels
        if levels is not None and self._applier.level < FEATURE_LEVEL:
            levels.propose()
        if kind is not COMMAND:
            if levels is not None and has_owner(payload):
                check_entry(without_owner(payload))
                payload = levels.fit(payload)
            else:
                check_entry(payload)
            if self._object is not None and is_batch(payload) and not self._object.state.is_strict:
                for entry, part in self._split(payload, token):
                    self._propose(kind, entry, part)
                return
        self._propose(kind, payload, token)

    def _split(self, payload: bytes, token: Token) -> list[tuple[bytes, Token]]:
        return split_batch(payload, token)

    def _propose(self, kind: RequestKind, payload: bytes, token: Token) -> None:
        host = self._host
        host.counters.proposals += 1
        if self._applier.halted is not None:
            token.fail(self._applier.halted)
        elif not host.has_room():
            token.fail(BusyError(host.why_no_room()))
        elif not self._inbox.put_request(Propose(token, payload, _ENTRY_KINDS[kind])):
            token.fail(self._inbox_full())

    def _put_other(self, kind: RequestKind, payload: bytes, token: Token) -> None:
        """Queue a request other than a proposal."""
        if kind == _READ_INDEX:
            self._put_read(token)
        elif kind == _QUERY and len(payload) > LONG_BYTES and is_long(payload):
            question = Question(None, token, self._applier.queries.ask)
            when_left(token, question.abandon)
            self._tasks.start_soon(self._put_long_query, question, payload, name="decode a query")
        elif kind == _QUERY:
            question = Question(decode_value(payload), token, self._applier.queries.ask)
            when_left(token, question.abandon)
            self._put_read(question)
        elif kind == RequestKind.CHANGE_MEMBERS:
            self._put_request(self._change(decode_value(payload), token))
        elif kind == RequestKind.TRANSFER:
            self._put_request(TransferLeadership(token, _node_or_none(decode_value(payload))))

    async def _put_long_query(self, question: Question, payload: bytes) -> None:
        """Decode a query in a worker thread, and queue it. The timeout bounds the backlog."""
        try:
            with trio.fail_after(self._host.forward_timeout):
                question.query = await in_thread(partial(decode_value, payload))
        except WireError as error:
            question.fail(error)
        except trio.TooSlowError:
            text = f"node {self._host.node_id} did not decode a large query in time"
            question.fail(BusyError(f"{text}: retry later, or pass smaller arguments"))
        except trio.Cancelled:
            question.fail(self._leadership.stopped_error())
            raise
        else:
            if self._leadership.has_stopped:
                question.fail(self._leadership.stopped_error())
            else:
                self._timeouts.expect()
                self._put_read(question)

    def _put_read(self, token: Token) -> None:
        if not self._inbox.put_read(token):
            token.fail(self._inbox_full())

    def _put_request(self, request: Request) -> None:
        if not self._inbox.put_request(request):
            request.token.fail(self._inbox_full())

    def _inbox_full(self) -> BusyError:
        text = f"the inbox of group {self._key.group_id} on node {self._host.node_id} is full"
        return BusyError(
            f"{text}: reduce the request rate, or raise inbox_events_max and inbox_bytes_max"
        )

    def _change(self, value: Any, token: Token) -> ChangeMembers:
        if type(value) is not list or len(value) != 3:
            raise ConfigError(
                "a membership change must be [voters, learners, expected index or null]"
            )
        voters, learners, expect = _node_set(value[0]), _node_set(value[1]), value[2]
        if expect is not None:
            _check_index(expect)
        target = Target(voters, learners)
        unknown = sorted(
            node_id for node_id in voters | learners if not self._host.knows_address(node_id)
        )
        if unknown:
            text = (
                f"the leader, node {self._host.node_id}, has no address for nodes {unknown}: call"
                " set_address"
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
                index = await self._ask_read(_READ_INDEX, b"", begun)
                value, _ = await self.read_here(index, query, begun)
                return value
            case "stale":
                await trio.lowlevel.checkpoint()
                return StaleRead(*await self.read_here(0, query, trio.current_time()))
            case "lease":
                return await self._read_by_lease(query)
        raise ConfigError(
            f"the read level must be linearizable, lease, follower or stale, not {repr_of(level)}"
        )

    async def wait_barrier(self) -> Index:
        """Like `RaftGroup.read_barrier`, but never wait for a transaction. The library uses this
        one, because it must work on a group whose coordinator is lost.
        """
        begun = trio.current_time()
        # The read index: a state that has applied it reflects every write acknowledged so far.
        index: Index = await self.ask(RequestKind.READ_INDEX, b"", begun)
        self._timeouts.expect()
        await self._applier.wait_applied(index, begun)
        return index

    async def wait_unlocked(self, index: Index, begun: float) -> Index:
        """Wait for the end of a transaction that had locked the object at the applied `index`.
        Return an index that includes its outcome.

        Raises:
            BusyError: `forward_timeout` has passed since `begun`.
        """
        applier, hosted, awaited = self._applier, self._object, None
        if hosted is None:
            return index
        with trio.move_on_at(begun + self._host.forward_timeout):
            while True:
                lock, applying = hosted.lock(index)
                if lock is None or (awaited is not None and lock.key != awaited.key):
                    break
                awaited = lock
                await applier.wait_applied(applier.applied_index + 1)
            if applying > applier.applied_index:  # a thread may be running the commit
                return await applier.wait_applied(applying)
            return index if awaited is None else applier.applied_index
        group_id, cause = self._key.group_id, "is still applying a transaction"
        if awaited is not None:
            what = "vote" if awaited.coordinator == group_id else "decision"
            cause = (
                f"is locked by transaction {transaction_id(awaited.key)}, which waits for the"
                f" {what} of group {self._host.name_of(awaited.awaited) or awaited.awaited!r}"
            )
        raise BusyError(
            f"group {group_id} {cause}: retry later, or check with `trioraft in-doubt` whether it"
            " needs an operator"
        )

    async def _read_at_leader(self, query: Any) -> Any:
        begun = trio.current_time()
        if self._leadership.leader != self._host.node_id:
            encode = partial(encode_value, query)
            payload = await in_thread(encode) if is_large([query]) else encode()
            try:
                match query:
                    case [str(name), dict()] if may_share(name):
                        return await self._ask_read(_QUERY, payload, begun)
                return await self.ask(_QUERY, payload, begun)
            except OutcomeUnknownError:
                is_late = trio.current_time() >= begun + self._host.forward_timeout
                if not (is_late and self._applier.is_patient):
                    raise
            # The query may need longer than `forward_timeout`, which does not limit a local one.
            return await self.read(query, "follower")
        # The query is not encoded: only a forwarded one has to be serializable.
        value, _ = await self.read_here(
            await self.ask(RequestKind.READ_INDEX, b"", begun), query, begun
        )
        return value

    async def _ask_read(self, kind: RequestKind, payload: bytes, begun: float) -> Any:
        """Like `ask`, but the concurrent reads of a follower share a request.

        NB: a read joins only a request that has not been sent yet. The read index of an earlier one
        may lack a write that was acknowledged before this read began.
        """
        self._reads += 1
        try:
            # After a wait for a leader, a batch would start the read's timeout again.
            node_id = self._host.node_id
            is_shared = self._reads > 1 and self._leadership.believed not in (None, node_id)
            if not (is_shared and self.batch_bytes()):
                return await self.ask(kind, payload, begun)
            self._batchers = self._batchers or {
                each: Batcher(partial(self._send_reads, each)) for each in (_QUERY, _READ_INDEX)
            }
            return await self.ask(kind, payload, begun, self._batchers[kind])
        finally:
            self._reads -= 1

    async def _send_reads(self, kind: RequestKind, calls: Batch, token: Token) -> None:
        token.begun = self._host.current_time()
        self.hand_over(kind, encode_queries(calls) if kind is _QUERY else b"", token)

    async def _read_by_lease(self, query: Any) -> Any:
        if not self._has_leases:
            raise ConfigError(
                "leases are off in this group: set GroupConfig(lease_reads=True) on all its members"
            )
        await trio.lowlevel.checkpoint()
        if self._holds_lease:
            value, _ = await self.read_here(self._core.commit_index, query, trio.current_time())
            # Check the lease again. The process may have been suspended during the query, and
            # another leader elected.
            if self._holds_lease:
                return value
        return await self._read_at_leader(query)

    def can_read_now(self, level: ReadLevel, after: Index) -> bool:
        """Whether a read needs neither a message nor a wait. A stale one must reflect `after`."""
        queries = self._applier.queries
        if level == "lease":
            is_leased = self._has_leases and self._holds_lease
            return is_leased and queries.may_answer(self._core.commit_index)
        return level == "stale" and queries.may_answer(after)

    def read_now(self, query: Any, level: ReadLevel) -> tuple[Any, Index] | None:
        """Like `read_here`, right after `can_read_now`. None means that `read` is needed anyway."""
        try:
            value = self._applier.queries.answer(query)
        except Postponed:
            return None
        if level == "lease" and not self._holds_lease:  # as in `_read_by_lease`
            return None
        return value, self._applier.applied_index

    @property
    def _holds_lease(self) -> bool:
        # A clock that stops while the host sleeps would keep a lease valid beyond its end.
        return SUSPENSION_CLOCK is not None and self._host.now() < self._core.lease_until

    async def read_here(self, index: Index, query: Any, begun: float) -> tuple[Any, Index]:
        """Query the local state machine once `index` is applied. Return the result and the index
        that it reflects. Not a checkpoint if the query can run immediately.
        """
        if self._applier.queries.may_answer(index):
            try:
                return self._applier.queries.answer(query), self._applier.applied_index
            except Postponed:
                pass
        waiter = Waiter(begun)
        self._timeouts.expect()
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
    """The token of a membership change.

    A dropped entry normally means that nothing happened. A membership change has several entries,
    though, and earlier ones may have been committed, so the caller gets `OutcomeUnknownError`
    instead.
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
                error = levels.rejection(self._nodes) or error  # nothing was sent to it
        if isinstance(error, ProposalDroppedError):
            error = OutcomeUnknownError(
                "leadership was lost during a membership change",
                advice="check the current membership",
            )
        self._token.fail(error)


def encode_change(
    voters: Iterable[NodeId], learners: Iterable[NodeId], expect: int | None
) -> bytes:
    """Encode the payload of `RequestKind.CHANGE_MEMBERS`.

    Raises:
        ConfigError: a node id or the index is invalid.
    """
    if expect is not None:
        _check_index(expect)
    return encode_value(
        [sorted(set(map(checked_node, ids))) for ids in (voters, learners)] + [expect]
    )


def encode_target(target: NodeId | None) -> bytes:
    """Encode the payload of `RequestKind.TRANSFER`.

    Raises:
        ConfigError: the node id is invalid.
    """
    return encode_value(_node_or_none(target))


def _check_index(value: Any) -> None:
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise ConfigError(
            f"the expected configuration index must be a non-negative integer, not {repr_of(value)}"
        )


def _node_set(value: Any) -> frozenset[NodeId]:
    if type(value) is not list:
        raise ConfigError(f"members must be a list of node ids, not {repr_of(value)}")
    return frozenset(map(checked_node, value))


def _node_or_none(value: Any) -> NodeId | None:
    return None if value is None else checked_node(value)
