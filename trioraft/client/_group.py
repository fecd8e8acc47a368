"""A group, as a program sees it that is no member: `RemoteGroup` carries the calls of one object to
the leader, and repeats them until there is an answer.

**The way to the leader.** Each node passes requests on to the leader, so any node that has the
group will do. Asking the leader's node saves a hop. So the client asks the members who leads,
prefers that node, and asks again when a request was refused, when the connection broke, and now and
then.

**Exactly once** is what a `Session` does, here as on a member: a command keeps its name when it is
sent again, also over another connection.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Any, Final, Self, TypeVar

import attrs
import trio

from .._errors import (
    BusyError,
    CommandFailedError,
    ConfigError,
    EntryTooLargeError,
    GroupNotFoundError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    RaftError,
    SessionExpiredError,
    TransportError,
    WireError,
    explain,
)
from .._types import EntryId, GroupId, GroupKey, Index, NodeId
from ..group import AppliedEntry, ReadLevel, Reset, StaleRead
from ..replicated import Call, CallCodec, Replicated, calls_of
from ..sessions import LoopGuard, Session, Waiter, encode_open
from ..wire import RequestKind, encode_value
from ._connection import Connection
from ._pool import ConnectionPool

T = TypeVar("T")
logger = logging.getLogger("trioraft.client")

_REFUSALS: Final = (
    NotLeaderError,
    BusyError,
    ProposalDroppedError,
    OutcomeUnknownError,
    GroupStoppedError,
    GroupNotFoundError,
    TransportError,
)
"""Errors after which another attempt, maybe at another node, is worthwhile."""

_PAUSE_MIN: Final = 0.01
_PAUSE_MAX: Final = 0.25
"""Seconds between two attempts of a call. Each pause is twice as long as the one before."""

_TOLD: Final = frozenset(
    {"class", "entry_bytes_max", "incarnation", "leader", "members", "version"}
)
"""What a node must tell of an object before it can be called."""

_LOOK_INTERVAL: Final = 10.0
"""Seconds after which a client that is in use asks again who leads, and which version is in use."""

_TOLD_AFTER: Final = 3.0
"""Seconds without an answer after which the log says so."""


@attrs.frozen
class Way:
    """How a group can be reached."""

    connection: Connection
    key: GroupKey
    members: dict[NodeId, str]
    entry_bytes_max: int
    knows_versions: bool = False
    """The node has the method ``code-versions``."""


class RemoteGroup:
    """Implements `ObjectGroup` for one object of a client. Without an object, it finds members."""

    def __init__(self, pool: ConnectionPool, group_id: GroupId, stub: Replicated | None) -> None:
        self.id: Final = group_id
        self.home: Final = LoopGuard()
        self._pool, self._stub = pool, stub
        self._way: Way | None = None
        self._members: dict[NodeId, str] = {}
        self.key: GroupKey | None = None
        """Of the group that was found last."""
        self._seeking = trio.Lock()
        self._refusal: tuple[float, RaftError] | None = None
        """When the last search for a way has failed, and why."""
        self._look_at = 0.0
        self._turns = count()
        self._seen: Index = 0
        """A read from another replica never shows an older state than this one."""
        self._seen_before: Index = 0
        """The same for the group as it was before it was begun anew."""
        self._ahead = trio.current_time() - time.perf_counter()
        """Trio's clock may be a mock. What it runs ahead from now on counts as time."""
        self._calls = 0
        self._is_delay_told = False

    # --- what the object calls --------------------------------------------------------------------

    def begin_session(self) -> Session:
        """See `RaftGroup.begin_session`."""
        # The node that gets the opening says how many sessions there may be.
        return Session(0, 1, encode=self._encode, retries=_Asking(self), opening=encode_open(1))

    async def insist(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat `attempt` until it has an answer, within the client's `patience`.

        Raises:
            NotLeaderError: there was no answer; the text says why.
            BusyError: too many calls wait.
            Exception: what `attempt` raises, if another attempt is of no use.
        """
        pool = self._pool
        if self._calls >= pool.calls_max:
            await trio.sleep(_PAUSE_MIN)
            raise BusyError(
                f"{self._calls} calls of group {self.id} have no answer yet, and calls_max allows"
                " no more: call more slowly"
            )
        begun, pause = trio.current_time(), _PAUSE_MIN
        missing_since = begun
        self._calls += 1
        try:
            while True:
                way = self._way
                try:
                    return await attempt()
                except _REFUSALS as error:
                    refusal = error
                if pool.has_ended:
                    raise refusal
                now = trio.current_time()
                waited = now - begun
                # NB: a node that has just started answers before it has opened its groups.
                if not isinstance(refusal, GroupNotFoundError):
                    missing_since = now
                elif now >= missing_since + _TOLD_AFTER:
                    raise refusal
                if waited >= pool.patience:
                    text = f"group {self.id} has given no answer for {waited:.1f} s: {refusal}"
                    raise NotLeaderError(None, text) from refusal
                self._tell_delay(waited, refusal)
                if way is self._way and not isinstance(refusal, BusyError):
                    self._way = None
                await trio.sleep(pause)
                pause = min(2 * pause, _PAUSE_MAX)
        finally:
            self._calls -= 1

    def _tell_delay(self, waited: float, refusal: RaftError) -> None:
        if waited >= _TOLD_AFTER and not self._is_delay_told:
            self._is_delay_told = True
            logger.warning("calls of group %d have no answer yet: %s", self.id, refusal)

    async def read(self, query: Any, *, level: ReadLevel = "linearizable") -> Any:
        """See `RaftGroup.read`. The levels ``follower`` and ``stale`` are spread over the members,
        and what a client sees never goes back.
        """
        if level == "linearizable":
            return await self.ask(await self.find(), RequestKind.QUERY, encode_value(query))
        if level == "lease":
            way = await self.find()
            return (await way.connection.call("read", self.id, query, level))[0]
        if level == "follower":
            return (await self._read_at_member(query, level))[0]
        return StaleRead(*await self.insist(partial(self._read_at_member, query, level)))

    async def _read_at_member(self, query: Any, level: ReadLevel) -> tuple[Any, Index]:
        connection = await self.member()
        value, index = await connection.call("read", self.id, query, level, self._seen)
        self._seen = max(self._seen, index)
        return value, index

    async def read_barrier(self) -> Index:
        """Learn which version is in use."""
        if self._way is None:
            await self.find()
        else:
            await self._look()
        return self._seen

    async def code_versions(self) -> dict[NodeId, int | None]:
        """Return the newest version in the code of each member; None if it is unknown."""

        async def ask() -> dict[NodeId, int | None]:
            way = await self.find()
            if not way.knows_versions:
                return dict.fromkeys(way.members)
            return dict((await way.connection.call("code-versions", self.id))["members"])

        return await self.insist(ask)

    async def wait_applied(self, index: Index) -> Index:
        """See `RaftGroup.wait_applied`. Reads of the client show the entry from then on.

        A group may be idle for long. So only the search for a node that answers has a time limit,
        and the node that leads by then is asked from time to time.
        """
        while True:
            if self._seen + 1 < index <= self._seen_before + 1:
                index = 0  # the caller has yet to see the group that was begun anew
            with trio.move_on_after(_LOOK_INTERVAL):
                try:
                    return await self._wait_applied(index)
                except _REFUSALS as error:
                    logger.debug("the wait for an entry of group %d: %s", self.id, error)
                    self._way = None
                    await trio.sleep(_PAUSE_MAX)
            await self.insist(partial(self._wait_applied, 0))  # is there a node that answers?

    async def _wait_applied(self, index: Index) -> Index:
        way = await self.find()
        applied = await way.connection.call("wait-applied", self.id, index, way.key.incarnation)
        self._seen = max(self._seen, applied)
        return self._seen

    def time(self) -> float:
        """See `RaftGroup.time`."""
        return time.time() + trio.current_time() - time.perf_counter() - self._ahead

    def log_failure(self, failure: CommandFailedError, error: Exception) -> None:
        """Do nothing: no body runs in a client."""

    # --- the way to the group ---------------------------------------------------------------------

    async def ask(self, way: Way, kind: RequestKind, payload: bytes) -> Any:
        """Send a request to the leader once, and return the answer."""
        waiter = Waiter()
        number = await way.connection.ask(way.key, kind, payload, waiter)
        try:
            answer = await waiter.wait()
        except trio.Cancelled:
            if kind is RequestKind.QUERY:
                way.connection.cancel(number)
            raise
        self._is_delay_told = False
        return answer

    def _encode(self, command: Call) -> bytes:
        payload = CallCodec().encode(command)
        if self._way is not None and len(payload) > self._way.entry_bytes_max:
            raise EntryTooLargeError(
                f"the command has {len(payload)} bytes; entry_bytes_max of group {self.id} is"
                f" {self._way.entry_bytes_max}: split it"
            )
        return payload

    async def find(self) -> Way:
        """Return the way to the group, and look for one if need be. No checkpoint if there is one.

        Raises:
            NotLeaderError: no node that can be reached has the group, or knows a leader.
            RaftError: another attempt is of no use: see `_check`.
        """
        begun = trio.current_time()
        if self._way is None or self._way.connection.has_ended:
            async with self._seeking:
                if self._refusal is not None and self._refusal[0] >= begun:
                    raise self._refusal[1]  # one search is enough for all that wait
                if self._way is None or self._way.connection.has_ended:
                    self._way = await self._seek()
        elif begun >= self._look_at:
            self._look_at = begun + _LOOK_INTERVAL
            self._pool.start_soon(self._look)
        return self._way

    async def _look(self) -> None:
        """Ask again who leads, and which version is in use."""
        async with self._seeking:
            try:
                self._way = await self._seek()
            except RaftError as error:
                logger.debug("group %d: %s", self.id, error)

    async def _seek(self) -> Way:
        """Ask the nodes that may have the group, and return the way to its leader."""
        self._look_at = trio.current_time() + _LOOK_INTERVAL
        reasons: dict[str, RaftError] = {}
        for addresses in self._pool.candidates(self._members.values()):
            found = await self._ask_nodes(addresses, reasons)
            if found is not None:
                connection, about = found
                return await self._prefer_leader(connection, about)
        texts = "; ".join(dict.fromkeys(explain(error) for error in reasons.values()))
        if reasons and all(isinstance(error, GroupNotFoundError) for error in reasons.values()):
            text = f"no node of the cluster has group {self.id}"
            refusal: RaftError = GroupNotFoundError(f"{text}: {texts}")
        else:
            refusal = NotLeaderError(None, f"no leader of group {self.id} can be asked: {texts}")
        self._refusal = trio.current_time(), refusal
        raise refusal

    async def _ask_nodes(
        self, addresses: list[str], reasons: dict[str, RaftError]
    ) -> tuple[Connection, dict[str, Any]] | None:
        """Ask some nodes at once, and return the first good answer."""
        found: tuple[Connection, dict[str, Any]] | None = None
        failure: RaftError | None = None

        async def ask(address: str) -> None:
            nonlocal found, failure
            try:
                connection = await self._pool.connection(address)
                about = await connection.call("object", self.id)
            except _REFUSALS as error:
                reasons[address] = error
            except RaftError as error:
                failure = error
                nursery.cancel_scope.cancel()
            else:
                if not about.keys() >= _TOLD:
                    reasons[address] = TransportError(
                        "version",
                        connection.node_id,
                        f"{address} is of another version, and says too little of its groups:"
                        " upgrade the node, or use the client of its version",
                    )
                    return
                if about["leader"] is None:
                    reasons[address] = NotLeaderError(None, about["trouble"] or "no leader yet")
                    return
                found = connection, about
                nursery.cancel_scope.cancel()

        with trio.move_on_after(self._pool.reach_timeout) as scope:
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    nursery.start_soon(ask, address)
        if found is None and failure is not None:
            raise failure
        if scope.cancelled_caught:
            for address in addresses:
                text = f"{address} has not answered within {self._pool.reach_timeout:g} s"
                reasons.setdefault(address, TransportError("timeout", None, text))
        return found

    async def _prefer_leader(self, connection: Connection, about: dict[str, Any]) -> Way:
        """Connect to the leader's node if that is possible. If not, the node that has answered
        passes the requests on.
        """
        address = about["members"].get(about["leader"], "")
        if about["leader"] != connection.node_id and address:
            with trio.move_on_after(self._pool.reach_timeout):
                try:
                    leader = await self._pool.connection(address)
                    about = await leader.call("object", self.id)
                    connection = leader
                except RaftError as error:
                    logger.debug("the leader of group %d: %s", self.id, error)
        key = GroupKey(self.id, about["incarnation"])
        if key != self.key:  # the group was begun anew, and what was known of it is over
            self.key, self._seen, self._seen_before = key, 0, max(self._seen, self._seen_before)
            if self._stub is not None:
                calls = calls_of(self._stub)
                calls.version = calls.level = 0
        self._check(about)
        self._members = about["members"]
        return Way(
            connection, key, about["members"], about["entry_bytes_max"], "feature_level" in about
        )

    def _check(self, about: dict[str, Any]) -> None:
        """Take what a node says of the object.

        Raises:
            ConfigError: the group has an object of another class.
        """
        if self._stub is None:
            return
        own = type(self._stub).__name__
        if about["class"] != own:
            raise ConfigError(
                f"group {self.id} has a {about['class']}, and this program has opened it as"
                f" {own}: open it as the class that the nodes have given to add_group"
            )
        calls = calls_of(self._stub)
        calls.version = max(calls.version, about["version"])
        calls.level = max(calls.level, about.get("feature_level", 0))

    async def member(self) -> Connection:
        """Return a connection to one of the members, each in its turn."""
        way = await self.find()
        addresses = [address for address in way.members.values() if address]
        if not addresses:
            return way.connection
        with trio.move_on_after(self._pool.reach_timeout):
            try:
                return await self._pool.connection(addresses[next(self._turns) % len(addresses)])
            except (TransportError, ConfigError):
                pass  # it is away: the others can answer
        return way.connection


class _Asking:
    """Implements `Asking` for one session: see there."""

    def __init__(self, group: RemoteGroup) -> None:
        self._group = group
        self.insist: Final = group.insist
        self._opened: tuple[GroupKey, int] | None = None
        """The group that has the session, and the number of the session there."""

    async def ask(self, payload: bytes) -> Any:
        """Have the leader replicate an entry of the session; send the request once.

        Raises:
            SessionExpiredError: the group was begun anew. By now, the session of another client may
                have the same number there.
        """
        way = await self._group.find()
        if self._opened is not None and self._opened[0] != way.key:
            raise SessionExpiredError(self._opened[1])
        answer = await self._group.ask(way, RequestKind.SESSION, payload)
        if self._opened is None:  # the first answer is the number of the session
            self._opened = way.key, answer
        return answer


class RemoteTail:
    """An endless iterator over the entries of a group, for one task. It needs no closing."""

    def __init__(self, group: RemoteGroup, after: Index) -> None:
        self._group, self._after = group, after
        self._ready: deque[AppliedEntry | Reset] = deque()
        self._key: GroupKey | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AppliedEntry | Reset:
        """Return the next entry, or a `Reset`. Waits until the entry is applied.

        Raises:
            RaftError: no node could go on for as long as `patience`.

        *Cancellation:* nothing is skipped.
        """
        self._group.home.check("Cluster.tail")
        if self._ready:
            await trio.lowlevel.checkpoint()
        while not self._ready:
            self._ready.extend(await self._group.insist(self._fetch))
        entry = self._ready.popleft()
        self._after = entry.index if isinstance(entry, AppliedEntry) else entry.snapshot.index
        return entry

    async def _fetch(self) -> list[AppliedEntry | Reset]:
        connection, rows = await self._group.member(), []
        before, self._key = self._key, self._group.key
        if before not in {None, self._key}:  # the group was begun anew, with its first entry
            return [Reset(EntryId(0, 0))]
        # NB: a member that is cut off from the others gets no entries. Then the next one goes on.
        with trio.move_on_after(_LOOK_INTERVAL):
            key = self._key or GroupKey(self._group.id)
            rows = await connection.call("tail", key.group_id, self._after, key.incarnation)
        return [*map(_read_entry, rows)]


def _read_entry(row: Any) -> AppliedEntry | Reset:
    match row:
        case [int(index), int(term), None]:
            return AppliedEntry(index, term, False)
        case [int(index), int(term), bytes(command)]:
            return AppliedEntry(index, term, True, CallCodec().decode(command))
        case [int(index), int(term)]:
            return Reset(EntryId(term, index))
    raise WireError("the node has sent something else than an entry")
