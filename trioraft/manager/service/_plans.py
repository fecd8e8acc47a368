"""Access control for transactions, whose entries concern groups besides the one that logs them.

A coordinator has the steps and results of all groups in its log and its state. A client must not
get at those of a group that it may not use:

- Beginning a transaction needs the rights for all its steps.
- A node replaces the key that a client sends by a hash of that key and the client's name. So a
  client reaches only its own outcomes, even if it has seen another key in a log or a report.
- A client that is restricted to groups follows a log without the data of other groups.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Final

from ..._errors import WireError
from ..._types import DIRECTORY, GroupId
from ...replicated import QUERY_STEP, Call, CallCodec
from ...replicated.exchange import PREFIX
from ...wire import decode_value, encode_value
from .._config import Right

_BEGIN: Final = f"{PREFIX}begin"
_DELIVER: Final = f"{PREFIX}deliver"
_OUTCOME: Final = f"{PREFIX}outcome"
_ENCODED_PREFIX: Final = PREFIX.encode()
_CODEC: Final = CallCodec()


def _is_ordinary(encoded: bytes) -> bool:
    """Whether a call or query certainly is not one of the exchange, which saves decoding it.

    It is so if it starts as a short CBOR list with a name of up to 255 bytes. Other encodings may
    hide a name.
    """
    is_short = len(encoded) > 2 and 0x80 <= encoded[0] < 0x98 and 0x60 <= encoded[1] <= 0x78
    return is_short and not encoded.startswith(_ENCODED_PREFIX, 3 if encoded[1] == 0x78 else 2)


def _begin_in(command: bytes) -> Call | None:
    if _is_ordinary(command):
        return None
    call = _CODEC.decode(command)
    return call if call.name == _BEGIN else None


def rights_for(command: bytes) -> list[tuple[Right, GroupId]]:
    """Return the rights that the steps of a transaction need, and none for any other command.

    Raises:
        WireError: the command is malformed.
    """
    if (begin := _begin_in(command)) is None:
        return []
    needed: list[tuple[Right, GroupId]] = []
    plan = begin.arguments.get("plan")
    for part in plan if type(plan) is list else [None]:
        match part:
            case [int(group_id), list(steps)] if all(type(step) is bytes for step in steps):
                # Even a query locks its group.
                needed.append(("operate" if group_id == DIRECTORY else "command", group_id))
                if any(_CODEC.decode(step).version == QUERY_STEP for step in steps):
                    needed.append(("query", group_id))
            case _:
                raise WireError("the plan of a transaction must list group ids with their steps")
    return needed


def _own_key(client: str, key: Any) -> int:
    digest = blake2b(encode_value([client, key]), digest_size=8).digest()
    return int.from_bytes(digest) >> 1


def own_command(client: str, command: bytes) -> bytes:
    """Return a valid command, with the key replaced if it begins a transaction."""
    if (begin := _begin_in(command)) is None:
        return command
    arguments = begin.arguments | {"key": _own_key(client, begin.arguments["key"])}
    return _CODEC.encode(begin._replace(arguments=arguments))


def key_begun_by(command: bytes) -> int | None:
    """Return the key of the transaction that a valid command begins, if it begins one."""
    return None if (begin := _begin_in(command)) is None else int(begin.arguments["key"])


def is_for_outcome(question: Any) -> bool:
    return isinstance(question, list | tuple) and len(question) == 2 and question[0] == _OUTCOME


def own_question(client: str, question: Any) -> Any:
    """Return a query, with the key replaced if it asks for an outcome."""
    if not (is_for_outcome(question) and isinstance(question[1], dict)):
        return question
    return [_OUTCOME, question[1] | {"key": _own_key(client, question[1].get("key"))}]


def own_encoded_question(client: str, payload: bytes) -> bytes:
    """Like `own_question`, for an encoded query."""
    if _is_ordinary(payload) or _OUTCOME.encode() not in payload:
        return payload
    if not is_for_outcome(question := decode_value(payload)):
        return payload
    return encode_value(own_question(client, question))


def without_other_groups(row: list[Any], group_id: GroupId) -> list[Any]:
    """Remove the arguments and results of other groups from a row of ``tail``."""
    if len(row) < 3 or row[2] is None or _is_ordinary(row[2]):
        return row
    call = _CODEC.decode(row[2])
    if call.name == _BEGIN:
        call.arguments["plan"] = [part for part in call.arguments["plan"] if part[0] == group_id]
    elif call.name == _DELIVER:
        match call.arguments["message"]:
            case ["call", _, _] as message:
                message[2] = None  # the sender's error handler
            case ["vote", _, _, _] as message:
                message[3] = []
    return [*row[:2], _CODEC.encode(call)]
