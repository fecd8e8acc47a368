"""Strict CBOR (RFC 8949). All untrusted CBOR, including user commands, queries and results, is
decoded here.

`decode_strict` accepts a small subset: exactly one item, definite lengths, no tags, no duplicate
map keys, and limited nesting. Anything else raises `WireError`, and no other exception escapes. The
reasons:

- Tags run code. The built-in decoders of ``cbor2`` compile regular expressions, build arbitrarily
  large numbers and parse dates, so every tag is rejected.
- ``cbor2`` allocates as it reads, so a declared length costs nothing until the bytes are present.
- ``cbor2`` ignores trailing bytes. They are rejected here, because two readers might treat them
  differently.

A *serializable value* is None, a bool, an int from -2**64 to 2**64 - 1, a float, a str, bytes, a
list, a tuple, or a dict with scalar keys. Values round-trip unchanged, except that tuples become
lists. `encode_value` and `decode_value` apply the same check, because a command that could be
encoded but not decoded would stop its group on every replica.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from io import BytesIO
from typing import Any, Final

import cbor2

from .._errors import WireError, full_name
from .._exit import park_if_exiting

NUMBER_MAX: Final = 2**63 - 1
"""The largest index, term, group id, sequence number or length in any format. It fits a signed
64-bit integer.
"""

INCARNATION_MAX: Final = 2**32 - 1
"""The largest group incarnation."""


def _reject_tag(*_: object) -> Any:
    raise WireError("tags are not accepted")


class _EveryTag(dict[int, Callable[..., Any]]):
    """Maps every tag to a decoder that rejects it, so that none of ``cbor2``'s own ever runs."""

    def __missing__(self, tag: int) -> Callable[..., Any]:
        return _reject_tag


_EVERY_TAG: Final = _EveryTag()


_idle: Final = defaultdict[int, list[tuple[cbor2.CBORDecoder, BytesIO]]](list)
"""A pool of idle decoders with their streams, by maximum depth. Creating a decoder, or giving it
another stream, takes as long as decoding a small item. A decoder is reused only if it has consumed
its input exactly, so it has nothing buffered.
"""

_IDLE_BYTES_MAX: Final = 1 << 16
"""An idle decoder keeps its last input alive, so it is pooled only after inputs up to this size."""


_ITEMS_AT_ONCE: Final = 1 << 17
"""A value with more items, or more bytes to decode, goes through a `_YieldingStream`."""


class _YieldingStream(BytesIO):
    """Lets other threads run during a long call of ``cbor2``, which never releases the GIL. It
    reads and writes a few KiB at a time, and the interpreter may switch in these methods.
    """

    def read(self, size: int | None = -1, /) -> bytes:
        park_if_exiting()
        return super().read(size)

    def write(self, data: Any, /) -> int:
        park_if_exiting()
        return super().write(data)


def decode_strict(data: bytes, *, depth_max: int) -> Any:
    """Decode exactly one CBOR item that fills `data`, nested at most `depth_max` deep.

    Raises:
        WireError: `data` is not in the accepted subset of CBOR.
    """
    park_if_exiting()
    idle = _idle[depth_max] if len(data) <= _ITEMS_AT_ONCE else []
    # NB: another thread may take the last decoder at any time.
    try:
        decoder, stream = idle.pop()
    except IndexError:
        stream = BytesIO(data) if len(data) <= _ITEMS_AT_ONCE else _YieldingStream(data)
        decoder = _open_decoder(stream, depth_max)
    else:
        BytesIO.__init__(stream, data)  # replaces the contents, without a copy
    try:
        value = decoder.decode()
    except Exception as error:  # noqa: BLE001 - see _decode_error
        raise _decode_error(error) from None
    if stream.tell() != len(data):
        raise WireError(f"{len(data) - stream.tell()} bytes behind the end of the CBOR item")
    if len(data) <= _IDLE_BYTES_MAX:
        idle.append((decoder, stream))
    return value


