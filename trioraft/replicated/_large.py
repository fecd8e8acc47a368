"""Packs large arguments and opens large results in a worker thread, for callers and nodes whose
event loop may serve other groups.
"""

from __future__ import annotations

import gc
import operator
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, TypeVar

import outcome

from ..group import in_thread, is_large
from ._methods import Call, CallCodec, EncodedCall
from .values import UNCHANGING

T = TypeVar("T")


def are_large(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether packing the arguments of a call is a long walk."""
    values = (*args, *kwargs.values()) if kwargs else args
    for value in values:
        if type(value) not in UNCHANGING:
            return is_large(values)
    return False


async def encode_if_large(call: Call) -> Call:
    """Return a call that the event loop can encode quickly."""
    if getattr(call, "payload", None) or not are_large((), call.arguments):
        return call
    encoded = EncodedCall(*call)
    encoded.payload = await in_thread(partial(CallCodec().encode, call))
    return encoded


async def pack_anywhere(
    pack: Callable[[tuple[Any, ...], dict[str, Any]], T],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> T:
    """Call `pack`, in a worker thread if the arguments `are_large`. If another task changes one
    meanwhile, call it again on the event loop, so that the result never mixes two states.
    """
    if not are_large(args, kwargs):
        return pack(args, kwargs)
    args, kwargs = (*map(_detach, args),), {name: _detach(value) for name, value in kwargs.items()}

    def attempt() -> outcome.Outcome[T] | None:
        before = _parts_of(args, kwargs)
        packed = outcome.capture(pack, args, kwargs)
        after = _parts_of(args, kwargs)
        is_same = len(before) == len(after) and all(map(operator.is_, before, after))
        return packed if is_same else None

    packed = await in_thread(attempt)
    return pack(args, kwargs) if packed is None else packed.unwrap()


def _detach(value: Any) -> Any:
    """Copy the top level, which is fast, and is what other tasks are most likely to change."""
    return value.copy() if type(value) in (list, dict) else value


def _parts_of(*values: Any) -> list[Any]:
    """List the objects that values consist of, so that any change in them changes the list."""
    parts, seen = [*values], set[int]()
    for part in parts:
        kind = type(part)
        if kind in UNCHANGING or id(part) in seen:
            continue
        seen.add(id(part))
        if not issubclass(kind, type | ModuleType | FunctionType):
            if kind.__dictoffset__:  # packing would create the dict, which changes the referents
                with suppress(AttributeError):
                    object.__getattribute__(part, "__dict__")
            parts += gc.get_referents(part)
            if kind is dict:
                parts += part  # keys that are strings are not among the referents
            parts.append(part)  # marks the end of its items
    return parts
