"""Converters whose plain form is one scalar: primitives, enums, literals, UUID and Decimal."""

from __future__ import annotations

import decimal
import enum
from collections.abc import Iterable
from functools import cache, cached_property
from typing import Any, Final
from uuid import UUID

from ._converter import (
    NONE,
    SCALARS,
    Converter,
    MisfitError,
    Walk,
    checked_scalar,
    name_of,
    run_user_code,
    show,
)


class Primitive(Converter):
    """A scalar type. As for type checkers, a bool is an int and an int is a float. Each keeps its
    own type.
    """

    changes_values = False

    def __init__(self, kind: type, *also: type) -> None:
        self.kind, self.name, self.forms = kind, name_of(kind), frozenset({kind, *also})

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if type(value) in self.forms:
            return checked_scalar(value)
        if type(scalar := walk.scalar(value)) not in self.forms:
            raise self.wrong_type(value, self.kind)
        return checked_scalar(scalar)

    decode = encode  # type: ignore[assignment]  # the parameter has another name


class Text(Converter):
    """A class whose plain form is a string."""

    forms = frozenset({str})

    def __init__(self, kind: type, example: str) -> None:
        self.kind, self.name, self.example = kind, kind.__name__, example

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if type(value) is not self.kind:
            raise self.wrong_type(value, self.kind)
        return self.format(value)

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        try:
            return self.parse(plain)
        except (ValueError, TypeError, ArithmeticError):
            text = f"expected {self.name}, such as {self.example!r}, not {show(plain)}"
            raise MisfitError(text) from None

    def format(self, value: Any) -> str:
        """Return the text of a value."""
        text: str = _msgspec().to_builtins(value)
        return text

    def parse(self, plain: Any) -> Any:
        """Return the value of a text, or raise `ValueError`."""
        msgspec = _msgspec()
        if type(plain) is not str:
            raise TypeError
        try:
            return msgspec.convert(plain, self.kind)
        except msgspec.ValidationError:
            raise ValueError from None


@cache
def _msgspec() -> Any:
    import msgspec  # late, to keep `import trioraft` cheap

    return msgspec


class _Uuid(Text):
    """Reuses a decoder, because `msgspec.convert` analyzes the class at each call."""

    @cached_property
    def _from_json(self) -> Any:
        return _msgspec().json.Decoder(UUID).decode

    def parse(self, plain: Any) -> Any:
        if type(plain) is not str or "\\" in plain:  # JSON would read an escape
            return super().parse(plain)
        try:
            return self._from_json(f'"{plain}"')
        except _msgspec().DecodeError:
            raise ValueError from None


class _Decimal(Text):
    """Keeps the exponent, the sign of zero and NaN. The thread's decimal context has no effect."""

    _CONTEXT: Final = decimal.Context(capitals=1, traps=[decimal.InvalidOperation])

    def format(self, value: Any) -> str:
        return self._CONTEXT.to_sci_string(value)

    def parse(self, plain: Any) -> Any:
        if type(plain) is str:
            return decimal.Decimal(plain, self._CONTEXT)
        # A number is what a person would write in JSON.
        if type(plain) not in (int, float):
            raise TypeError
        return decimal.Decimal(str(plain), self._CONTEXT)


class Choice(Converter):
    """A fixed set of values: an enum, or a `Literal`."""

    def __init__(self, name: str, values: Iterable[Any]) -> None:
        self.name = name
        self._values: dict[tuple[type, Any], Any] = {}
        """The values, by the type and the value of their plain form."""
        self._plain: dict[int, Any] = {}
        """The plain forms of enum members, by id. A member's `__eq__` may be the user's."""
        by_name: dict[type, bool] = {}
        for value in values:
            plain = value
            if isinstance(value, enum.Enum):
                if (kind := type(value)) not in by_name:
                    by_name[kind] = not all(map(_has_scalar_value, kind.__members__.values()))
                plain = self._plain[id(value)] = value._name_ if by_name[kind] else value._value_
            self._values.setdefault((type(plain), plain), value)
        self.forms = frozenset(kind for kind, _ in self._values)
        self.changes_values = bool(self._plain)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        plain = self._plain.get(id(value), value)
        if type(plain) in SCALARS:
            found = self._values.get((type(plain), plain), self)
            if type(found) is type(value):
                return checked_scalar(plain)
        raise MisfitError(f"expected {self.name}, not {show(value)}")

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if type(plain) in SCALARS and (key := (type(plain), plain)) in self._values:
            return self._values[key]
        known = sorted(show(each) for _, each in self._values)
        choices = ", ".join(known if len(known) <= 10 else [*known[:10], "..."])
        raise MisfitError(f"expected {self.name} (one of {choices}), not {show(plain)}")


def _has_scalar_value(member: enum.Enum) -> bool:
    value = member._value_
    return type(value) in SCALARS and value == value  # NaN cannot be looked up


class Flags(Converter):
    """An `enum.Flag`, whose plain form is the number of any combination of members."""

    forms = frozenset({int})

    def __init__(self, kind: type[enum.Flag]) -> None:
        self.kind, self.name = kind, kind.__name__

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if type(value) is not self.kind:
            raise self.wrong_type(value, self.kind)
        return checked_scalar(value._value_)

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if type(plain) is int:
            value = run_user_code(self.name, self.kind, plain)
            # Depending on its boundary, a flag drops unknown bits or returns an int.
            if type(value) is self.kind and value._value_ == plain:
                return value
        raise MisfitError(f"expected a combination of {self.name} as a number, not {show(plain)}")


SCALAR_CONVERTERS: Final[dict[type, Converter]] = {
    NONE: Primitive(NONE),
    bool: Primitive(bool),
    int: Primitive(int, bool),
    float: Primitive(float, int, bool),
    str: Primitive(str),
    bytes: Primitive(bytes),
    UUID: _Uuid(UUID, "123e4567-e89b-12d3-a456-426614174000"),
    decimal.Decimal: _Decimal(decimal.Decimal, "19.90"),
}
