"""The answers of commands and queries, as bytes.

An answer is what a body returned or raised. It is equal on all replicas, and callers on all nodes
read it alike:

    [0, value]                               the result
    [1, name of a class, args, attributes]   a declared error
    [2, text]                                the body ran, and its result cannot travel
    [3, text]                                this version of the query or command did not run
    [4, name of a class, text, index]        a command raised an undeclared error, at that index

An answer is bytes, and not the result itself, because the result may be a part of the state, which
goes on to change.

**Which exceptions are answers**: all replicas run the same body on the same state, so an exception
that the body raises is a result like any other. An exception that tells of the process is none:
memory that ran out here did not run out on the other replicas, and they have changed their state. A
replica where that happens must stop before this command, and run it again later (`is_result`).
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final

from .._errors import (
    CommandFailedError,
    QuotaExceededError,
    ResultError,
    VersionError,
    WireError,
    class_of,
    text_of,
)
from .._machine import ApplyContext
from .._types import GroupId
from ..sessions import make_error
from ..wire import decode_value, encode_value
from ._limits import STORED_DEPTH_MAX
from ._state import pack, unpack


class _Kind(IntEnum):
    """What an answer begins with."""

    RESULT = 0
    ERROR = 1
    UNFIT = 2
    UNKNOWN = 3
    FAILED = 4


_ADDRESS: Final = re.compile(r"\b0x[0-9a-fA-F]{6,}")
"""The address of an object, as its default text has it: it differs between replicas."""

_NAME_MAX: Final = 256
"""Characters of a class's name in an answer."""


def is_result(error: Exception, is_local: Callable[[BaseException], bool]) -> bool:
    """Whether all replicas raise alike what the body of a command raised. Call this outside of any
    `except` block of the library.

    An error is no result if it tells of this process, whether declared or not, or if an error that
    tells of this process was handled on the way to it: `except MemoryError: raise Full`.

    Args:
        is_local: whether one exception may have come up on this replica only.
    """
    # The program may call the library while it handles an error: Python makes that error the
    # context of every error that is raised meanwhile.
    seen = {id(sys.exception())}
    todo: list[BaseException | None] = [error]
    while todo:
        one = todo.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        if is_local(one):
            return False
        todo += (one.__cause__, one.__context__)
        if isinstance(one, BaseExceptionGroup):
            todo += one.exceptions
    return True


def encode_result(value: Any, method: str, depth_max: int = STORED_DEPTH_MAX) -> bytes:
    """Make the answer of a body that returned."""
    try:
        packed = pack(value, f"the result of {method}()", depth_max)
        return encode_value([_Kind.RESULT.value, packed])
    except WireError as error:
        return encode_value([_Kind.UNFIT.value, text_of(error)])


def encode_error(error: Exception, declared: tuple[type[Exception], ...]) -> bytes | None:
    """Make the answer of a body that raised an error of a declared class, or of a class derived
    from it; None: the error is not declared.
    """
    kind = next((base for base in type(error).__mro__ if base in declared), None)
    if type(error) is QuotaExceededError:
        kind = QuotaExceededError
    if kind is None:
        return None
    attributes = {name: value for name, value in vars(error).items() if _is_plain({name: value})}
    args = [value if _is_plain(value) else text_of(value) for value in error.args]
    return encode_value([_Kind.ERROR.value, kind.__name__, pack(args, ""), pack(attributes, "")])


def describe_failure(error: Exception, method: str, at: ApplyContext) -> CommandFailedError:
    """Make the error that the caller gets if the body of its command raised an undeclared error."""
    text = _ADDRESS.sub("0x...", text_of(error))
    return CommandFailedError(
        method, class_of(error)[:_NAME_MAX], text, group_id=at.group_id, index=at.index
    )


def encode_failure(failure: CommandFailedError) -> bytes:
    """Make the answer of a command whose body raised an undeclared error."""
    return encode_value([_Kind.FAILED.value, failure.class_name, failure.text, failure.index])


def is_refusal(answer: bytes) -> bool:
    """Whether the body of the command raised."""
    return answer[1] in (_Kind.ERROR, _Kind.FAILED)  # behind the byte that begins a list


def add_reason(answer: bytes, reason: str) -> bytes:
    """Add a reason to the text of a command that raised an undeclared error."""
    match decode_value(answer):
        case [_Kind.FAILED, name, text, index]:
            return encode_value([_Kind.FAILED.value, name, f"{text} ({reason})", index])
    return answer


def encode_unknown(text: str) -> bytes:
    """Make the answer to a call that did not run, because it is of another version."""
    return encode_value([_Kind.UNKNOWN.value, text])


def is_unknown(answer: bytes) -> bool:
    """Whether `encode_unknown` has made this answer."""
    return answer[1] == _Kind.UNKNOWN


def open_answer(
    answer: bytes, declared: tuple[type[Exception], ...], method: str, group_id: GroupId
) -> Any:
    """Return the result, or raise what the body raised.

    Raises:
        ResultError: the result could not travel, or the error is of a class that is not declared
            here.
        VersionError: the call did not run, because it is of another version.
        CommandFailedError: the command raised an undeclared error.
        Exception: one of `declared`.
    """
    match decode_value(answer):
        case [_Kind.RESULT, value]:
            return unpack(value)
        case [_Kind.ERROR, name, args, attributes]:
            raise _rebuild(declared, name, unpack(args), unpack(attributes), method)
        case [_Kind.UNFIT, text]:
            raise ResultError(f"{text}; the method was carried out all the same")
        case [_Kind.UNKNOWN, text]:
            raise VersionError(text)
        case [_Kind.FAILED, name, text, index]:
            raise CommandFailedError(method, name, text, group_id=group_id, index=index)
    raise ResultError(
        f"{method}() was carried out, but its answer is of a form that is not known here"
    )


def _rebuild(
    declared: tuple[type[Exception], ...],
    name: str,
    args: list[Any],
    attributes: dict[str, Any],
    method: str,
) -> Exception:
    kind = next((kind for kind in (*declared, QuotaExceededError) if kind.__name__ == name), None)
    if kind is None:
        return ResultError(
            f"{method}() raised {name}{tuple(args)}, which is not in `declared_errors` of this"
            " node's code"
        )
    error = make_error(kind, args)
    vars(error).update(attributes)
    return error


def _is_plain(value: Any) -> bool:
    try:
        encode_value(pack([value], ""))  # in a list, because it will be as deep as that
    except WireError:
        return False
    return True