def decode_strict_sequence(data: bytes, *, depth_max: int) -> list[Any]:
    """Decode `data` as a CBOR sequence (RFC 8742), applying the rules of `decode_strict` to each
    item.

    Raises:
        WireError: as for `decode_strict`.
    """
    park_if_exiting()
    stream, size = BytesIO(data), len(data)
    decode, tell = _open_decoder(stream, depth_max).decode, stream.tell
    values = []
    try:
        while tell() < size:
            values.append(decode())
    except Exception as error:  # noqa: BLE001 - see _decode_error
        raise _decode_error(error) from None
    return values


def _open_decoder(stream: BytesIO, depth_max: int) -> cbor2.CBORDecoder:
    return cbor2.CBORDecoder(
        stream,
        tag_hook=_reject_tag,
        semantic_decoders=_EVERY_TAG,
        max_depth=depth_max,
        allow_indefinite=False,
        allow_duplicate_keys=False,
    )


def _decode_error(error: Exception) -> WireError:
    """Convert a decoder exception to a `WireError`. Its type depends on the ``cbor2`` version, but
    the cause is always invalid input.

    NB: raise the result without chaining. The original message may quote a duplicate key, which is
    user data and is stripped here.
    """
    cause = error.__cause__ if isinstance(error.__cause__, WireError) else error
    return WireError(f"not acceptable CBOR: {str(cause).partition(' key: ')[0]}")


def checked_number(value: object, name: str, low: int = 0, high: int = NUMBER_MAX) -> int:
    """Return `value` if it is an integer (not a bool) from `low` to `high`.

    Raises:
        WireError: it is not. The message includes `name`.
    """
    # NB: `type() is`, because isinstance() accepts a bool as an int.
    if type(value) is not int or not low <= value <= high:
        raise WireError(f"{name} must be an integer from {low} to {high}")
    return value


VALUE_DEPTH_MAX: Final = 64
"""The maximum nesting of lists and dicts. NB: without a limit, the encoder overflows the C stack.
"""

DIGESTS_MAX: Final = 256
"""The maximum number of digests per state."""
DIGEST_NAME_BYTES_MAX: Final = 64
"""The maximum length of a digest's name, in UTF-8 bytes."""
DIGEST_BYTES: Final = 16
"""The size of every digest."""

_INT_MIN: Final = -(2**64)
_INT_MAX: Final = 2**64 - 1
_SCALARS: Final = frozenset({type(None), bool, float, str, bytes})


_BYTES, _TEXT = 0x40, 0x60
_STRINGS: Final = {
    kind + low: 1 if low < 24 else 1 + (1 << low - 24)
    for kind in (_BYTES, _TEXT)
    for low in range(28)
}
"""Maps the initial byte of a CBOR string to the offset of its content. The low five bits are either
the length or the size of the length field.
"""
_UNSIGNED: Final = {low: _STRINGS[_BYTES + low] for low in range(28)}
"""Maps the initial byte of an unsigned CBOR integer to its encoded size."""


def encode_value(value: Any) -> bytes:
    """Encode a value as one CBOR item.

    Raises:
        WireError: `value` or something in it is not serializable. The message names its type.
    """
    # NB: fast path for versions and counts, which most commands return. Creating an encoder takes
    # several times as long.
    if type(value) is int and 0 <= value < 1 << 32:
        if value < 1 << 8:
            return value.to_bytes() if value < 24 else b"\x18" + value.to_bytes()
        return b"\x19" + value.to_bytes(2) if value < 1 << 16 else b"\x1a" + value.to_bytes(4)
    park_if_exiting()
    try:
        if type(value) in _SCALARS or _check(value, VALUE_DEPTH_MAX) <= _ITEMS_AT_ONCE:
            return cbor2.dumps(value)
        cbor2.dump(value, stream := _YieldingStream())
        return stream.getvalue()
    except UnicodeEncodeError as error:
        raise WireError("not encodable as CBOR: str with a lone surrogate") from error


