"""`Map`, a sorted key-value store with expiry and watches.

**Versions** count the changes of a map, from 1. Each key carries the version of its last change.
Recent changes are part of the state (`_history`), so a watcher can resume on any replica. After a
restore or a forced recovery, they continue from the group's new log index.

**Expiry** uses log time, the timestamp that the leader assigns to each command. A key has expired
once a command with a later timestamp is applied, so all replicas agree. Log time stands still in an
idle map, so readers and watchers advance it: when the serving replica reports a key as due,
they call `expire` and read again. Below `TTL_LEVEL` it may not, so their own clock counts too.

**Commands take bounded time.** Each removes at most `EXPIRED_MAX` expired keys. The rest are
hidden, and stay in memory until later commands remove them.
"""

from __future__ import annotations

import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, ParamSpec, TypeVar

import trio

from .._errors import (
    ConditionFailedError,
    ConfigError,
    NotAllowedError,
    OutcomeUnknownError,
    WireError,
    check_seconds,
    repr_of,
)
from .._features import ABORT_LEVEL, MAP_LEVEL, TTL_LEVEL
from .._machine import ApplyContext
from ..group import ROUND_SECONDS, Postponed, in_thread_if_large
from ..replicated import (
    Body,
    Command,
    NotYet,
    SortedDict,
    Step,
    are_large,
    as_step,
    checked,
    command,
    logical_size,
    of_library,
    query,
    step,
)
from ..replicated.exchange import UNLOCKED
from ._batches import (
    BATCH_MAX,
    check_prefix,
    check_ttl,
    check_write,
    name_bad_value,
    take_items,
    take_keys,
)
from ._collections import (
    PAGE_BYTES,
    ChangesLostError,
    check_key,
    check_key_size,
    page_bytes_max,
    take_page,
)
from ._counter import COUNT_MAX
from ._history import (
    EXPIRY_TOPIC,
    GAP_TOPIC,
    KEY_TOPIC,
    Summary,
    end_history,
    read_page,
    record,
    trim,
    version_at,
)
from ._leases import (
    GRACE,
    LEASE_MAX,
    LEASE_MIN,
    check_holder_key,
    check_lease,
    keep_lease,
    release_lease,
)
from ._quota import WithQuota, check_growth, check_room
from ._values import Typed, encoding, specialize
from ._watch import TypedWatch, Watch

P = ParamSpec("P")
T = TypeVar("T")
V = TypeVar("V")

EXPIRED_MAX: Final = 50
"""The maximum number of expired keys that one command removes."""


# --- steps ----------------------------------------------------------------------------------------

# The commands and queries that the plain methods of `Map` stand for in a transaction. A read needs
# no call of `expire` here, because a step sees the log time of its transaction.


def _get_step(store: Map[Any], key: str) -> Step[Any]:
    # NB: `Map.get` calls `find`, so an override of that must not be bypassed.
    return step(store.find, key)._then(lambda found: None if found is None else found[0])


def _find_step(store: Map[Any], key: str) -> Step[Any]:
    def finish(result: tuple[Any, float]) -> Any:
        return result[0] and store._trioraft_decode({key: result[0]})[key]

    return step(store._find, key)._then(finish)


def _remaining_ttl_step(store: Map[Any], key: str) -> Step[Any]:
    return step(store._trioraft_ttl, key)._then(lambda result: result[0])


def _get_many_step(store: Map[Any], keys: Iterable[str]) -> Step[Any]:
    return _find_many_step(store, keys)._then(lambda found: {key: found[key][0] for key in found})


def _find_many_step(store: Map[Any], keys: Iterable[str]) -> Step[Any]:
    read = step(store._trioraft_find, take_keys("keys", keys))
    return read._then(lambda result: store._trioraft_decode(result[0]))


def _scan_step(store: Map[Any], prefix: str = "", after: str = "", limit: int = 100) -> Step[Any]:
    def finish(result: tuple[Any, float]) -> Any:
        rows, end = result[0]
        found = store._trioraft_decode({key: (value, version) for key, value, version in rows})
        return [(key, *item) for key, item in found.items()], end

    return step(store._scan, prefix, after, limit)._then(finish)


def _put_many_step(
    store: Map[Any], items: Mapping[str, Any], ttl: float | None = None
) -> Step[Any]:
    return _write_if_step(store, {}, take_items("items", items), (), ttl)


def _write_if_step(
    store: Map[Any],
    expected: Mapping[str, int],
    put: Mapping[str, Any] | None = None,
    delete: Iterable[str] = (),
    ttl: float | None = None,
) -> Step[Any]:
    items = take_items("put", {} if put is None else put)
    versions, keys = take_items("expected", expected), take_keys("delete", delete)
    check_write(versions, items, keys, ttl)
    items = store._trioraft_encode(items)
    name_bad_value(items)
    return step(store._trioraft_write, versions, items, keys, ttl)


# --- the map --------------------------------------------------------------------------------------


