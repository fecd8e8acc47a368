"""`Map`, a sorted key-value store with expiry and watches, and `ShardedMap`, which spans groups.

**Versions** count the changes of a map, from 1. Each key carries the version of its last change.
Recent changes are part of the state, so a watcher can resume on any replica. After a restore or a
forced recovery, they continue from the group's new log index.

**Expiry** uses log time, the timestamp that the leader assigns to each command. A key has expired
once a command with a later timestamp is applied, so all replicas agree. Log time stands still in an
idle map, so readers and watchers advance it: when a key is due by their own clock, they call
`expire` and read again.

**Commands take bounded time.** Each removes at most `EXPIRED_MAX` expired keys. The rest are
hidden, and stay in memory until later commands remove them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, ParamSpec, Self, TypeVar
from zlib import crc32

import trio

from .._errors import ConfigError, NotAllowedError, repr_of
from ..replicated import (
    SortedDict,
    checked,
    command,
    limits_at,
    logical_size,
    query,
    weigh,
)
from ._collections import (
    PAGE_BYTES,
    PAGE_MAX,
    Change,
    ChangesLostError,
    check_key,
    check_key_size,
    page_bytes_max,
    take_page,
)
from ._quota import WithQuota, check_quota, check_room
from ._values import Typed, Values, encoding, specialize

P = ParamSpec("P")
T = TypeVar("T")
V = TypeVar("V")

EXPIRED_MAX: Final = 50
"""The maximum number of expired keys that one command removes."""
CHANGES_MAX: Final = 4096
CHANGES_BYTES_MAX: Final = 4 << 20
"""Approximate limits on the change history that is retained for watchers."""

_GAP: Final = ""
"""The key of a record in the change history that skips versions. Its value is the version before
it.
"""


class Map(WithQuota, Generic[V]):
    """A key-value store, sorted by key. Keys are non-empty strings, and values are any serializable
    value except None.

    .. code-block:: python

        users: Map[dict[str, str]] = Map()
        await manager.add_group(7, users, members={1, 2, 3})
        await users.put("ada", {"name": "Ada"})
        print(await users.get("ada"))

    A ``Map[Order]``, created as ``Map[Order]()`` or opened as ``cluster.open(7, Map[Order])``,
    converts its values at the caller. Writing a value that does not fit raises `WireError`, and
    reading one raises `StoredValueError`.

    Keys can expire: ``await sessions.put(token, user, ttl=3600)``. The leader's clock sets the
    deadline. Reads after it do not return the key, provided that the reader's clock is not behind.
    """

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (ChangesLostError, ConfigError)
    _trioraft_counted = ("_items",)

    if not TYPE_CHECKING:

        def __class_getitem__(cls, arguments):
            return specialize(super().__class_getitem__(arguments), Map, lambda: _TypedMap)

    def __init__(self) -> None:
        self._items: SortedDict[str, tuple[V, int, float]] = SortedDict()
        """Value, version and expiry time, by key."""
        self._due: SortedDict[str, str] = SortedDict()
        """The keys with a TTL, sorted by expiry time."""
        self._changes: SortedDict[int, tuple[str, V | None]] = SortedDict()
        """The change history: key and value, by version."""
        self._changes_bytes = 0
        self._version = 0
        self._time = 0.0
        """The timestamp of the last command."""

    # --- commands ---------------------------------------------------------------------------------

    @checked(key=check_key_size)
    @command
    def put(self, key: str, value: V, ttl: float | None = None) -> int:
        """Store a value, and return its version.

        Args:
            ttl: seconds until the key expires, or None for no expiry.

        Raises:
            QuotaExceededError: the map would exceed its quota. The key is unchanged.
        """
        self._begin()
        return self._store(key, value, ttl)

    @checked(key=check_key_size)
    @command
    def put_if(self, key: str, value: V, version: int, ttl: float | None = None) -> int | None:
        """Compare and set: store a value only if the key has the given version. Return the new
        version, or None if the versions did not match.

        Args:
            version: the expected version. 0 means that the key must not exist.
            ttl: see `put`.
        """
        self._begin()
        if self._version_of(key) != version:
            return None
        return self._store(key, value, ttl)

    @command
    def delete(self, key: str, version: int | None = None) -> bool:
        """Delete a key, and return whether it was deleted.

        Args:
            version: if given, delete the key only if it has this version.
        """
        self._begin()
        found = self._version_of(key)
        if not found or version not in {None, found}:
            return False
        self._remove(key)
        return True

    @command
    def expire(self) -> float:
        """Remove expired keys, and return the log time. You rarely need this: every command does
        it, and readers and watchers call it when a key is due.
        """
        self._begin()
        return self._time

    def _begin(self) -> None:
        """Advance to the command's timestamp, and remove a batch of expired keys."""
        self._time = self.context.time
        for _ in range(EXPIRED_MAX):
            first = self._due.first()
            if first is None or self._items[first[1]][2] > self._time:
                return
            self._remove(first[1])

    def _version_of(self, key: str) -> int:
        """Return the version of a key, or 0 if it is absent or expired."""
        check_key(key)
        _, version, expires = self._items.get(key, (None, 0, math.inf))
        return version if expires > self._time else 0

    def _store(self, key: str, value: V, ttl: float | None) -> int:
        check_key(key)
        if value is None:
            raise ConfigError("None is no value of a map: it stands for a key that is not there")
        if ttl is not None and not 0 < ttl < math.inf:
            raise ConfigError(f"ttl is a number of seconds above 0, not {repr_of(ttl)}")
        expires = math.inf if ttl is None else self._time + ttl
        check_room(self, self._items, key, (value, self._version, expires))
        self._forget_time(key)
        version = self._note(key, value)
        self._items[key] = value, version, expires
        if ttl is not None:
            self._due[_place(expires, key)] = key
        return version

    def _remove(self, key: str) -> None:
        self._forget_time(key)
        del self._items[key]
        self._note(key, None)

    def _forget_time(self, key: str) -> None:
        expires = self._items[key][2] if key in self._items else math.inf
        if expires < math.inf:
            del self._due[_place(expires, key)]

    def _note(self, key: str, value: V | None) -> int:
        """Record a change for watchers, and return its version."""
        self._version += 1
        self._changes[self._version] = key, value
        is_deep = limits_at(self._trioraft.level).weighs_sorted_dicts
        self._changes_bytes += weigh((key, value), is_deep)
        while len(self._changes) > CHANGES_MAX or (
            self._changes_bytes > CHANGES_BYTES_MAX and len(self._changes) > 1
        ):
            oldest = self._changes.popitem()[1]
            # A change from a lower feature level may have been added with less weight.
            self._changes_bytes = max(0, self._changes_bytes - weigh(oldest, is_deep))
        return self._version

    def _trioraft_end_history(self, index: int, is_committed: bool) -> None:
        """Skip the versions that a lost history may have used. Called by the applier at the
        boundary after a restore or a forced recovery, whose log index is `index`.

        Args:
            is_committed: whether the lost history certainly had the same changes so far. If not,
                no earlier position is safe to resume from.
        """
        last: Any = self._version
        self._version = max(last, index - 1)
        if is_committed:
            self._note(_GAP, last)
        else:
            self._version += 1
            self._changes, self._changes_bytes = SortedDict(), 0

    # --- reads ------------------------------------------------------------------------------------

    async def get(self, key: str) -> V | None:
        """Return the value of a key, or None if it does not exist."""
        found = await self.find(key)
        return None if found is None else found[0]

    async def find(self, key: str) -> tuple[V, int] | None:
        """Return the value and version of a key, or None if it does not exist."""
        return await self._read(self._find, key)

    async def scan(
        self, prefix: str = "", after: str = "", limit: int = 100
    ) -> tuple[list[tuple[str, V, int]], str | None]:
        """Return a page of ``(key, value, version)`` in key order, and the cursor for the next
        page. The cursor is None after the last page.

        .. code-block:: python

            after: str | None = ""
            while after is not None:
                page, after = await users.scan("admin/", after)

        A page can be short or even empty although more keys follow. Each page is consistent in
        itself, but later pages reflect later states.

        Args:
            prefix: return only keys with this prefix.
            limit: the maximum number of keys, from 1 to 1000.
        """
        return await self._read(self._scan, prefix, after, limit)

    async def _read(
        self, ask: Callable[P, Awaitable[tuple[T, float]]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run a query that also returns the earliest expiry time of its keys. If that has passed,
        expire the keys and query again.
        """
        answer, expires = await ask(*args, **kwargs)
        if expires <= self._trioraft.time():
            with suppress(NotAllowedError):  # a read-only client gets the stale result
                await self.expire()
                answer, _ = await ask(*args, **kwargs)
        return answer

    @query
    def _find(self, key: str) -> tuple[tuple[V, int] | None, float]:
        if not self._version_of(key):
            return None, math.inf
        value, version, expires = self._items[key]
        return (value, version), expires

    @query
    def _scan(
        self, prefix: str, after: str, limit: int
    ) -> tuple[tuple[list[tuple[str, V, int]], str | None], float]:
        page, end = take_page(
            self, self._items, prefix, after, limit, lambda item: item[2] > self._time
        )
        rows = [(key, value, version) for key, (value, version, _) in page]
        return (rows, end), min((expires for _, (_, _, expires) in page), default=math.inf)

    @query
    def count(self) -> int:
        """Return the number of keys, which may include some that have just expired."""
        return len(self._items)

    @query
    def version(self) -> int:
        """Return the version of the last change, or 0 if there was none."""
        return self._version

    # --- changes ----------------------------------------------------------------------------------

    def watch(self, prefix: str = "", after: int | None = None) -> Watch[V]:
        """Return an endless iterator over the map's changes, in order: ``async for change in
        users.watch("admin/")``.

        To mirror the map, read `version`, then the keys, and then watch from that version. Changes
        between the two reads are delivered again, which is harmless.

        Args:
            prefix: report only keys with this prefix.
            after: start after this version. None starts with the next change.

        Raises:
            ChangesLostError: the watcher fell so far behind that the changes are no longer
                retained, or a restore or forced recovery has undone the change at its position.
            ConfigError: `after` is greater than the map's version.
            RaftError: as for any query.
        """
        return Watch(self, prefix, after)

    @query(level="stale")
    def _changes_after(
        self, version: int, prefix: str
    ) -> tuple[list[tuple[int, str, V | None]], int, int, float]:
        """Return a page of changes, the last version scanned, the map's version, and the next
        expiry time.
        """
        self._check_position(version)
        page: list[tuple[int, str, V | None]] = []
        size, size_max = 0, page_bytes_max(self)
        for count, (number, (key, value)) in enumerate(self._changes.items_from(version + 1), 1):
            if key != _GAP and key.startswith(prefix):
                size += logical_size((number, key, value))
                if page and size > size_max:
                    break
                page.append((number, key, value))
            version = number
            if size >= PAGE_BYTES or count == PAGE_MAX:
                break
        due = self._due.first()
        expires = math.inf if due is None else self._items[due[1]][2]
        return page, version, self._version, expires

    def _check_position(self, version: int) -> None:
        """Raise `ChangesLostError` unless the history continues directly after `version`."""
        if version >= self._version:
            return
        following = next(self._changes.items_from(version + 1), None)
        number, (key, value) = following or (self._version + 1, (None, None))
        if version != (value if key == _GAP else number - 1):
            raise ChangesLostError(
                f"the changes after version {version} are lost: the next one that is kept has"
                f" version {number}. Read the map again, and watch it from the version that it had"
                " before"
            )


def _place(expires: float, key: str) -> str:
    """Return a key's sort key in the expiry index."""
    return f"{expires:015.3f}{key}"


class Watch(Generic[V]):
    """An asynchronous iterator over the changes of a `Map`, for a single task."""

    def __init__(self, watched: Map[V], prefix: str, after: int | None) -> None:
        self._map, self._prefix, self._after = watched, prefix, after
        self._ready: deque[tuple[int, str, V | None]] = deque()
        self._has_begun = False
        self._newest = 0
        """The map's version in the most recent response."""
        self._shown = 0
        """The log index that `wait_change` last returned."""
        self._expires = math.inf
        self._ahead = 0.0
        """The estimated lead of the local clock over log time, in seconds."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[V]:
        """Return the next change.

        *Cancellation:* no change is lost: the next call returns it.
        """
        if self._after is None or not self._has_begun:
            newest = await self._map.version()
            if self._after is not None and self._after > newest:
                text = f"the last change of the map has version {newest}"
                raise ConfigError(f"{text}: cannot watch from version {self._after}")
            self._after, self._has_begun = newest if self._after is None else self._after, True
        while not self._ready:
            if self._after >= self._newest:
                await self._wait()
            answer = await self._map._changes_after(self._after, self._prefix)
            page, self._after, self._newest, self._expires = answer
            self._ready.extend(page)
        return Change(*self._ready.popleft())

    async def _wait(self) -> None:
        """Wait until the map may have changed, or until a key is due."""
        clock = self._map._trioraft
        with trio.move_on_after(max(0, self._expires - clock.time() + self._ahead)) as scope:
            self._shown = await self._map.wait_change(self._shown)
        if scope.cancelled_caught:
            try:
                log_time = await self._map.expire()
                self._ahead = clock.time() - log_time
            except NotAllowedError:
                self._ahead = math.inf  # a read-only client leaves expiry to others
            self._shown = await self._map.wait_change(self._shown)


_REPAIR: Final = "Open the group as an untyped Map to read it, or put a value that fits"


class _TypedMap(Typed, Map[V]):
    """What ``Map[Order]`` adds to `Map`."""

    put = encoding(Map.put, "value")
    put_if = encoding(Map.put_if, "value")

    async def find(self, key: str) -> tuple[V, int] | None:
        if (found := await super().find(key)) is None:
            return None
        plain, version = found
        return self._trioraft_values.decode(plain, key, version, _REPAIR), version

    async def scan(
        self, prefix: str = "", after: str = "", limit: int = 100
    ) -> tuple[list[tuple[str, V, int]], str | None]:
        rows, end = await super().scan(prefix, after, limit)
        decode = self._trioraft_values.decode
        return [(key, decode(plain, key, at, _REPAIR), at) for key, plain, at in rows], end

    def watch(self, prefix: str = "", after: int | None = None) -> Watch[V]:
        return _TypedWatch(self, prefix, after, self._trioraft_values)


for _name in ("find", "scan", "watch"):
    getattr(_TypedMap, _name).__doc__ = getattr(Map, _name).__doc__


class _TypedWatch(Watch[V]):
    """A watch that converts values. A change that does not fit is reported once, and skipped."""

    def __init__(self, watched: Map[V], prefix: str, after: int | None, values: Values) -> None:
        super().__init__(watched, prefix, after)
        self._values = values

    async def __anext__(self) -> Change[V]:
        version, key, plain = await super().__anext__()
        if plain is None:
            return Change(version, key, None)
        advice = f"To go on after this change, iterate again, or call watch(after={version})"
        return Change(version, key, self._values.decode(plain, key, version, advice))


class ShardedMap(Generic[V]):
    """A map that is partitioned over several groups. They commit in parallel, and their leaders can
    be on different nodes.

    `Cluster.create_sharded_map` and `Cluster.open_sharded_map`, which managers have too, return one
    over named groups. To use numbered groups, pass the shards:

    .. code-block:: python

        shards: list[Map[int]] = [Map() for _ in range(16)]
        for group_id, shard in enumerate(shards, 100):
            await manager.add_group(group_id, shard, members={1, 2, 3})
        store = ShardedMap(shards)

    A client passes proxies: ``ShardedMap([cluster.open(100 + n, Map) for n in range(16)])``. With
    those of blocking code, the methods block too. For typed values, open each shard as a
    ``Map[Order]``.

    **Never change the number or order of the shards**: they determine where each key is stored.
    Leaders and replicas may move freely. Each shard has its own versions, and changes in different
    shards are not ordered.
    """

    def __init__(self, shards: Sequence[Map[V]]) -> None:
        if not shards:
            raise ConfigError("a sharded map needs at least one shard")
        self.shards: Final = tuple(shards)
        if adapt := getattr(self.shards[0], "_trioraft_adapt", None):  # a blocking proxy
            adapt(self)

    def shard(self, key: str) -> Map[V]:
        """Return the shard that owns a key, for access to the full `Map` API."""
        # NB: CRC32, because `hash` of a string differs between processes.
        given: object = key
        if not isinstance(given, str):
            check_key(given)
        return self.shards[crc32(key.encode(errors="replace")) % len(self.shards)]

    async def get(self, key: str) -> V | None:
        """See `Map.get`."""
        return await self.shard(key).get(key)

    async def put(self, key: str, value: V, ttl: float | None = None) -> int:
        """See `Map.put`."""
        return await self.shard(key).put(key, value, ttl)

    async def delete(self, key: str) -> bool:
        """See `Map.delete`."""
        return await self.shard(key).delete(key)

    async def set_quota(self, bytes_max: int | None) -> None:
        """Give each shard an equal share of `bytes_max`; see `Map.set_quota`. A write is rejected
        when its own shard is full, even if others have room.

        *Cancellation:* some shards may have the new limit, as after an error. Call again.
        """
        check_quota(bytes_max)
        count = len(self.shards)
        for number, shard in enumerate(self.shards):
            await shard.set_quota(None if bytes_max is None else (bytes_max + number) // count)

    async def quota(self) -> dict[str, Any]:
        """Add up all shards; see `Map.quota`. If a shard has no limit, it is None."""
        quotas = [await shard.quota() for shard in self.shards]
        limits = [each["limit"] for each in quotas]
        used = sum(each["used"] for each in quotas)
        return {"used": used, "limit": None if None in limits else sum(limits)}

    async def scan(
        self, prefix: str = "", after: str = "", limit: int = 100
    ) -> tuple[list[tuple[str, V, int]], str | None]:
        """Return a page of the keys of all shards; see `Map.scan`."""
        # Sequential, because a nursery would not work on asyncio or in blocking code.
        pages = [await shard.scan(prefix, after, limit) for shard in self.shards]
        # Some shards may have more keys than they returned. Everything after the smallest cursor is
        # left for the next page.
        end = min((stop for _, stop in pages if stop is not None), default=None)
        rows = sorted(row for page, _ in pages for row in page if end is None or row[0] <= end)
        return (rows[:limit], rows[limit - 1][0]) if len(rows) > limit else (rows, end)
