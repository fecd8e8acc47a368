"""Internal members that `RaftGroup` exposed in earlier releases.

They forward to `Driver` or `LocalGroup` so that existing programs keep working. The library itself
does not use them, and the API reference omits them because they are inherited.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import TypeVar, cast

from .._deprecation import INTERNAL, deprecated
from .._errors import CommandFailedError, OutcomeUnknownError
from .._types import Index, Millis, NodeId
from ..core import Message, PeerDown, PeerUp
from ..sessions import LoopGuard, Session, Token
from ..wire import Comparison, RequestKind, SnapshotPiece, SnapshotReply
from ._driver import Driver
from ._inbox import Inbox
from ._leadership import OutcomeResolver
from ._local_group import LocalGroup, ReadableGroup
from ._problems import Trouble

T = TypeVar("T")


class DeprecatedGroupMembers:
    """Base class of `RaftGroup` that holds its deprecated members."""

    _driver: Driver
    _guard: LoopGuard

    @property
    def _local(self) -> LocalGroup:
        return LocalGroup(cast(ReadableGroup, self), self._driver, self._guard)

    @property
    @deprecated(INTERNAL)
    def driver(self) -> Driver:
        return self._driver

    @property
    @deprecated(INTERNAL)
    def home(self) -> LoopGuard:
        return self._guard

    @property
    @deprecated(INTERNAL)
    def inbox(self) -> Inbox:
        return self._driver.inbox

    @property
    @deprecated("use OutcomeUnknownError.fate()")
    def fates(self) -> OutcomeResolver:
        return self._driver.outcomes

    @deprecated("use time.time(), or context.time in a command")
    def time(self) -> float:
        return self._local.time()

    @deprecated(INTERNAL)
    def log_failure(self, failure: CommandFailedError, error: Exception) -> None:
        self._local.log_failure(failure, error)

    @deprecated("use open_session()")
    def begin_session(self) -> Session:
        return self._local.begin_session()

    @deprecated("call upgrade() on the object, which checks the versions of all members")
    async def code_versions(self) -> dict[NodeId, int | None]:
        return await self._local.code_versions()

    @deprecated("use a Session or a Replicated class, whose calls are retried")
    async def insist(self, attempt: Callable[[], Awaitable[T]]) -> T:
        return await self._driver.retries.read(attempt)

    @deprecated("use explain()")
    def find_trouble(self) -> Trouble | None:
        return self._driver.find_problem()

    @deprecated("use explain()")
    def describe_trouble(self, trouble: Trouble) -> str:
        return self._driver.describe_problem(trouble)

    @deprecated("use status().match")
    def lags(self) -> dict[NodeId, int]:
        return self._driver.lags()

    @deprecated("use status().waiting")
    def newest_proposal(self) -> tuple[Index, float] | None:
        return self._driver.proposals.newest()

    @deprecated("use the indexes in status()")
    def progress(self) -> tuple[Index, Index, Index]:
        return self._driver.progress()

    @deprecated(INTERNAL)
    def connected(self) -> None:
        self._driver.peer_connected()

    @deprecated("use status().voters and status().learners")
    def members(self) -> Collection[NodeId]:
        return self._driver.members()

    @deprecated("use status().match, or let transfer_leadership() choose")
    def successors(self) -> list[NodeId]:
        return self._driver.successors()

    @deprecated("use propose(), read() or the method for that kind of request")
    def hand_over(
        self, kind: RequestKind, payload: bytes, token: Token, *, forwarded: bool = False
    ) -> None:
        self._driver.submit(kind, payload, token, forwarded=forwarded)

    @deprecated("use status().feature_level")
    def leader_supports(self, level: int) -> bool:
        return self._driver.leader_supports(level)

    @deprecated(INTERNAL)
    def put_line(self, line: Message, now: Millis | None = None) -> None:
        self._driver.receive_heartbeat(line, now)

    @deprecated(INTERNAL)
    def peer_changed(self, event: PeerDown | PeerUp) -> None:
        self._driver.peer_changed(event)

    @deprecated(INTERNAL)
    async def receive_snapshot(self, piece: SnapshotPiece) -> None:
        await self._driver.receive_snapshot(piece)

    @deprecated(INTERNAL)
    def snapshot_replied(self, reply: SnapshotReply) -> None:
        self._driver.receive_snapshot_reply(reply)

    @deprecated(INTERNAL)
    def compared(self, message: Comparison) -> None:
        self._driver.receive_comparison(message)

    @deprecated("use the OutcomeUnknownError that a call raises")
    def unknown_outcome(
        self,
        reason: str,
        index: Index | None = None,
        term: int | None = None,
        *,
        request_id: tuple[int, int] | None = None,
    ) -> OutcomeUnknownError:
        return self._driver.outcomes.unknown(reason, index, term, request_id=request_id)
