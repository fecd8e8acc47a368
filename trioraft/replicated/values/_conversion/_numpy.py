"""Recognizes numpy's scalars without importing numpy, and turns them into those of Python."""

from __future__ import annotations

import sys
from typing import Any, Final

from .._limits import STORED_DEPTH_MAX
from .._values import StateDict

NUMPY: Final = "numpy."
"""The names of the converters for numpy's scalars start with this."""

_DICTS: Final = (dict, StateDict)
_SIZES: Final = ("8", "16", "32", "64", "c")
_PYTHON_TYPES: Final[dict[str, type]] = {
    **dict.fromkeys(("bool", "bool_"), bool),
    **{f"{sign}int{size}": int for sign in ("", "u") for size in _SIZES},
    **dict.fromkeys(("long", "ulong", "longlong", "ulonglong"), int),
    **dict.fromkeys(("float16", "float32", "float64"), float),
    "str_": str,
    "bytes_": bytes,
}


def python_type(kind: type) -> type | None:
    """Return the Python type that holds all values of a numpy scalar type, or else None."""
    return _PYTHON_TYPES.get(kind.__name__) if kind.__module__ == "numpy" else None


def python_scalar(value: Any) -> Any:
    """Return the Python scalar for one of numpy, and any other value as it is."""
    return value if python_type(type(value)) is None else value.item()


def without_numpy(value: Any) -> Any:
    """Return a copy with Python scalars for those of numpy, also inside lists, tuples and dicts.
    If there are none, return `value` itself.
    """
    if "numpy" not in sys.modules or not _has_numpy(value):
        return value
    try:
        return _replace(value, STORED_DEPTH_MAX)
    except _TooDeepError:  # packing reports it
        return value


class _TooDeepError(Exception):
    pass


def _has_numpy(value: Any) -> bool:
    seen, waiting = set(), [value]
    while waiting:
        kind = type(item := waiting.pop())
        if kind is list or kind is tuple or kind in _DICTS:
            if id(item) not in seen:
                seen.add(id(item))
                waiting += [*item, *item.values()] if kind in _DICTS else item
        elif python_type(kind) is not None:
            return True
    return False


def _replace(value: Any, depth: int) -> Any:
    if depth < 0:
        raise _TooDeepError
    kind, depth = type(value), depth - 1
    if kind is list or kind is tuple:
        return kind([_replace(item, depth) for item in value])
    if kind in _DICTS:
        return {_replace(key, depth): _replace(item, depth) for key, item in value.items()}
    return python_scalar(value)
