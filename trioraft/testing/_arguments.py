"""Packs the arguments of calls as a caller would, and shows them, for tools without a group."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from .._errors import WireError
from ..replicated import Body, Converter, Method, Replicated, pack, to_plain_form
from ._secrets import without_secrets


def converter_of(
    kind: type[Replicated], method: Method[..., Any], body: Body, name: str
) -> Converter:
    """Return the converter for a parameter. That of a ``Map[Order]`` is the one for ``Order``."""
    values = _values_for(kind, method, name)
    found: Converter = (values and values._converter) or body.annotations.converter(name)
    return found


def pack_arguments(
    kind: type[Replicated],
    method: Method[..., Any],
    body: Body,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> dict[str, Any]:
    """Like `Body.pack`, with the conversion that a typed collection adds."""
    positional = zip(body.names, args, strict=False)
    converted = [_encode(kind, method, name, value) for name, value in positional]
    named = {name: _encode(kind, method, name, value) for name, value in kwargs.items()}
    return body.pack((*converted, *args[len(converted) :]), named, kind._trioraft_is_strict)


def pack_argument(
    kind: type[Replicated], method: Method[..., Any], body: Body, name: str, value: Any
) -> Any:
    """Pack the value of one parameter, or raise `WireError`."""
    value = _encode(kind, method, name, value)
    if kind._trioraft_is_strict:
        body.check_constraints(name, value)
    try:
        return pack(value, name)
    except WireError as error:
        return body._pack_typed(name, value, error)


def show_arguments(arguments: dict[str, Any], secrets: Collection[str | bytes] = ()) -> str:
    """Format packed arguments as keywords. Typed values appear in their plain form."""
    shown = without_secrets(arguments, secrets)
    return ", ".join(f"{name}={to_plain_form(value)!r}" for name, value in shown.items())


def _encode(kind: type[Replicated], method: Method[..., Any], name: str, value: Any) -> Any:
    values = _values_for(kind, method, name)
    return value if values is None else values.encode(value, name)


def _values_for(kind: Any, method: Method[..., Any], name: str) -> Any:
    return kind._trioraft_values if getattr(method, "encoded", None) == name else None
