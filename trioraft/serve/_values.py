"""Parsers for the values of settings.

Each takes a value from TOML, or the text of a variable or flag, and accepts the same spellings from
both. Ranges are checked later, by the config classes.

``trioraft --help`` loads this module, so it imports other layers only inside functions.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Callable, Collection, Mapping
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, TypeAlias, get_args

import attrs

from .._errors import ConfigError, checked_node, repr_of, text_of
from .._types import NodeId

if TYPE_CHECKING:
    from ..manager import Rights

Parse: TypeAlias = Callable[[Any], Any]

_ON: Final = ("true", "yes", "on", "1")
_OFF: Final = ("false", "no", "off", "0")

_SECONDS: Final = {
    name: Decimal(factor)
    for names, factor in (
        (("ms",), "0.001"),
        (("", "s", "sec", "second", "seconds"), "1"),
        (("m", "min", "minute", "minutes"), "60"),
        (("h", "hour", "hours"), "3600"),
        (("d", "day", "days"), "86400"),
    )
    for name in names
}

# There is no plain "M": Kubernetes reads it as 10**6, and systemd and Docker as 2**20.
_BYTES: Final = {"": 1, "b": 1} | {
    letter + suffix: base**power
    for power, letter in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}

_AMOUNT: Final = r"([0-9][0-9_]{0,24}(?:\.[0-9]{1,12})?|\.[0-9]{1,12})\s*([a-z]*)\s*"


class BadValueError(ConfigError):
    """A value is malformed. `inner` is the path to the faulty part, if the value is a table."""

    def __init__(self, text: str, *inner: str) -> None:
        self.inner = inner
        super().__init__(text)


def shown(value: object) -> str:
    """Quote a value for a message."""
    text = repr_of(value)
    return text if len(text) <= 80 else text[:77] + "..."


def suggest(word: str, known: Collection[str]) -> str:
    """Return the end of a message about an unknown word: the nearest known one, or all of them."""
    folded = {each.lower(): each for each in known}
    for nearest in difflib.get_close_matches(word.lower(), folded, n=1):
        return f"did you mean {folded[nearest]}?"
    return f"choose from {', '.join(known)}"


def _wrong(wanted: str, value: object) -> BadValueError:
    return BadValueError(f"expected {wanted}, not {shown(value)}")


def _word(value: object) -> str:
    """Return a scalar as lower-case text, and anything else as text that no parser accepts."""
    return text_of(value).strip().lower() if isinstance(value, str | int | float) else "?"


def text(value: object) -> str:
    if not isinstance(value, str) or not value.strip():
        raise _wrong("a string that is not empty", value)
    return value.strip()


def secret(value: object) -> str:
    """Like `text`, but never quotes the value."""
    if not isinstance(value, str) or not value.strip():
        raise BadValueError("expected a string that is not empty")
    return value.strip()


def path(value: object) -> str:
    """Accept a path. `Settings` resolves it, because that depends on its source."""
    return text(os.fspath(value) if isinstance(value, os.PathLike) else value)


def flag(value: object) -> bool:
    if _word(value) not in (*_ON, *_OFF):
        raise _wrong("true or false (or yes, no, on, off, 1, 0)", value)
    return _word(value) in _ON


def whole(value: object) -> int:
    if type(value) is float and value.is_integer():  # 1e6
        return int(value)
    if not re.fullmatch(r"[+-]?[0-9]{1,20}(_[0-9]{1,20}){0,6}", _word(value)):
        raise _wrong("a whole number", value)
    return int(_word(value))


def duration(value: object) -> float:
    """Read seconds from ``5``, ``"5s"``, ``"250 ms"`` or ``"1m30s"``."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    parts = re.findall(_AMOUNT, word := _word(value))
    if (
        not parts
        or re.sub(_AMOUNT, "", word)
        or not all(unit in _SECONDS and (unit or len(parts) == 1) for _, unit in parts)
    ):
        raise _wrong('seconds, or a duration such as "250ms", "5s", "10m" or "1h"', value)
    return float(sum(Decimal(number) * _SECONDS[unit] for number, unit in parts))


def size(value: object) -> int:
    """Read bytes from ``4096``, ``"64MiB"`` or ``"1.5 GB"``."""
    if not isinstance(value, str):
        return whole(value)
    found = re.fullmatch(_AMOUNT, _word(value))
    if found and found[2] in ("k", "m", "g", "t"):
        number, unit = found[1], found[2].upper()
        raise BadValueError(
            f"{shown(value)} is ambiguous: write {number}{unit}iB or {number}{unit}B"
        )
    if not found or found[2] not in _BYTES or ("." in found[1] and _BYTES[found[2]] == 1):
        raise _wrong('bytes, or a size such as "64MiB" or "1.5GB"', value)
    return int(Decimal(found[1]) * _BYTES[found[2]])


