"""The converter for types that were registered with `register_type`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any

from ._converter import Converter, MisfitError, Walk, run_user_code, sort_key


class Custom(Converter):
    """Converts a value to one of a supported type with the user's functions, and checks that they
    reverse each other.
    """

    def __init__(
        self,
        name: str,
        kind: type,
        stored: Callable[[], Converter],
        encode: Callable[[Any], Any],
        decode: Callable[[Any], Any],
    ) -> None:
        self.name, self.kind = name, kind
        self._find_stored, self._encode, self._decode = stored, encode, decode

    @cached_property
    def stored(self) -> Converter:
        """The converter for what the user's functions return and take."""
        return self._find_stored()

    @cached_property
    def forms(self) -> frozenset[type]:  # type: ignore[override]  # computed, for recursive types
        return self.stored.forms

    def parts(self) -> Iterable[Converter]:
        return (self.stored,)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if not isinstance(value, self.kind):
            raise self.wrong_type(value)
        plain = self.stored.encode(run_user_code(self.name, self._encode, value), depth, walk)
        if not walk.is_verifying:
            self.verify(value, plain, depth, walk)
        return plain

    def verify(self, value: Any, plain: Any, depth: int, walk: Walk) -> None:
        """Check that decoding reproduces a value."""
        counted = walk.items
        twin = self.decode(plain, depth, walk)
        if type(twin) is not type(value) or not self._is_same(value, twin, plain, depth, walk):
            raise MisfitError(
                f"this {type(value).__name__} would not come back as it is: use"
                " trioraft.register_type with functions that reverse each other"
            )
        walk.items = counted

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        value = run_user_code(self.name, self._decode, self.stored.decode(plain, depth, walk))
        if not isinstance(value, self.kind):
            raise MisfitError(f"decoding {self.name} returned a {type(value).__name__}")
        return value

    def _is_same(self, value: Any, twin: Any, plain: Any, depth: int, walk: Walk) -> bool:
        if sort_key(walk.encode_copy(self, twin, depth)) != sort_key(plain):
            return False
        kind: Any = type(value)
        if kind.__eq__ is object.__eq__:
            return True
        # Only a definite answer counts: NaN is not equal to itself, and arrays compare by element.
        return (value == twin) is not False or (value == value) is False