def decode_value(data: bytes | memoryview) -> Any:
    """Decode one serializable value, by the rules of `decode_strict`.

    Raises:
        WireError: `data` is not exactly one valid value.
    """
    if type(data) is not bytes:
        data = memoryview(data).tobytes()  # `bytes` would take a number for a size
    # NB: fast path for strings, which most commands are. Anything but exactly one valid string
    # falls through to the decoder, which also reports the error.
    start = _STRINGS.get(data[0]) if data else None
    if start is not None:
        length = data[0] & 31 if start == 1 else int.from_bytes(data[1:start], "big")
        if start + length == len(data):
            try:
                return data[start:] if data[0] < _TEXT else data[start:].decode()
            except UnicodeDecodeError:
                pass
    elif data and _UNSIGNED.get(data[0]) == len(data):
        return data[0] if len(data) == 1 else int.from_bytes(data[1:], "big")
    elif data == b"\xf6":  # the result of most commands
        return None
    value = decode_strict(data, depth_max=VALUE_DEPTH_MAX)
    # Reject untagged CBOR that is not a serializable value: `undefined`, other simple values, and
    # containers as keys.
    _check(value, VALUE_DEPTH_MAX)
    return value


def decode_values(data: bytes) -> list[Any]:
    """Decode a sequence of values; see `decode_value`.

    Raises:
        WireError: `data` is not a sequence of valid values.
    """
    values = decode_strict_sequence(data, depth_max=VALUE_DEPTH_MAX)
    _check(values, VALUE_DEPTH_MAX + 1)
    return values


def decode_digests(data: bytes | memoryview) -> dict[str, bytes]:
    """Decode a state's digests: a map from names to digests.

    Raises:
        WireError: `data` is not such a map, or exceeds a limit.
    """
    digests = decode_value(data)
    if type(digests) is not dict or len(digests) > DIGESTS_MAX:
        raise WireError(f"digests must be a map of at most {DIGESTS_MAX}")
    for name, digest in digests.items():
        if (
            type(name) is not str
            or len(name.encode()) > DIGEST_NAME_BYTES_MAX
            or type(digest) is not bytes
            or len(digest) != DIGEST_BYTES
        ):
            raise WireError(
                f"a digest must have a name of up to {DIGEST_NAME_BYTES_MAX} bytes, and"
                f" {DIGEST_BYTES} bytes"
            )
    return digests


def _check(value: Any, depth: int) -> int:
    """Check that a value is serializable, and return roughly how many items it has."""
    # NB: the checks for items are inlined. Most are scalars, and a call for each would take as long
    # as encoding it.
    kind, count = type(value), 0
    if kind is int:
        if not _INT_MIN <= value <= _INT_MAX:
            raise WireError("not encodable as CBOR: int of more than 64 bits")
    elif kind is list or kind is tuple or kind is dict:
        if depth <= 0:
            raise WireError(f"nested more than {VALUE_DEPTH_MAX} deep, or a list or dict as a key")
        count = len(value)
        if kind is dict:
            for key in value:
                kind = type(key)
                if kind not in _SCALARS and not (kind is int and _INT_MIN <= key <= _INT_MAX):
                    _check(key, 0)
            value = value.values()
        for item in value:
            kind = type(item)
            if kind in _SCALARS or (kind is int and _INT_MIN <= item <= _INT_MAX):
                continue
            if kind is not list or depth == 1:
                count += _check(item, depth - 1)
                continue
            # A snapshot record holds hundreds of short lists.
            count += len(item)
            for part in item:
                kind = type(part)
                if kind not in _SCALARS and not (kind is int and _INT_MIN <= part <= _INT_MAX):
                    count += _check(part, depth - 2)
    elif kind not in _SCALARS:
        raise WireError(f"not encodable as CBOR: {full_name(kind)}")
    return count
