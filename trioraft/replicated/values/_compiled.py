"""The fast path for typed arguments, results and state, with the closures of `_codecs`.

It returns exactly what the slow path in `_finished` would, at every feature level. It gives up on
anything unusual, so only the slow path reports errors, and it runs no hook or validator, so a
second attempt repeats none.
"""

from __future__ import annotations

from functools import cached_property, lru_cache
from typing import Any, Final

from . import _finished
from ._aliases import Origin, needs_constructor
from ._annotated import Place, place_of
from ._codecs import UNLIMITED, UNUSUAL, Codec, Compiler
from ._conversion import Converter, FixedTuple
from ._conversion._converter import ITEMS_MAX
from ._finished import unpack_finished
from ._limits import DEPTH_MAX

_ITEMS_MAX: Final = ITEMS_MAX // 2
"""The slow path counts the unset fields of a model twice."""


def try_pack(value: Any, converter: Converter, origin: Origin) -> Any:
    """Do the work of `check_type` and `pack_finished`, or return None if they have to decide."""
    if (found := _compiled(converter)) is None or (packed := _pack(found.codec, value)) is None:
        return None
    if found.compiler.has_validators and needs_constructor(value, converter, origin):
        return None
    return packed


def is_known_to_fit(value: Any, converter: Converter) -> bool:
    """Whether a value certainly passes `check_type`, and can be packed and encoded."""
    return (found := _compiled(converter)) is not None and _pack(found.codec, value) is not None


def is_packed_exactly(packed: Any, converter: Converter) -> bool:
    """Whether a finished argument certainly is within the limits, has only the fields and enum
    members of this code, and unpacks to a value that passes `check_type`.
    """
    if (found := _compiled(converter)) is None:
        return False
    try:
        found.codec.check(packed, _ITEMS_MAX)
    except Exception:  # noqa: BLE001  # the slow path decides
        return False
    return True


def unpack_argument(packed: Any, converter: Converter, path: str) -> Any:
    """Like `unpack_finished`."""
    value = _unpack(packed, converter)
    return unpack_finished(packed, converter, path) if value is None else value


def pack_result(value: Any, converter: Converter, path: str, depth_max: int, level: int) -> Any:
    """Pack a return value. The errors are those of `pack_typed`."""
    found = _compiled(converter) if depth_max >= DEPTH_MAX else None
    if found is not None and (packed := _pack(found.codec, value, UNLIMITED)) is not None:
        return packed
    return _finished.pack_result(value, converter, path, depth_max, level)


def unpack_result(packed: Any, converter: Converter, path: str) -> Any:
    """Reverse `pack_result`. The errors are those of `unpack_typed`."""
    value = _unpack(packed, converter)
    return _finished.unpack_result(packed, converter, path) if value is None else value


def try_pack_state(value: Any, place: Place, is_digest: bool, first: int = 0) -> Any:
    """Do the work of a `state_packer` for an attribute, one of its keys or items, or a slice that
    starts at the index `first`. Return None if the packer has to decide.
    """
    if (found := _compiled(place)) is None or (first and FixedTuple in map(type, place.members)):
        return None
    return _pack(found.for_digests if is_digest else found.codec, value, UNLIMITED)


def unpack_state(packed: Any, converter: Converter, path: str) -> Any:
    """Reverse a `state_packer` of any level. The errors are those of `unpack_typed`."""
    value = _unpack(packed, converter)
    return _finished.unpack_state(packed, converter, path) if value is None else value


def _pack(codec: Codec, value: Any, items_max: int = _ITEMS_MAX) -> Any:
    try:
        return codec.pack(value, items_max)
    except Exception:  # noqa: BLE001  # the slow path decides
        return None


def _unpack(packed: Any, converter: Converter) -> Any:
    try:
        return None if (found := _compiled(converter)) is None else found.codec.unpack(packed)
    except Exception:  # noqa: BLE001  # the slow path decides
        return None


class _Compiled:
    """The codecs for one annotation."""

    def __init__(self, place: Place) -> None:
        self._place, self.compiler = place, Compiler(is_digest=False)
        self.codec = self.compiler.compile(place)

    @cached_property
    def for_digests(self) -> Codec:
        return Compiler(is_digest=True).compile(self._place)


@lru_cache(maxsize=4096)
def _compiled(source: Converter | Place) -> _Compiled | None:
    try:
        found = _Compiled(source if isinstance(source, Place) else place_of(source))
    except Exception:  # noqa: BLE001  # the slow path may never need the part that has failed
        return None
    return None if found.codec is UNUSUAL else found
