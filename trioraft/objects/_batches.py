"""Argument checks for the calls of a `Map` that take several keys."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final

from .._errors import ConfigError, WireError, repr_of
from ..replicated import DEPTH_MAX, pack, with_advice, without_numpy
from ._collections import KEY_BYTES_MAX, check_key, check_key_size

BATCH_MAX: Final = 1000
"""The maximum number of keys that one call reads, compares or changes."""


def take_keys(name: str, keys: object, limit: int = BATCH_MAX) -> list[str]:
    """Return the keys in the argument `name`, or raise `ConfigError`."""
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise ConfigError(f"`{name}` must be a list or other iterable of keys, not {repr_of(keys)}")
    found = [*islice(keys, limit + 1)]
    if len(found) > limit:
        raise ConfigError(f"`{name}` has more than {limit} keys: split it over several calls")
    # NB: these scans run in C. The checks of single keys only produce the message.
    if {*map(type, found)} - {str} or "" in found or sum(map(len, found)) > KEY_BYTES_MAX // 4:
        for key in found:
            check_key(key)
            check_key_size(key)
    return found


def take_items(name: str, items: object, limit: int = BATCH_MAX) -> dict[str, Any]:
    """Return a copy of the mapping in the argument `name`, or raise `ConfigError`."""
    if not isinstance(items, Mapping):
        raise ConfigError(f"`{name}` must be a dict or other mapping, not {repr_of(items)}")
    return {key: items[key] for key in take_keys(name, items, limit)}


def check_write(
    expected: dict[str, int], put: dict[str, Any], delete: list[str], ttl: float | None
) -> None:
    """Check the arguments of a write, whose keys are already checked, or raise `ConfigError`."""
    for key, version in expected.items():
        if type(version) is not int or not 0 <= version < 2**64:
            raise ConfigError(
                f"the expected version of key {repr_of(key)} must be an integer, or 0 for a missing"
                f" key, not {repr_of(version)}"
            )
    if len(put) + len(delete) > BATCH_MAX:
        raise ConfigError(f"a call can change {BATCH_MAX} keys: split it over several calls")
    for key, value in put.items():
        if value is None:
            raise ConfigError(f"the value of key {repr_of(key)} is None, which a map cannot store")
    for key in delete:
        if key in put:
            raise ConfigError(f"key {repr_of(key)} is both put and deleted: choose one")
    check_ttl(ttl)


def check_prefix(prefix: object) -> None:
    """Check the prefix of a deletion. An empty one, as from an unset variable, matches all keys."""
    if type(prefix) is not str or not prefix:
        raise ConfigError(
            f"the prefix must be a non-empty string, not {repr_of(prefix)}: an empty one"
            " would match all keys"
        )


def check_ttl(ttl: float | None) -> None:
    if ttl is not None and (type(ttl) not in (int, float) or not 0 < ttl < math.inf):
        raise ConfigError(f"ttl must be a positive number of seconds or None, not {repr_of(ttl)}")


def name_bad_value(put: dict[str, Any]) -> None:
    """Raise a `WireError` that names the key of a value that is not serializable, if any."""
    for key, value in put.items():
        try:
            pack(without_numpy(value), f"the value of key {repr_of(key)}", DEPTH_MAX - 1)
        except WireError as error:
            advice = "name the value type where you create or open the map: Map[Order]"
            raise with_advice(error, advice) from None
