"""The default codec for commands."""

from __future__ import annotations

from typing import Any, Final

from .._machine import Codec, StateMachine
from ..wire import decode_value, encode_value

_BYTES: Final = b"\xff"
"""The prefix of a `bytes` command. No CBOR item starts with this byte."""


class ValueCodec:
    """The default codec. A command is any CBOR value, encoded deterministically and decoded
    strictly. A `bytes` command is stored verbatim after a one-byte prefix.
    """

    def encode(self, command: Any) -> bytes:
        return _BYTES + command if type(command) is bytes else encode_value(command)

    def decode(self, payload: bytes) -> Any:
        return payload[1:] if payload[:1] == _BYTES else decode_value(payload)


_VALUES: Final = ValueCodec()


def codec_of(machine: StateMachine) -> Codec:
    """Return the state machine's codec, or the default one."""
    return machine.codec if machine.codec is not None else _VALUES