def or_off(parse: Parse) -> Parse:
    """Also accept the words for "none". Zero is not one of them, as it could be meant literally."""

    def parse_or_off(value: object) -> Any:
        is_off = value is None or _word(value) in ("off", "false", "no", "none", "never")
        return None if is_off else parse(value)

    return parse_or_off


def one_of(*choices: str) -> Parse:
    def parse(value: object) -> str:
        for choice in choices:
            if choice.lower() == _word(value):
                return choice
        raise BadValueError(f"{shown(value)} is unknown: {suggest(_word(value), choices)}")

    return parse


def items(value: object) -> list[Any]:
    """Return the items of a list, or of text in which commas or spaces separate them."""
    if isinstance(value, str):
        return [each.strip("\"'") for each in re.split(r"[,\s]+", value.strip("[] ")) if each]
    return list(value) if isinstance(value, list | tuple | set | frozenset) else [value]


def list_of(parse: Parse) -> Parse:
    def parse_all(value: object) -> tuple[Any, ...]:
        is_off = isinstance(value, str | bool) and _word(value) in ("off", "false", "none")
        return () if is_off else tuple(map(parse, items(value)))

    return parse_all


def node(value: object) -> NodeId:
    return checked_node(whole(value))


def node_or_host(value: object) -> NodeId | str:
    return text(value) if isinstance(value, str) and re.search("[a-zA-Z]", value) else node(value)


def class_or_name(value: object) -> type | str:
    """Check the form ``module:Class``. A program may also pass the class itself."""
    if isinstance(value, type):
        return value
    name = text(value)
    module, _, attribute = name.partition(":")
    if module.endswith(".py") or not all(map(str.isidentifier, [*module.split("."), attribute])):
        raise BadValueError(
            f"expected MODULE:CLASS, not {shown(name)}: for class Shop in shop.py, write shop:Shop"
        )
    return name


def _pairs(value: object, form: str) -> list[tuple[Any, Any]]:
    """Return the entries of a table, or of ``a=1,b=2``."""
    if isinstance(value, Mapping):
        return list(value.items())
    parts = items(
        re.sub(r" ?= ?", "=", " ".join(value.split())) if isinstance(value, str) else value
    )
    for part in parts:
        if not isinstance(part, str) or "=" not in part:
            raise _wrong(form, part)
    return [tuple(part.split("=", 1)) for part in parts]


def per_node(check: Callable[[str], object], example: str) -> Parse:
    """Return a parser for a table of strings by node id."""

    def parse(value: object) -> dict[NodeId, str]:
        found = dict[NodeId, str]()
        for name, each in _pairs(value, f"ID=VALUE pairs, as in 1={example}"):
            if not _word(name).isdecimal():
                raise BadValueError(
                    f"{shown(name)} is not a node id. In a file, other keys must stand above the"
                    " first [table]",
                    str(name),
                )
            try:
                node_id = node(name)
                if node_id in found:
                    raise BadValueError(f"node {node_id} appears twice")
                found[node_id] = text(each)
                check(found[node_id])
            except ConfigError as error:
                raise BadValueError(str(error), str(name)) from None
        return dict(sorted(found.items()))

    return parse


def clients(value: object) -> dict[str, Rights]:
    """Read tables with the fields of `Rights`, or ``ops=read+operate,app=query``."""
    from ..manager import Rights

    found = dict[str, Rights]()
    for name, given in _pairs(value, "NAME=RIGHTS pairs, as in ops=read+operate"):
        if name in found:
            raise BadValueError(f"client {shown(name)} appears twice")
        found[name] = given if isinstance(given, Rights) else _rights(name, given)
    return found


def _rights(client: str, given: object) -> Rights:
    from ..manager import Rights

    if not isinstance(given, Mapping):
        given = {"may": given.replace("+", ",") if isinstance(given, str) else given}
    fields = attrs.fields_dict(Rights)
    rights = Rights()
    for name, value in given.items():
        try:
            if name not in fields:
                raise BadValueError(f"unknown key {shown(name)}: {suggest(name, fields)}")
            rights = attrs.evolve(rights, **{name: _right(name, value)})
        except ConfigError as error:
            raise BadValueError(f"client {shown(client)}: {error}", client, name) from None
    return rights


def _right(field: str, value: object) -> Any:
    from ..manager import Right

    if field == "may":
        return list_of(one_of(*get_args(Right)))(value)
    # NB: text is not split, because a group's name may contain spaces and commas.
    groups = [value] if isinstance(value, str) else items(value)
    if not all(type(each) in (int, str) for each in groups):
        raise _wrong("a list of group names or ids", value)
    return groups
