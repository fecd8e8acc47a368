"""Corrupts bytes, text and serializable values."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import Any, Final

from trioraft import WireError
from trioraft.wire import decode_value, encode_value

NUMBERS: Final = tuple(number.to_bytes(8, "little") for number in (0, 1, 2**63, 2**64 - 1))
ITEMS: Final = (b"\x9f", b"\xbf", b"\x9b" + b"\xff" * 8, b"\x81" * 9)
"""CBOR prefixes of unterminated, huge or deeply nested containers."""

WORDS: Final = (
    *"\0\n\r\t \"'\\[]{}=,.:/%#~-+_*09\xdf\u0130\xb2\u0663\u2028\U0001f600",
    *("nan", "inf", "-1", "1e999", "1e-999", "true", "null", "::", "%00", "%ff", "\\ud800"),
    *("9" * 20, "9" * 400, "9" * 5000, "a" * 300, "[" * 2000, "a." * 600, " " * 2000),
)
SURROGATE: Final = "\udcff"
"""What Python makes of an argument or a variable that is not valid UTF-8."""

VALUES: Final[tuple[Any, ...]] = (
    *(None, True, False, -1, *range(8), 2**31, 2**63, 2**64 - 1, -(2**64)),
    *(0.5, -0.0, 1e308, -1e308, 5e-324, math.inf, -math.inf, math.nan),
    *("", "\0", "x" * 2000, b"", b"\0", b"x" * 2000),
    *([], {}, [[]], {1: 2}, {"": None}, *([tag] for tag in range(8)), [0, [0, 1]], [1, "a", 1]),
    *([2, 1, 1, "a", 1], [2, [0], 1], [2, 1], [3, None], [6, "set", {}], [7, "dict", [0], 1]),
)
"""Boundary values. A list that starts with a small number is the packed form of a container."""


def damage(rng: Random, good: bytes) -> bytes:
    """Flip bytes, truncate or repeat a slice, or insert a boundary value."""
    data = bytearray(good)
    for _ in range(_count(rng)):
        if not data:
            break
        place = rng.randrange(len(data))
        match rng.randrange(6):
            case 0:
                data[place] ^= 1 << rng.randrange(8)
            case 1:
                data[place] = rng.randrange(256)
            case 2:
                del data[place : place + rng.randint(1, 8)]
            case 3:
                data[place:place] = data[place : place + rng.randint(1, 40)]
            case 4:
                data[place : place + 8] = rng.choice(NUMBERS)
            case 5:
                data[place:place] = rng.choice(ITEMS)
    return bytes(data)


def _count(rng: Random) -> int:
    return rng.choice((1, 1, 1, 2, 4))  # most inputs with several faults fail at the first


def misspell(rng: Random, text: str, words: tuple[str, ...] = (*WORDS, SURROGATE)) -> str:
    """Delete or repeat a slice, or put one of `words` before it or in its place."""
    for _ in range(_count(rng)):
        start = rng.randint(0, len(text))
        end = start + rng.choice((1, 1, 2, 5, 20))
        piece, word = text[start:end], rng.choice(words)
        text = text[:start] + rng.choice(("", piece * 2, word, word + piece)) + text[end:]
    return text


def mutate(rng: Random, good: Any) -> Any:
    """Return a serializable value with some parts replaced, removed or repeated."""
    root = [copy.deepcopy(good)]
    for _ in range(_count(rng)):
        places = [*_places(root)]
        holder, key = rng.choice(places)
        action = rng.randrange(10 if holder is not root else 7)
        if action < 4:
            holder[key] = _vary(rng, holder[key])
        elif action < 6:
            holder[key] = copy.deepcopy(rng.choice(VALUES))
        elif action == 6:
            other, other_key = rng.choice(places)
            holder[key] = copy.deepcopy(other[other_key])
        elif action == 7:
            del holder[key]
        elif type(holder) is list:
            holder.insert(key, copy.deepcopy(holder[key]))
        else:
            holder[_vary(rng, key) if action == 8 else rng.randrange(3)] = holder.pop(key)
    return root[0]


def _places(holder: Any) -> Iterator[tuple[Any, Any]]:
    for key in holder if type(holder) is dict else range(len(holder)):
        # Encoded bytes stand for a whole value, so they are chosen more often.
        yield from [(holder, key)] * (8 if type(holder[key]) is bytes else 1)
        if type(holder[key]) in (list, dict):
            yield from _places(holder[key])


def _vary(rng: Random, value: Any) -> Any:
    """Return a different value of the same type, or for a container, a deeply nested one."""
    match value:
        case bool():
            return not value
        case int():
            return max(-(2**64), min(value + rng.choice((-1, 1, 2, 2**32, 2**64)), 2**64 - 1))
        case float():
            return rng.choice([each for each in VALUES if type(each) is float])
        case str():
            return misspell(rng, value, WORDS)
        case bytes():
            return mutate_encoded(rng, value)
        case list() | dict():
            for _ in range(rng.choice((1, 1, 10))):
                value = rng.choice(([0, value], {"a": value}))
    return value


def mutate_encoded(rng: Random, good: bytes) -> bytes:
    """Mutate the value that `good` encodes, or now and then its bytes."""
    if rng.random() < 0.9:
        with suppress(WireError):
            return encode_value(mutate(rng, decode_value(good)))
    return damage(rng, good)
