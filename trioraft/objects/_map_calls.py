"""The caller's side of the `Map` methods that convert values and check the feature level."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .._errors import WireError
from .._features import MAP_LEVEL
from ..group import in_thread
from ..replicated import are_large
from ._batches import check_write, name_bad_value, take_keys
from ._values import Typed, decode_anywhere

if TYPE_CHECKING:
    from ._map import Map

V = TypeVar("V")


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
        await check_values(put)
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
        await check_values(put)
        raise
    return version


async def check_values(put: dict[str, Any]) -> None:
    if are_large((), put):
        await in_thread(partial(name_bad_value, put))
    else:
        name_bad_value(put)


async def find_batch(store: Map[V], name: str, keys: Iterable[str]) -> dict[str, tuple[V, int]]:
    wanted = take_keys("keys", keys)
    await require_level(store, name)
    found = await store._read(store._trioraft_find, wanted)
    return (
        await decode_anywhere(store._trioraft_decode, found) if isinstance(store, Typed) else found
    )
