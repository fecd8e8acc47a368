"""The default codec for commands."""

from __future__ import annotations

from typing import Any, Final

from .._machine import Codec, StateMachine
from ..wire import decode_value, encode_value

_BYTES: Final = b"\xff"
"""The beginning of a command that is `bytes`. No CBOR item begins like that."""


class ValueCodec:
    """The codec of machines that name none. A command is any CBOR value, encoded deterministically
    and decoded strictly. A command that is `bytes` stays as it is, behind one byte that says so.
    """

    def encode(self, command: Any) -> bytes:
        return _BYTES + command if type(command) is bytes else encode_value(command)

    def decode(self, payload: bytes) -> Any:
        return payload[1:] if payload[:1] == _BYTES else decode_value(payload)


_VALUES: Final = ValueCodec()


def codec_of(machine: StateMachine) -> Codec:
    """Return the machine's own codec, or `ValueCodec`."""
    return machine.codec if machine.codec is not None else _VALUES