class Map(WithQuota, Generic[V]):
    """A key-value store, sorted by key. Keys are non-empty strings, and values are any serializable
    value except None.

    .. code-block:: python

        users = await cluster.create_group("users", Map)
        await users.put("ada", {"name": "Ada"})
        print(await users.get("ada"))

    A ``Map[Order]``, as in ``cluster.open("orders", Map[Order])`` or ``Map[Order]()``,
    converts its values at the caller. Writing a value that does not fit raises `WireError`, and
    reading one raises `StoredValueError`.

    Keys can expire: ``await sessions.put(token, user, ttl=3600)``. The log's time decides when, not
    the caller's clock. The commands of a subclass use the keys through `MapContents`.
    """

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (ChangesLostError, ConfigError)
    _trioraft_counted = ("_items",)
    _trioraft_added = (
        *("put_many", "write_if", "get_many", "find_many"),
        *("remaining_ttl", "ephemeral", "delete_prefix"),
    )
    _trioraft_holders: SortedDict[str, int] | None = None
    """The holder of each ephemeral key. A map that never had one lacks the attribute."""
    _trioraft_evicted: Summary | None = None
    _trioraft_floor = 0
    """After a restore, and until the next change, the version that this change must exceed."""

    if not TYPE_CHECKING:

        def __class_getitem__(cls, arguments):
            return specialize(super().__class_getitem__(arguments), Map, lambda: _TypedMap)

    def __init__(self) -> None:
        self._items: SortedDict[str, tuple[V, int, float]] = SortedDict()
        """Value, version and expiry time, by key."""
        self._due: SortedDict[str, str] = SortedDict()
        """The keys with a TTL, sorted by expiry time."""
        self._changes: SortedDict[int, tuple[Any, ...]] = SortedDict()
        """The change history, by version."""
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
            ttl: seconds until the key expires, or None for no expiry. `replace` keeps the expiry.

        Raises:
            QuotaExceededError: the map would exceed its quota. The key is unchanged.
        """
        self._begin()
        return self._store(key, value, ttl)

    @checked(key=check_key_size)
    @command
    def put_if(self, key: str, value: V, version: int, ttl: float | None = None) -> int | None:
        """Compare and set: store a value only if the key has the given version. Return the new
        version, or None if the versions did not match. In a transaction, the other steps then still
        take effect, unless you use `Step.or_abort`.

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
        """Delete a key, and return whether it was deleted. For a transaction that must abort
        otherwise, use `Step.or_abort`.

        Args:
            version: if given, delete the key only if it has this version.
        """
        self._begin()
        found = self._version_of(key)
        if not found or version not in {None, found}:
            return False
        self._remove(key)
        return True

    @of_library(TTL_LEVEL, is_operation=False)
    @command
    def replace(self, key: str, value: V, version: int | None = None) -> int | None:
        """Change the value of an existing key, and keep its expiry. Return the new version, or None
        if nothing was changed. For a transaction that must abort then, use `Step.or_abort`.

        Args:
            version: if given, change the key only if it has this version.

        Raises:
            QuotaExceededError: the map would exceed its quota. The key is unchanged.
            VersionError: a member of the group runs a release of trioraft without this method.
        """
        check_key(key)
        check_write({}, {key: value}, [], None)
        self._begin()
        return replace_value(self, key, value) if has_key(self, key, version) else None

    @of_library(TTL_LEVEL, is_operation=False)
    @checked(key=check_key_size)
    @command
    def increment(self, key: str, amount: int = 1, ttl: float | None = None) -> int:
        """Atomically add `amount`, which may be negative, to the integer under a key, and return
        the sum. A missing key counts as 0. An existing key keeps its expiry.

        Args:
            ttl: seconds until the key expires, if this call creates it.

        Raises:
            ConfigError: `amount` or the value is not an integer, or the sum would overflow 64 bits.
            QuotaExceededError: the map would exceed its quota.
            VersionError: a member of the group runs a release of trioraft without this method.
        """
        check_ttl(ttl)
        if type(amount) is not int:
            raise ConfigError(f"the amount must be an integer, not a {type(amount).__name__}")
        self._begin()
        exists = self._version_of(key)
        value: Any = self._items[key][0] if exists else 0
        if type(value) is not int:
            raise ConfigError(
                f"cannot increment key {repr_of(key)}, whose value is not an integer: put an"
                " integer there, or use another key"
            )
        total: Any = value + amount
        if abs(total) > COUNT_MAX:
            raise ConfigError(f"adding {repr_of(amount)} to key {repr_of(key)} overflows 64 bits")
        if exists:
            replace_value(self, key, total)
        else:
            self._store(key, total, ttl)
        return value + amount

    @of_library(TTL_LEVEL, is_operation=False)
    @command
    def touch(self, key: str, ttl: float | None, version: int | None = None) -> bool:
        """Set the expiry of an existing key, and return whether it was set. The key keeps its
        version, and watchers get no change. As a step, this supports `Step.or_abort`.

        Args:
            ttl: seconds from now, or None for no expiry.
            version: if given, touch the key only if it has this version.

        Raises:
            VersionError: a member of the group runs a release of trioraft without this method.
        """
        check_ttl(ttl)
        self._begin()
        if is_found := has_key(self, key, version):
            set_expiry(self, key, ttl)
        return is_found

    @command
    def expire(self) -> float:
        """Remove up to 50 expired keys, and return the log time. You rarely need this: every
        command does it, and readers and watchers call it when a key is due.

        A client without the ``command`` right cannot. Its reads omit expired keys, but its watches
        report an expiry only after another caller's command.
        """
        self._begin()
        self._trioraft.replica.notify(context_of(self).index, EXPIRY_TOPIC)
        return self._time

    @as_step(_put_many_step)
    async def put_many(self, items: Mapping[str, V], ttl: float | None = None) -> int:
        """Store up to 1,000 keys atomically, and return the last version. The keys get consecutive
        versions, in the order of `items`. After an error, none of them is stored.

        Args:
            ttl: see `put`. It applies to each key.

        Raises:
            ConfigError: a key, a value or `ttl` is invalid, or there are too many keys.
            EntryTooLargeError: together, they exceed the group's `entry_bytes_max`.
            QuotaExceededError: the map would exceed its quota.
            VersionError: a member of the group runs a release of trioraft without this method.

        *Cancellation:* the keys may still be stored, all or none.
        """
        return await write_batch(self, "Map.put_many", {}, take_items("items", items), [], ttl) or 0

    @as_step(_write_if_step)
    async def write_if(
        self,
        expected: Mapping[str, int],
        put: Mapping[str, V] | None = None,
        delete: Iterable[str] = (),
        ttl: float | None = None,
    ) -> int | None:
        """Compare and write: if all keys in `expected` have their versions, atomically store and
        delete up to 1,000 keys. Return the map's version after that, or None if a version did not
        match and nothing was written. In a transaction, the other steps then still take effect,
        unless you use `Step.or_abort`. `put_many` lists the errors.

        Args:
            expected: up to 1,000 keys with their versions. 0 means that the key must not exist.
            put: the keys to store. They get their versions after the deleted ones.
            delete: the keys to delete, none of which may be in `put`. Missing keys are ignored.
            ttl: see `put`. It applies to each key in `put`.

        *Cancellation:* the write may still happen, as a whole.
        """
        items = take_items("put", {} if put is None else put)
        versions, keys = take_items("expected", expected), take_keys("delete", delete)
        return await write_batch(self, "Map.write_if", versions, items, keys, ttl)

    @of_library(MAP_LEVEL, is_operation=False)
    @command
    def _trioraft_write(
        self, expected: dict[str, int], put: dict[str, Any], delete: list[str], ttl: float | None
    ) -> int | None:
        # Checked again, because any program can send this command.
        expected, put = take_items("expected", expected), take_items("put", put)
        delete = take_keys("delete", delete)
        check_write(expected, put, delete, ttl)
        self._begin()
        if any(self._version_of(key) != version for key, version in expected.items()):
            return None
        delete = [key for key in dict.fromkeys(delete) if self._version_of(key)]
        check_batch_room(self, put, delete)
        items, index = self._items, context_of(self).index
        for key in delete:
            self._forget_time(key)
            del items[key]
            record(self, key, None, index)
        if self._due:
            for key in put:
                self._forget_time(key)
        expires = math.inf if ttl is None else self._time + ttl
        for key, value in put.items():
            items[key] = value, record(self, key, value, index), expires
        if ttl is not None:
            for key in put:
                schedule(self, key, expires)
        trim(self, max(1, len(put) + len(delete)))
        return self._version

    async def delete_prefix(self, prefix: str) -> int:
        """Delete all keys with a prefix, and return their number. Each command deletes up to 1,000,
        in key order, so **the whole is not atomic**, and cannot be a step of a transaction.

        Raises:
            ConfigError: `prefix` is empty.
            VersionError: a member of the group runs a release of trioraft without this method.

        *Cancellation:* some keys may be left, as after an error. Call again.
        """
        check_prefix(prefix)
        await require_level(self, "Map.delete_prefix", TTL_LEVEL)
        total, has_more = 0, True
        while has_more:
            count, has_more = await self._trioraft_delete_prefix(prefix)
            total += count
        return total

    @of_library(TTL_LEVEL, is_operation=False)
    @command
    def _trioraft_delete_prefix(self, prefix: str) -> tuple[int, bool]:
        """Return how many unexpired keys were deleted, and whether more keys may follow."""
        check_prefix(prefix)
        self._begin()
        count = size = 0
        for key, (_, _, expires) in [*islice(self._items.items_from(prefix), BATCH_MAX)]:
            if not key.startswith(prefix) or size >= PAGE_BYTES:
                break
            self._remove(key)
            count, size = count + (expires > self._time), size + len(key)
        following = next(self._items.items_from(prefix), None)
        return count, following is not None and following[0].startswith(prefix)

    # --- ephemeral keys ---------------------------------------------------------------------------

    @asynccontextmanager
    async def ephemeral(self, key: str, value: V, *, ttl: float = 10.0) -> AsyncIterator[int]:
        """Store a key while the block runs, and yield its version. The key is renewed three times
        per `ttl`, which watchers do not see, and deleted at the end. After a crash, it expires.

        It overwrites an existing key, so **it is not a lock**. `replace` and `increment` change the
        value meanwhile. Any other write takes the key away, which the next renewal notices.

        Args:
            ttl: from 1 to 86,400 seconds; see `Semaphore.hold`.

        Raises:
            LeaseLostError: the key was overwritten or deleted, or could not be renewed in time. The
                block was cancelled, or finished too late.
            QuotaExceededError: the map would exceed its quota. The block did not run.
            VersionError: a member of the group runs a release of trioraft without this method.

        *Cancellation:* deletes the key. If the group does not respond within a second, it expires.
        """
        check_key(key)
        check_seconds("ttl", ttl, LEASE_MIN, LEASE_MAX)
        put = await in_thread_if_large(self._trioraft_encode, {key: value})
        await in_thread_if_large(name_bad_value, put)
        await require_level(self, "Map.ephemeral", TTL_LEVEL)
        async with hold_key(self, key, put[key], ttl) as version:
            yield version

    @of_library(TTL_LEVEL, is_operation=False)
    @checked(key=check_key_size, ttl=check_lease, holder=check_holder_key)
    @command
    def _trioraft_hold(self, key: str, value: Any, ttl: float, holder: int) -> int:
        self._begin()
        version = self._store(key, value, ttl)
        if self._trioraft_holders is None:
            self._trioraft_holders = SortedDict()
        self._trioraft_holders[key] = holder
        return version

    @of_library(TTL_LEVEL, is_operation=False)
    @checked(ttl=check_lease, holder=check_holder_key)
    @command
    def _trioraft_renew(self, key: str, holder: int, ttl: float) -> bool:
        self._begin()
        if is_held := holder_of(self, key) == holder:
            set_expiry(self, key, ttl)
        return is_held

    @of_library(TTL_LEVEL, is_operation=False)
    @checked(holder=check_holder_key)
    @command
    def _trioraft_release(self, key: str, holder: int) -> None:
        self._begin()
        if holder_of(self, key) == holder:
            self._remove(key)

    # --- the commands behind `Step.or_abort` ------------------------------------------------------

    @of_library(ABORT_LEVEL, is_operation=False)
    @checked(key=check_key_size)
    @command
    def _trioraft_put_or_abort(
        self, key: str, value: V, version: int, ttl: float | None = None
    ) -> int:
        stored: int | None = Map.put_if.body.function(self, key, value, version, ttl)
        if stored is None:
            raise ConditionFailedError(key, version, self._version_of(key))
        return stored

    @of_library(ABORT_LEVEL, is_operation=False)
    @command
    def _trioraft_delete_or_abort(self, key: str, version: int | None = None) -> bool:
        if not Map.delete.body.function(self, key, version):
            raise ConditionFailedError(key, version, self._version_of(key))
        return True

    @of_library(ABORT_LEVEL, is_operation=False)
    @command
    def _trioraft_write_or_abort(
        self, expected: dict[str, int], put: dict[str, Any], delete: list[str], ttl: float | None
    ) -> int:
        written: int | None = Map._trioraft_write.body.function(self, expected, put, delete, ttl)
        if written is None:
            key = next(key for key in expected if self._version_of(key) != expected[key])
            raise ConditionFailedError(key, expected[key], self._version_of(key))
        return written

    @of_library(ABORT_LEVEL, is_operation=False)
    @command
    def _trioraft_replace_or_abort(self, key: str, value: V, version: int | None = None) -> int:
        stored: int | None = Map.replace.body.function(self, key, value, version)
        if stored is None:
            raise ConditionFailedError(key, version, self._version_of(key))
        return stored

    @of_library(ABORT_LEVEL, is_operation=False)
    @command
    def _trioraft_touch_or_abort(
        self, key: str, ttl: float | None, version: int | None = None
    ) -> bool:
        if not Map.touch.body.function(self, key, ttl, version):
            raise ConditionFailedError(key, version, self._version_of(key))
        return True

    _trioraft_aborting: ClassVar[dict[Body, Command[..., Any]]] = {
        put_if.body: _trioraft_put_or_abort,
        delete.body: _trioraft_delete_or_abort,
        replace.body: _trioraft_replace_or_abort,
        touch.body: _trioraft_touch_or_abort,
        _trioraft_write.body: _trioraft_write_or_abort,
    }
    """By the body that each replaces. They take the same arguments."""

    # --- parts of commands ------------------------------------------------------------------------

    def _begin(self) -> None:
        """Advance to the command's timestamp, and remove a batch of expired keys."""
        self._time = context_of(self).time
        if not self._due:
            return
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
        if self._trioraft.state.quota is not None:
            check_room(self, self._items, key, (value, self._version, expires))
        if self._due:
            self._forget_time(key)
        version = self._note(key, value)
        self._items[key] = value, version, expires
        if ttl is not None:
            schedule(self, key, expires)
        return version

    def _remove(self, key: str) -> None:
        self._forget_time(key)
        del self._items[key]
        self._note(key, None)

    def _forget_time(self, key: str) -> None:
        expires = self._items[key][2] if key in self._items else math.inf
        if expires < math.inf:
            del self._due[due_key(expires, key)]
            if self._trioraft_holders and key in self._trioraft_holders:
                del self._trioraft_holders[key]

    def _note(self, key: str, value: V | None) -> int:
        """Record a change for watchers, and return its version."""
        version = record(self, key, value, context_of(self).index)
        trim(self)
        return version

    def _trioraft_end_history(self, index: int, is_committed: bool) -> None:
        """Skip the versions that a lost history may have used. Called by the applier at the
        boundary after a restore or a forced recovery, whose log index is `index`.

        Args:
            is_committed: whether the lost history certainly had the same changes so far. If not,
                no earlier position is safe to resume from.
        """
        end_history(self, index, is_committed)

    # --- reads ------------------------------------------------------------------------------------

    @as_step(_get_step)
    async def get(self, key: str) -> V | None:
        """Return the value of a key, or None if it does not exist."""
        found = await self.find(key)
        return None if found is None else found[0]

    @as_step(_find_step)
    async def find(self, key: str) -> tuple[V, int] | None:
        """Return the value and version of a key, or None if it does not exist."""
        return await self._read(self._find, key)

    @as_step(_get_many_step)
    async def get_many(self, keys: Iterable[str]) -> dict[str, V]:
        """Return the values of up to 1,000 keys at one moment. Missing keys are left out.

        Raises:
            ConfigError: a key is invalid, there are too many, or together with their values they
                exceed the group's `entry_bytes_max` (or 1 MiB, if that is more).
            VersionError: a member of the group runs a release of trioraft without this method.

        *Cancellation:* has no side effects.
        """
        found = await find_batch(self, "Map.get_many", keys)
        return {key: value for key, (value, _) in found.items()}

    @as_step(_find_many_step)
    async def find_many(self, keys: Iterable[str]) -> dict[str, tuple[V, int]]:
        """Like `get_many`, but return each value with its version, for use with `write_if`."""
        return await find_batch(self, "Map.find_many", keys)

    @as_step(_scan_step)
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

    @as_step(_remaining_ttl_step)
    async def remaining_ttl(self, key: str) -> float | None:
        """Return the seconds until a key expires: `math.inf` if it has no ttl, and None if it does
        not exist. While a member runs an earlier release, this needs the ``command`` right.
        """
        calls = self._trioraft
        if calls.state.level < TTL_LEVEL:  # a new client or replica does not know the level yet
            group = calls.check("remaining_ttl")
            group.loop_guard.check("Map.remaining_ttl")
            await group.retry(group.read_barrier)
        if calls.state.level >= TTL_LEVEL:
            return await self._read(self._trioraft_ttl, key)
        now = await self.expire()
        found, expires = await self._find(key)
        return None if found is None else seconds_until(expires, now)

    async def _read(
        self, ask: Callable[P, Awaitable[tuple[T, float]]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run a query that also returns the earliest expiry time of its keys. If that has passed,
        expire the keys and query again.
        """
        answer, expires = await ask(*args, **kwargs)
        if expires == math.inf:
            return answer
        calls, name = self._trioraft, getattr(ask, "__qualname__", "")
        reports_due = calls.state.level >= TTL_LEVEL and name in BY_QUERY
        if expires <= (DUE if reports_due else calls.time()):
            try:
                await self.expire()
                answer, _ = await ask(*args, **kwargs)
            except NotAllowedError:
                if reports_due:
                    answer = await self._trioraft_unexpired(name, [*args], kwargs)
        return answer

    @query
    def _find(self, key: str) -> tuple[tuple[V, int] | None, float]:
        return find(self, logged_time(self), key)

    @of_library(MAP_LEVEL, is_operation=False)
    @query
    def _trioraft_find(self, keys: list[str]) -> tuple[dict[str, tuple[Any, int]], float]:
        return find_many(self, logged_time(self), keys)

    @query
    def _scan(
        self, prefix: str, after: str, limit: int
    ) -> tuple[tuple[list[tuple[str, V, int]], str | None], float]:
        return scan(self, logged_time(self), prefix, after, limit)

    @of_library(TTL_LEVEL, is_operation=False)
    @query
    def _trioraft_ttl(self, key: str) -> tuple[float | None, float]:
        return remaining_ttl(self, logged_time(self), key)

    @of_library(TTL_LEVEL, is_operation=False)
    @query
    def _trioraft_unexpired(self, name: str, args: list[Any], kwargs: dict[str, Any]) -> Any:
        """Repeat a read without the keys that are due, for a caller that may not call `expire`."""
        if name not in BY_QUERY:
            raise ConfigError(f"{repr_of(name)} is not a read of a map")
        return BY_QUERY[name](self, estimate(self), *args, **kwargs)[0]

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

        The map retains its last 4,096 changes, up to 4 MiB. A watch can resume from an older
        version if its prefix has been quiet since. The map tracks that in 256 key ranges, by the
        first 64 bytes of a key, so it may confuse a prefix with busy neighbors.

        Args:
            prefix: report only keys with this prefix.
            after: start after this version. With None, the watch starts at about the time of this
                call, and before later writes through this object. Await `Watch.start` if it must
                not miss another caller's change that follows immediately. Otherwise, a client that
                cannot reach the group within its `patience` starts at the first iteration, and a
                lagging member may report slightly older changes.

        Iterating raises:

        - ChangesLostError: changes under the prefix may no longer be retained, or a restore or
          forced recovery has undone the change at the watcher's position.
        - ConfigError: `after` is greater than the map's version.
        - NotLeaderError: this member has had no leader for 10 seconds, or this client has found
          none within its `patience`. No change is lost: iterate again to keep waiting.
        - RaftError: as for any query.
        """
        return Watch(self, prefix, after)

    @query(level="stale")
    def _changes_after(
        self, version: int, prefix: str
    ) -> tuple[list[tuple[int, str, V | None]], int, int, float]:
        """Return a page of changes, the last version scanned, the map's version, and the next
        expiry time.
        """
        page, scanned = read_page(self, version, prefix, page_bytes_max(self))
        return page, scanned, self._version, next_expiry(self)

    @of_library(MAP_LEVEL, is_operation=False)
    @query(level="stale")
    def _trioraft_changes(
        self,
        version: int,
        prefix: str,
        now: float | None,
        expired_at: float,
        trioraft_quiet: int | None,
    ) -> tuple[list[tuple[int, str, Any]], int, float]:
        """Wait for a page of changes. Return it, the last version scanned, and the next expiry
        time.

        Args:
            now: the caller's estimate of log time, or None if it may not call `expire`. From
                `TTL_LEVEL` on, this replica uses its own.
            expired_at: the log time of the caller's last `expire`, which this replica may lack.
            trioraft_quiet: after a sleep, a version up to which nothing changed under the prefix.
        """
        page, scanned = read_page(
            self, max(version, trioraft_quiet or 0), prefix, page_bytes_max(self)
        )
        # Nothing can expire in a locked map, and each attempt would take a place in its line.
        is_locked = self._trioraft.replica.lock()[0] is not None
        expires = next_expiry(self) if self._time >= expired_at and not is_locked else math.inf
        if now is not None and expires < math.inf and self._trioraft.state.level >= TTL_LEVEL:
            now = estimate(self)
            expires = DUE if expires <= now else expires
        left = math.inf if now is None else expires - now
        is_soon = left <= ROUND_SECONDS
        # After a sleep, `now` is outdated, and the next round would not know the skipped versions.
        has_news = trioraft_quiet is not None and (is_soon or scanned > version)
        if page or scanned < self._version or left <= 0 or has_news:
            return page, scanned, expires
        raise NotYet(
            GAP_TOPIC,
            *[UNLOCKED] * is_locked,
            prefix=KEY_TOPIC + prefix,
            line=None if now is None else EXPIRY_TOPIC,
            timeout=max(left, 0.001) if is_soon else None,  # log time counts milliseconds
        )

    @of_library(MAP_LEVEL, is_operation=False)
    @query
    def _trioraft_version_at(self, version: int, index: int) -> int:
        return version_at(self, version, index)

    # --- typed values -----------------------------------------------------------------------------

    def _trioraft_encode(self, items: dict[str, Any]) -> dict[str, Any]:
        return items

    def _trioraft_decode(self, found: dict[str, tuple[Any, int]]) -> dict[str, tuple[V, int]]:
        return found


REPAIR: Final = "Open the group as an untyped Map to read it, or put a value that fits"


class _TypedMap(Typed, Map[V]):
    """What ``Map[Order]`` adds to `Map`."""

    put = encoding(Map.put, "value")
    put_if = encoding(Map.put_if, "value")
    replace = encoding(Map.replace, "value")
    increment = encoding(Map.increment, "amount")  # rejects a type that an integer does not fit

    @as_step(_find_step)
    async def find(self, key: str) -> tuple[V, int] | None:
        if (found := await super().find(key)) is None:
            return None
        plain, version = found
        decode = self._trioraft_values.decode
        return await in_thread_if_large(decode, plain, key, version, REPAIR), version

    @as_step(_scan_step)
    async def scan(
        self, prefix: str = "", after: str = "", limit: int = 100
    ) -> tuple[list[tuple[str, V, int]], str | None]:
        rows, end = await super().scan(prefix, after, limit)
        decode = self._trioraft_values.decode

        def decode_rows(page: list[tuple[str, Any, int]]) -> list[tuple[str, V, int]]:
            return [(key, decode(plain, key, at, REPAIR), at) for key, plain, at in page]

        return await in_thread_if_large(decode_rows, rows), end

    def watch(self, prefix: str = "", after: int | None = None) -> Watch[V]:
        return TypedWatch(self, prefix, after, self._trioraft_values)

    def _trioraft_encode(self, items: dict[str, Any]) -> dict[str, Any]:
        encode = self._trioraft_values.encode
        return {key: encode(value, f"items[{repr_of(key)}]") for key, value in items.items()}

    def _trioraft_decode(self, found: dict[str, tuple[Any, int]]) -> dict[str, tuple[V, int]]:
        decode = self._trioraft_values.decode
        return {key: (decode(plain, key, at, REPAIR), at) for key, (plain, at) in found.items()}


for _name in ("find", "scan", "watch"):
    getattr(_TypedMap, _name).__doc__ = getattr(Map, _name).__doc__


# --- at the caller: several keys ------------------------------------------------------------------

# The rest are functions, because a new method could collide with one of a subclass.


async def require_level(store: Map[Any], name: str, level: int = MAP_LEVEL) -> None:
    """Check the feature level here, so that the error names the public method."""
    calls = store._trioraft
    if calls.state.level < level:
        group = calls.check(name)
        group.loop_guard.check(name)
        await calls.caller.negotiator.require_level(group, level, name)


async def write_batch(
    store: Map[Any],
    name: str,
    expected: dict[str, int],
    put: dict[str, Any],
    delete: list[str],
    ttl: float | None,
) -> int | None:
    check_write(expected, put, delete, ttl)
    if isinstance(store, Typed) and are_large((), put):
        return await _write_large(store, name, (expected, put, delete, ttl))
    put = store._trioraft_encode(put)
    await require_level(store, name)
    try:
        return await store._trioraft_write(expected, put, delete, ttl)
    except WireError:
        await in_thread_if_large(name_bad_value, put)
        raise


async def _write_large(store: Map[Any], name: str, arguments: tuple[Any, ...]) -> int | None:
    """Convert the values in a worker thread, in line with the object's other commands."""
    put: dict[str, Any] = {}

    def convert(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        put.update(encoded := store._trioraft_encode(args[1]))
        return (args[0], encoded, *args[2:]), kwargs, None

    await require_level(store, name)
    calls = store._trioraft
    try:
        version: int | None = await calls.caller.propose(
            calls.check(name), type(store)._trioraft_write, arguments, {}, convert
        )
    except WireError:
        await in_thread_if_large(name_bad_value, put)
        raise
    return version


async def find_batch(store: Map[V], name: str, keys: Iterable[str]) -> dict[str, tuple[V, int]]:
    wanted = take_keys("keys", keys)
    await require_level(store, name)
    found = await store._read(store._trioraft_find, wanted)
    return (
        await in_thread_if_large(store._trioraft_decode, found)
        if isinstance(store, Typed)
        else found
    )


# --- at the caller: ephemeral keys ----------------------------------------------------------------

# The map stores a random holder id with the key. Unlike the key's version, it survives
# `Map.replace`, and is known even if the response to the first write is lost.


_HOLDERS: Final = random.SystemRandom()


@asynccontextmanager
async def hold_key(store: Map[Any], key: str, plain: Any, ttl: float) -> AsyncIterator[int]:
    """Keep a key in the map while the block runs, and yield its first version."""
    holder = _HOLDERS.getrandbits(63)
    renew = partial(store._trioraft_renew, key, holder, ttl)
    delete = partial(store._trioraft_release, key, holder)
    sent, version = trio.current_time(), 0
    try:
        # After a slow response, too little of the lease is left to rely on.
        while not version or trio.current_time() >= sent + ttl / 2:
            sent = trio.current_time()
            if not (version and await renew()):
                version = await store._trioraft_hold(key, plain, ttl, holder)
    except (trio.Cancelled, OutcomeUnknownError):
        await release_lease(delete, GRACE)  # noqa: ASYNC102  # shielded
        raise
    release_timeout = GRACE
    try:
        async with keep_lease(f"the ephemeral key {repr_of(key)}", ttl, sent, renew):
            yield version
        release_timeout = ttl
    finally:
        await release_lease(delete, release_timeout)  # noqa: ASYNC102  # shielded


# --- on a replica: writes -------------------------------------------------------------------------


def context_of(store: Map[Any]) -> ApplyContext:
    """Return `store.context`, without the cost of creating it."""
    running = store._trioraft.replica.running
    return (running and running.context) or store.context


def has_key(store: Map[Any], key: str, version: int | None) -> bool:
    """Whether a key exists, with this version if one is given."""
    found = store._version_of(key)
    if version is not None:
        check_write({key: version}, {}, [], None)
    return bool(found) and version in (None, found)


def holder_of(store: Map[Any], key: str) -> int | None:
    holders = store._trioraft_holders
    return holders.get(key) if holders and store._version_of(key) else None


def replace_value(store: Map[Any], key: str, value: Any) -> int:
    _, version, expires = store._items[key]
    check_room(store, store._items, key, (value, version, expires))
    version = store._note(key, value)
    store._items[key] = value, version, expires
    return version


def set_expiry(store: Map[Any], key: str, ttl: float | None) -> None:
    value, version, before = store._items[key]
    expires = math.inf if ttl is None else store._time + ttl
    if ttl is None:
        store._forget_time(key)
    elif before < math.inf:
        del store._due[due_key(before, key)]
    store._items[key] = value, version, expires
    if expires < before:
        schedule(store, key, expires)
    elif ttl is not None:
        store._due[due_key(expires, key)] = key  # no watcher has to wake earlier


def check_batch_room(store: Map[Any], put: dict[str, Any], delete: list[str]) -> None:
    """Like `check_room`, for the net growth of a write of several keys."""
    if store._trioraft.state.quota is None:
        return
    items = store._items
    growth = sum(items._growth(key, (value, 0, math.inf)) for key, value in put.items())
    growth -= sum(logical_size(key) + logical_size(items[key]) for key in delete)
    check_growth(store, growth)


def schedule(store: Map[Any], key: str, expires: float) -> None:
    """Add a key to the expiry index, and wake a watcher if it is the next to expire."""
    place = due_key(expires, key)
    store._due[place] = key
    if store._trioraft.replica.parking is not None and store._due.first() == (place, key):
        store._trioraft.replica.notify(context_of(store).index, EXPIRY_TOPIC)


def next_expiry(store: Map[Any]) -> float:
    due = store._due.first()
    return math.inf if due is None else store._items[due[1]][2]


def due_key(expires: float, key: str) -> str:
    """Return a key's sort key in the expiry index."""
    return f"{expires:015.3f}{key}"


# --- on a replica: reads --------------------------------------------------------------------------

# Each read hides the keys that have expired at `now`, and also returns the earliest expiry time of
# the others. Only a query may use `estimate`'s clock: commands and steps have their entry's time.


DUE: Final = -math.inf
"""Replaces an expiry time that has passed by the replica's estimate. It is in the past by any
clock, so callers of earlier releases understand it too.
"""

_MISSING: Final[tuple[Any, int, float]] = (None, 0, -math.inf)
"""An item that counts as expired."""


def logged_time(store: Map[Any]) -> float:
    """Return the time of the running command or step, and in a query that of the last command."""
    running = store._trioraft.replica._running
    return store._time if running is None or running.context is None else running.context.time


def estimate(store: Map[Any]) -> float:
    """Like `logged_time`, but a query gets this replica's estimate of the log's time."""
    group, replica = store._trioraft.group, store._trioraft.replica
    if _is_logged(store):
        return logged_time(store)
    # One reading per query. A test cluster records it, and sets it to repeat the query.
    if group is not None and (replica.local is None or replica.local[0] is not replica._running):
        replica.local = replica._running, group.time()
    return store._time if replica.local is None else max(store._time, float(replica.local[1]))


def _is_logged(store: Map[Any]) -> bool:
    running = store._trioraft.replica._running
    return running is not None and running.context is not None


def _or_due(store: Map[Any], expires: float) -> float:
    return DUE if expires < math.inf and expires <= estimate(store) else expires


def find(store: Map[Any], now: float, key: str) -> tuple[tuple[Any, int] | None, float]:
    check_key(key)
    value, version, expires = store._items.get(key, _MISSING)
    return ((value, version), _or_due(store, expires)) if expires > now else (None, math.inf)


def remaining_ttl(store: Map[Any], now: float, key: str) -> tuple[float | None, float]:
    found, expires = find(store, now, key)
    return None if found is None else seconds_until(expires, estimate(store)), expires


def seconds_until(expires: float, now: float) -> float:
    return max(0.0, round(expires - now, 3))  # log time counts milliseconds


def find_many(
    store: Map[Any], now: float, keys: list[str]
) -> tuple[dict[str, tuple[Any, int]], float]:
    found: dict[str, tuple[Any, int]] = {}
    earliest, room = math.inf, page_bytes_max(store)
    long_room = room - PAGE_BYTES // 2
    for key in dict.fromkeys(take_keys("keys", keys)):
        value, version, expires = store._items.get(key, _MISSING)
        if expires <= now:
            continue
        room -= logical_size((key, value, version))
        if found and room < 0:
            raise ConfigError(
                f"these keys and their values exceed {page_bytes_max(store)} bytes: read fewer"
                " of them in one call"
            )
        if room < long_room and store._trioraft.replica.may_postpone and not _is_logged(store):
            raise Postponed  # many values, each too small to move the group to a thread
        found[key], earliest = (value, version), min(earliest, expires)
    return found, _or_due(store, earliest)


def scan(
    store: Map[Any], now: float, prefix: str, after: str, limit: int
) -> tuple[tuple[list[tuple[str, Any, int]], str | None], float]:
    page, end = take_page(store, store._items, prefix, after, limit, lambda item: item[2] > now)
    rows = [(key, value, version) for key, (value, version, _) in page]
    earliest = min((expires for _, (_, _, expires) in page), default=math.inf)
    return (rows, end), _or_due(store, earliest)


BY_QUERY: Final[dict[str, Callable[..., tuple[Any, float]]]] = {
    "Map._find": find,
    "Map._scan": scan,
    "Map._trioraft_find": find_many,
    "Map._trioraft_ttl": remaining_ttl,
}
