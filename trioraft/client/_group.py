"""A client's view of one group: sends commands and queries along its route.

Commands are applied exactly once because they go through a `Session`, as they do on a member: a
retried command keeps its sequence number, even on a different connection.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import trio

from .._errors import (
    BusyError,
    CommandFailedError,
    EntryTooLargeError,
    QueryFailedError,
    RaftError,
    SessionExpiredError,
    UnknownMethodError,
)
from .._types import GroupId, Index, NodeId
from ..group import ReadLevel
from ..replicated import (
    Call,
    CallCodec,
    Replicated,
    are_large,
    pack_anywhere,
)
from ..sessions import (
    Batch,
    Batcher,
    QueryWaiter,
    Session,
    Token,
    Waiter,
    encode_open,
    encode_queries,
    may_share,
    when_left,
)
from ..wire import RequestKind, decode_value, encode_value
from ._lock_timeout import ClientLockTimeout, LockProbe
from ._pool import ConnectionPool
from ._routing import BACKOFF_MAX, REFRESH_INTERVAL, RETRYABLE, Route, RoutedGroup

logger = logging.getLogger("trioraft.client")

# Aliases for the per-call path: looking up an enum member is slow.
_QUERY: Final = RequestKind.QUERY
_SESSION: Final = RequestKind.SESSION

_POLL_INTERVAL: Final = 1.0
"""Seconds between two runs of a waiting query through a node that cannot park it."""


class RemoteGroup(RoutedGroup):
    """Implements `ObjectGroup` for one proxy. Without a proxy, it only locates members."""

    def __init__(
        self, pool: ConnectionPool, target: GroupId | str, stub: Replicated | None
    ) -> None:
        super().__init__(pool, target, stub)
        self._ahead = trio.current_time() - time.perf_counter()
        """The initial offset of Trio's clock. If a mock clock jumps ahead, `time` jumps too."""
        self._batchers: dict[ReadLevel, Batcher] = {}
        self._lock_probe: LockProbe | None = None

    # --- ObjectGroup ------------------------------------------------------------------------------

    def begin_session(self) -> Session:
        """See `RaftGroup.begin_session`."""
        # The node that receives this request fills in the session limit.
        return Session(
            0,
            1,
            encode=self._encode,
            retries=_SessionSender(self),
            opening=encode_open(1),
            batch_bytes=self._batch_limit,
        )

    def _batch_limit(self) -> int:
        return 0 if self._route is None else self._batch_bytes

    def query(self, question: list[Any], level: ReadLevel) -> Awaitable[Any]:
        """See `ObjectGroup.query`. ``follower`` and ``stale`` reads are spread over the members,
        and are monotonic for this client.
        """
        return self.retry(partial(self._read_once, question, level))

    async def _read_once(self, query: Any, level: ReadLevel) -> Any:
        if level == "linearizable":
            if are_large((), query[1]):
                payload = await pack_anywhere(lambda args, _: encode_value(args), (*query,), {})
            else:
                payload = encode_value(query)
            if self._may_share(query) and (answer := await self._share(payload, level)):
                return answer
            return await self.ask(await self.find(), _QUERY, payload)
        # A local replica needs no request, and shares those that it forwards.
        is_remote = self._route is not None and not self._route.is_local
        is_shared = is_remote and self._may_share(query) and not are_large((), query[1])
        if is_shared and (answer := await self._share(encode_value(query), level)):
            return answer
        return await self._call_read(query, level)

    async def _call_read(self, query: Any, level: ReadLevel) -> Any:
        if level == "lease":
            route = await self.find()
            return (await route.connection.call("read", self.id, query, level))[0]
        connection = await self.member()
        try:
            value, index = await connection.call("read", self.id, query, level, self._seen)
        except QueryFailedError:
            if level == "stale":  # the error may show the state, and comes without its index
                index = await connection.call("wait-applied", self.id, 0)
                self._seen = max(self._seen, index)
            raise
        self._seen = max(self._seen, index)
        return value

    async def read_barrier(self) -> Index:
        """Learn the current version and feature level, and return the highest index observed."""
        known = self._route
        route = await self.find()
        if route.has_barrier:  # the route may lead to a replica that lags
            self._check_known(route, await route.connection.call("current-object", self.id))
        elif route is known:
            await self._refresh()
        return self._seen

    async def code_versions(self) -> dict[NodeId, int | None]:
        """Return the newest version that each member's code supports, or None if unknown."""

        async def ask() -> dict[NodeId, int | None]:
            route = await self.find()
            if not route.knows_versions:
                return dict.fromkeys(route.members)
            return dict((await route.connection.call("code-versions", self.id))["members"])

        return await self.retry(ask)

    async def wait_applied(self, index: Index) -> Index:
        """See `RaftGroup.wait_applied`. Later reads by this client reflect the entry.

        A group can be idle indefinitely, so the wait has no timeout; only the search for a
        responsive node has one. The request is reissued periodically, to follow leader changes.
        """
        while True:
            if self._seen + 1 < index <= self._seen_before + 1:
                index = 0  # the group was re-created, so the caller's index no longer applies
            with trio.move_on_after(REFRESH_INTERVAL):
                try:
                    return await self._wait_applied(index)
                except RETRYABLE as error:
                    logger.debug("waiting for an entry of group %d failed: %s", self.id, error)
                    self._route = None
                    await trio.sleep(BACKOFF_MAX)
            await self.retry(partial(self._wait_applied, 0))  # raises if no node responds

    async def _wait_applied(self, index: Index) -> Index:
        route = await self.find()
        applied = await route.connection.call("wait-applied", self.id, index, route.key.incarnation)
        self._seen = max(self._seen, applied)
        return self._seen

    async def wait(self, question: list[Any], level: ReadLevel) -> bytes | None:
        """See `ObjectGroup.wait`."""
        route = self._route
        try:
            route = await self.find()
            answer, index = await route.connection.call(
                "wait", self.id, question, level, self._seen, route.key.incarnation
            )
        except BusyError:  # too many waiters; the pause slows down a caller that retries
            await trio.sleep(BACKOFF_MAX)
            raise
        except RETRYABLE as error:
            logger.debug("waiting in group %d failed: %s", self.id, error)
            await trio.sleep(BACKOFF_MAX)
            if route is self._route:
                self._route = None
            return None
        except UnknownMethodError as error:
            if error.method != "wait":
                raise
        else:
            self._seen = max(self._seen, index)
            return bytes(answer)
        # The node is older than its leader, so it can only forward the query.
        await trio.sleep(_POLL_INTERVAL)
        return bytes(await self.query(question, "linearizable"))

    def lock_timeout(self, *, is_in_line: bool) -> ClientLockTimeout | None:
        """See `ObjectGroup.lock_timeout`."""
        if (patience := self._pool.patience) == math.inf:
            return None
        self._lock_probe = self._lock_probe or LockProbe(self._pool, self._describe)
        return ClientLockTimeout(
            self._lock_probe, self.id, self.name, patience, is_in_line=is_in_line
        )

    async def _describe(self) -> dict[str, Any]:
        return dict(await (await self.find()).connection.call("object", self.id))

    def time(self) -> float:
        """See `RaftGroup.time`."""
        return time.time() + trio.current_time() - time.perf_counter() - self._ahead

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> bool:
        """See `ObjectGroup.start_soon`."""
        self._pool.start_soon(task)
        return not self._pool.has_ended

    def log_failure(self, failure: CommandFailedError, error: Exception) -> None:
        """Do nothing: method bodies never run in a client."""

    # --- sending ----------------------------------------------------------------------------------

    async def ask(self, route: Route, kind: RequestKind, payload: bytes) -> Any:
        """Send a request to the leader, without retries, and return the response."""
        waiter = QueryWaiter(math.inf) if kind is _QUERY else Waiter()
        number = await route.connection.ask(route.key, kind, payload, waiter)
        try:
            answer = await waiter.wait()
        except trio.Cancelled:
            if isinstance(waiter, QueryWaiter):
                route.connection.cancel(number)
                if waiter.on_leave is not None:  # set by a local replica
                    waiter.on_leave()
            raise
        self._has_warned = False
        return answer

    def _may_share(self, query: Any) -> bool:
        return self._calls > 1 and self._batch_bytes > 0 and may_share(query[0])

    def _share(self, payload: bytes, level: ReadLevel) -> Awaitable[bytes | None]:
        """Try a query in a batch. None means that it must be sent alone."""
        if (batcher := self._batchers.get(level)) is None:
            batcher = self._batchers[level] = Batcher(partial(self._send_queries, level))
        return batcher.query(payload, self._batch_limit())

    async def _send_queries(self, level: ReadLevel, calls: Batch, token: Token) -> None:
        payload = encode_queries(calls)
        if level == "linearizable":
            route = await self.find()
            await route.connection.ask(route.key, _QUERY, payload, token)
            return
        scope = trio.CancelScope()
        when_left(token, scope.cancel)

        async def read() -> None:
            try:
                with scope:
                    token.succeed(await self._call_read(decode_value(payload), level))
            except RaftError as error:
                token.fail(error)
            except BaseException:
                token.succeed(None)  # the client is closing, which each caller then finds out
                raise

        # In a task, so that the request outlives a cancelled caller, and the next need not wait.
        if not self.start_soon(read):
            token.succeed(None)

    def _encode(self, command: Call) -> bytes:
        payload = CallCodec().encode(command)
        if self._route is not None and len(payload) > self._route.entry_bytes_max:
            raise EntryTooLargeError(
                f"the command is {len(payload)} bytes, but entry_bytes_max of group {self.id} is"
                f" {self._route.entry_bytes_max}: split it"
            )
        return payload


class _SessionSender:
    """Sends the requests of one `Session`, and retries them."""

    def __init__(self, group: RemoteGroup) -> None:
        self._group = group
        self.retry: Final = group.retry
        self._opened: tuple[int, int] | None = None
        """The generation in which the session was opened, and the session id."""

    async def ask(self, payload: bytes) -> Any:
        """Send one session entry to the leader, without retries.

        Raises:
            SessionExpiredError: the group was re-created, so the session id may now belong to
                another client.
        """
        route = await self._group.find()
        if self._opened is not None and self._opened[0] != self._group.generation:
            raise SessionExpiredError(self._opened[1])
        generation = self._group.generation
        answer = await self._group.ask(route, _SESSION, payload)
        if self._opened is None:  # the first response is the session id
            self._opened = generation, answer
        return answer

    async def send(self, payload: bytes, token: Token) -> None:
        """See `Asking.send`, and `ask` for the errors."""
        route = await self._group.find()
        if self._opened is not None and self._opened[0] != self._group.generation:
            raise SessionExpiredError(self._opened[1])
        await route.connection.ask(route.key, _SESSION, payload, token)
