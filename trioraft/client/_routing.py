"""How a client reaches one group: it finds the leader, and retries when the route fails.

Every member forwards requests to the leader, so any of them can serve a call, but talking to the
leader directly saves a hop. The client therefore asks the members who leads. It asks again after a
rejected request, after a lost connection, and periodically.

A name is resolved once, at the first call. From then on the view belongs to that group, and never
to a later one of the same name, whose sessions, indexes and fencing tokens are unrelated.

On a node, a working local replica is preferred to the leader.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, Final, TypeVar

import attrs
import trio

from .._errors import (
    BusyError,
    ConfigError,
    GroupNotFoundError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    RaftError,
    TransportError,
    explain,
)
from .._types import GroupId, GroupKey, Index, NodeId
from ..replicated import (
    Replicated,
    calls_of,
)
from ..sessions import (
    LoopGuard,
)
from ._contacts import RelayedLink
from ._locate import locate
from ._placed import is_named
from ._pool import ConnectionPool, Link

T = TypeVar("T")
logger = logging.getLogger("trioraft.client")

RETRYABLE: Final = (
    NotLeaderError,
    BusyError,
    ProposalDroppedError,
    OutcomeUnknownError,
    GroupStoppedError,
    GroupNotFoundError,
    TransportError,
)
"""Errors that are worth a retry, possibly on another node."""

_BACKOFF_MIN: Final = 0.01
BACKOFF_MAX: Final = 0.25
"""Bounds of the exponential backoff between retries, in seconds."""

_REQUIRED_FIELDS: Final = frozenset(
    {"class", "entry_bytes_max", "incarnation", "leader", "members", "version"}
)
"""The fields that a node must report about an object before a client can call it."""

REFRESH_INTERVAL: Final = 10.0
"""Seconds after which an active client refreshes the leader and the version in use."""

_WARN_AFTER: Final = 3.0
"""Seconds of failed attempts before a warning is logged, or a missing group is reported."""


@attrs.frozen
class Route:
    """The connection through which a group is reached, and what that node reported about it."""

    connection: Link
    key: GroupKey
    members: dict[NodeId, str]
    entry_bytes_max: int
    knows_versions: bool = False
    """Whether the node supports the ``code-versions`` method."""
    is_local: bool = False
    """Whether it leads to a working replica in this process."""
    has_barrier: bool = False
    """Whether the node supports the ``current-object`` method."""


class RoutedGroup:
    """The route to one group, and what its nodes have reported about it."""

    UNKNOWN_ID: Final = -1

    def __init__(
        self, pool: ConnectionPool, target: GroupId | str, stub: Replicated | None
    ) -> None:
        self.id: GroupId = self.UNKNOWN_ID if isinstance(target, str) else target
        """`UNKNOWN_ID` until `find` has resolved the name."""
        self.name = target if isinstance(target, str) else None
        self._is_bound = not isinstance(target, str)
        """Whether `id` is final. Until a replica has been reached, it may be an outdated one."""
        self.is_deleted = False
        """Whether the directory has confirmed that the group no longer exists."""
        self._is_absent = False
        """Whether the directory confirmed in the last search that no group has the name."""
        self.cache_entry: object = None
        """Keeps the proxy known to `Proxies` for as long as it is in use."""
        self.loop_guard: Final = LoopGuard()
        self.kind: type[Replicated] = Replicated
        """The class that was passed to `Proxies.open`."""
        self._pool, self._stub = pool, stub
        self._route: Route | None = None
        self._members: dict[NodeId, str] = {}
        self.key: GroupKey | None = None
        """The key of the incarnation that was found most recently."""
        self.generation = 0
        """Counts the incarnations that were found, also one with the same key in a new cluster."""
        self._stores: list[int] = []
        """Digests of the cluster's store ids. A restored or re-created cluster has none of them."""
        self._search_lock = trio.Lock()
        self._last_failure: tuple[float, RaftError] | None = None
        """The time and the error of the last failed search for a route."""
        self._refresh_at = 0.0
        self._shortcut = ""
        """The leader's address, if there was no connection to it when the route was found."""
        self._round_robin = count()
        self._seen: Index = 0
        """The highest index observed. Reads from other replicas never return an older state."""
        self._seen_before: Index = 0
        """The highest index observed in earlier incarnations of the group."""
        self._calls = 0
        self._batch_bytes = 0
        """The size limit for batches that the route's node has reported, or 0 if it takes none."""
        self._has_warned = False

    def is_of(self, pool: ConnectionPool) -> bool:
        return self._pool is pool

    @property
    def target(self) -> GroupId | str:
        """The group's id once that is final, and until then its name."""
        return self.id if self._is_bound or self.name is None else self.name

    def inherit(self, parent: RoutedGroup) -> None:
        """Keep reads monotonic across a fork."""
        self.name = self.name or parent.name
        if self.key in (None, parent.key):
            self.key, self._seen = parent.key, max(self._seen, parent._seen)
            self._stores = self._stores or parent._stores

    @property
    def _label(self) -> str:
        return str(self.id) if self.name is None else repr(self.name)

    async def locate(self, *, is_fresh: bool) -> None:
        """See `ObjectGroup.locate`."""

        async def attempt() -> None:
            known = self._route
            route = await self.find()
            if is_fresh and route is known:
                self._check_known(route, await route.connection.call("object", self.id))

        if is_fresh or self._route is None:
            await self.retry(attempt)

    async def retry(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retry `attempt` until it succeeds, for at most the client's `patience`.

        Raises:
            NotLeaderError: the timeout expired. The message includes the last error.
            BusyError: too many calls are in flight.
            Exception: a non-retryable error from `attempt`.
        """
        pool = self._pool
        if self._calls >= pool.calls_max:
            await trio.sleep(_BACKOFF_MIN)
            raise BusyError(
                f"{self._calls} calls to group {self._label} are in flight, which is the calls_max"
                " limit: reduce the concurrency"
            )
        started, pause = trio.current_time(), _BACKOFF_MIN
        missing_since = math.inf
        self._calls += 1
        try:
            while True:
                route = self._route
                try:
                    return await attempt()
                except RETRYABLE as error:
                    last_error = error
                if pool.has_ended:
                    raise last_error
                now = trio.current_time()
                waited = now - started
                # NB: a node that has just started accepts calls before it has opened its groups.
                # The first such response, however slow, may also come from an outdated route.
                is_missing = isinstance(last_error, GroupNotFoundError)
                missing_since = min(missing_since, now) if is_missing else math.inf
                is_gone = self._is_absent or now >= missing_since + _WARN_AFTER
                if is_missing and (self.is_deleted or (is_gone and not pool.is_starting)):
                    raise last_error
                if waited >= pool.patience and not pool.is_starting:
                    text = f"group {self._label} has not responded for {waited:.1f} s"
                    raise NotLeaderError(None, f"{text}: {last_error}") from last_error
                self._warn_if_slow(waited, last_error)
                if route is self._route and not isinstance(last_error, BusyError):
                    self._route = None
                await trio.sleep(pause)
                pause = min(2 * pause, BACKOFF_MAX)
        finally:
            self._calls -= 1

    def _warn_if_slow(self, waited: float, last_error: RaftError) -> None:
        if waited >= _WARN_AFTER and not self._has_warned:
            self._has_warned = True
            logger.warning("calls to group %s are still being retried: %s", self._label, last_error)

    async def find(self) -> Route:
        """Return the route to the group, searching if necessary. Not a checkpoint if cached.

        Raises:
            NotLeaderError: no reachable node hosts the group and knows its leader.
            RaftError: a non-retryable error; see `_check`.
        """
        started = trio.current_time()
        # Check before locking: even a free trio.Lock admits only one task per event-loop pass.
        route = self._usable_route()
        if route is None:
            async with self._search_lock:
                if self._last_failure is not None and self._last_failure[0] >= started:
                    raise self._last_failure[1]  # concurrent callers share one search
                route = self._route = self._usable_route() or await self._search()
        elif started >= self._refresh_at or (
            self._shortcut and self._pool.is_connected(self._shortcut)
        ):
            self._refresh_at, self._shortcut = started + REFRESH_INTERVAL, ""
            self._pool.start_soon(self._refresh)
        return route

    def _usable_route(self) -> Route | None:
        """Return the cached route, unless it has ended or a local replica has come or gone."""
        route = self._route
        if route is None or route.connection.has_ended:
            return None
        return route if route.is_local == (self._pool.local(self.id) is not None) else None

    async def _refresh(self) -> None:
        """Refresh the leader and the version in use."""
        async with self._search_lock:
            try:
                self._route = await self._search()
            except RaftError as error:
                logger.debug("group %s: %s", self._label, error)

    async def _search(self) -> Route:
        """Return a route to the local replica if there is one, and otherwise to the leader."""
        self._refresh_at, self._shortcut = trio.current_time() + REFRESH_INTERVAL, ""
        try:
            if not self._is_bound:
                await self._resolve()
            elif self.is_deleted:
                raise self._deleted_error()
            if (local := self._pool.local(self.id)) is not None:
                return self._adopt(local, await local.call("object", self.id), is_local=True)
            return await self._search_nodes()
        except (NotLeaderError, GroupNotFoundError) as error:
            self._last_failure = trio.current_time(), error
            self._pool.report_failure()
            raise

    async def _search_nodes(self) -> Route:
        reasons: dict[str, RaftError] = {}
        for addresses in self._pool.candidates(self._members.values()):
            found = await self._ask_nodes(addresses, reasons)
            if found is not None:
                connection, info = found
                return await self._prefer_leader(connection, info)
        errors = reasons.values()
        is_hosted = any(isinstance(error, NotLeaderError) for error in errors)
        is_listed = not self._is_bound or (
            is_named(self.id) and not is_hosted and await self._confirm_listed()
        )
        texts = "; ".join(dict.fromkeys(map(explain, errors)))
        if errors and not is_listed and all(isinstance(e, GroupNotFoundError) for e in errors):
            raise GroupNotFoundError(f"no node of the cluster has group {self._label}: {texts}")
        raise NotLeaderError(None, f"no leader of group {self._label} is reachable: {texts}")

    async def _resolve(self) -> None:
        """Look up the id and the members of the group that has the name now."""
        self._is_absent = False
        group = await locate(self._pool, self.name or "")
        if group is None:
            self._is_absent = True
            raise GroupNotFoundError(
                f"there is no group {self._label}: create it with create_group or `trioraft"
                " create-group`, or run `trioraft list-groups` to see those that exist"
            )
        self.id, self._members = group.id, await self._pool.addresses_of(group.nodes)

    async def _confirm_listed(self) -> bool:
        """Return whether the directory lists a named group that no node seems to have.

        Raises:
            GroupNotFoundError: it certainly does not.
        """
        try:
            # By name if possible: a client that is restricted to it may not ask about other ids.
            group = await locate(self._pool, self.name or self.id)
        except (NotLeaderError, ConfigError):
            return False
        # NB: ids grow, so a lower one comes from a lagging directory replica.
        if group is None or group.id > self.id:
            # An id that has never been seen in use may still be assigned.
            self.is_deleted = self.name is not None or self.key is not None
            if self.is_deleted:
                raise self._deleted_error()
            raise GroupNotFoundError(f"there is no group {self.id}: it may have been deleted")
        self._members = await self._pool.addresses_of(group.nodes)
        return True

    def _deleted_error(self) -> GroupNotFoundError:
        return GroupNotFoundError(
            f"group {self._label} was deleted: if it has been created again, call open() again to"
            " use the new group"
        )

    async def _ask_nodes(
        self, addresses: list[str], reasons: dict[str, RaftError]
    ) -> tuple[Link, dict[str, Any]] | None:
        """Query several nodes concurrently, and return the first response that names a leader."""
        found: tuple[Link, dict[str, Any]] | None = None
        failure: RaftError | None = None

        async def ask(address: str) -> None:
            nonlocal found, failure
            try:
                connection = await self._pool.connection(address)
                info = await connection.call("object", self.id)
            except RETRYABLE as error:
                reasons[address] = error
            except RaftError as error:
                failure = error
                nursery.cancel_scope.cancel()
            else:
                if not info.keys() >= _REQUIRED_FIELDS:
                    reasons[address] = TransportError(
                        "version",
                        connection.node_id,
                        f"{address} runs an incompatible version of trioraft: upgrade the node, or"
                        " use a client of the same version",
                    )
                    return
                if info["leader"] is None:
                    reasons[address] = NotLeaderError(None, info["trouble"] or "no leader yet")
                    return
                found = connection, info
                nursery.cancel_scope.cancel()

        with trio.move_on_after(self._pool.reach_timeout) as scope:
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    nursery.start_soon(ask, address)
        if found is None and failure is not None:
            raise failure
        if scope.cancelled_caught:
            for address in addresses:
                text = f"{address} did not respond within {self._pool.reach_timeout:g} s"
                reasons.setdefault(address, TransportError("timeout", None, text))
        return found

    async def _prefer_leader(self, connection: Link, info: dict[str, Any]) -> Route:
        """Connect to the leader if possible. Otherwise keep `connection`, whose node forwards
        requests.
        """
        pool, address = self._pool, info["members"].get(info["leader"], "")
        pool.learn(info["members"])
        is_relayed = isinstance(connection, RelayedLink)
        if address and (is_relayed or info["leader"] != connection.node_id):
            with trio.move_on_after(pool.reach_timeout):
                try:
                    leader = await (pool.connection if is_relayed else pool.direct)(address)
                    if not pool.is_connected(address):
                        self._shortcut = address
                    if leader is not None:
                        info = await leader.call("object", self.id)
                        connection = leader
                except RaftError as error:
                    logger.debug("cannot connect to the leader of group %d: %s", self.id, error)
        return self._adopt(connection, info, is_local=False)

    def _adopt(self, connection: Link, info: dict[str, Any], *, is_local: bool) -> Route:
        """Check and record what a node has reported about the group, and return the route."""
        # NB: a new cluster at the same addresses uses the same group and session ids again.
        if self.name is not None and info.get("name") not in (None, self.name):
            self.is_deleted = self._is_bound
            raise self._deleted_error()
        key = GroupKey(self.id, info["incarnation"])
        known, self._stores = self._stores, info.get("stores", self._stores)
        if key != self.key or (known and {*known}.isdisjoint(self._stores)):
            # The group was re-created, so the session, cached indexes and versions are invalid.
            self.generation += 1
            self.key, self._seen, self._seen_before = key, 0, max(self._seen, self._seen_before)
            if self._stub is not None:
                calls_of(self._stub).caller.negotiator.forget_group()
            if "batch_bytes" in info and not info["feature_level"]:
                # A new group is about to raise its level, and only then takes batches.
                self._refresh_at = trio.current_time() + BACKOFF_MAX
        self._check(info)
        self._is_bound = True
        self._members = info["members"]
        return Route(
            connection,
            key,
            info["members"],
            info["entry_bytes_max"],
            knows_versions="feature_level" in info,
            is_local=is_local,
            has_barrier=info.get("has_barrier", False),
        )

    def _check_known(self, route: Route, info: dict[str, Any]) -> None:
        """Like `_check`, for a description that was requested through an existing route."""
        if info["incarnation"] != route.key.incarnation:
            raise GroupNotFoundError(f"group {self._label} was re-created")
        self._check(info)

    def _check(self, info: dict[str, Any]) -> None:
        """Check a node's description of the object, and record its version and feature level.

        Raises:
            ConfigError: the group's object is of a different class.
        """
        if self._stub is None:
            return
        own = type(self._stub).__name__
        if info["class"] != own:
            raise ConfigError(
                f"group {self._label} has a {info['class']}, but was opened as {own}: use the class"
                f" that {'it was created with' if self.name else 'the nodes pass to add_group'}"
            )
        state = calls_of(self._stub).state
        state.version = max(state.version, info["version"])
        state.level = max(state.level, info.get("feature_level", 0))
        state.is_strict |= info.get("is_strict", False)
        self._batch_bytes = info.get("batch_bytes", 0)

    async def member(self) -> Link:
        """Return a link to the local replica, or else to a member that is chosen round-robin."""
        route = await self.find()
        addresses = [address for address in route.members.values() if address]
        if route.is_local or not addresses:
            return route.connection
        address = addresses[next(self._round_robin) % len(addresses)]
        return await self._pool.direct(address, is_patient=False) or route.connection
