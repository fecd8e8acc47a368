"""The encoding of what a command or query returned or raised.

A result is a CBOR list, identical on all replicas:

    [0, value]                          the return value
    [1, class name, args, attributes]   a declared exception
    [2, text]                           the body ran, but its return value is not serializable
    [3, text]                           the call did not run, because of a version mismatch
    [4, class name, text, index]        the command at `index` raised an undeclared exception
    [5, value, version]                 a typed return value (see `values`) of this body version

Results are encoded immediately because a return value may alias state that later commands modify.
The results of commands are cached in the replicated session table, so their texts must not change
without a new feature level.

All replicas run the same body on the same state, so an exception is normally a result like any
other. Process-local errors are not: if this replica ran out of memory, the others did not, and have
changed their state. The replica must then stop before the command and retry it after a restart
(`is_result`).
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from .._errors import (
    BusyError,
    CommandFailedError,
    ConditionFailedError,
    QuotaExceededError,
    RaftError,
    ResultError,
    TransactionAbortedError,
    VersionError,
    WireError,
    class_of,
    text_of,
)
from .._features import FINISHED_LEVEL
from .._machine import ApplyContext, chain_of, is_process_local_error
from .._types import GroupId, Index
from ..group import Condition
from ..sessions import make_error
from ..wire import decode_value, encode_value
from .values import (
    ANYTHING,
    DEPTH_MAX,
    RESULT,
    STORED_DEPTH_MAX,
    MismatchError,
    is_scalar,
    pack,
    pack_numbers,
    pack_result,
    to_plain_form,
    unpack,
    unpack_result,
    with_advice,
)

if TYPE_CHECKING:
    from ._body import Body


class _Kind:
    """The first element of a result. Not an enum, whose members are slow to look up."""

    RESULT: Final = 0
    ERROR: Final = 1
    UNFIT: Final = 2
    UNKNOWN: Final = 3
    FAILED: Final = 4
    TYPED: Final = 5
    WAITING: Final = 6


class Copied(NamedTuple):
    """A query's return value for a caller in the same process, which needs no encoding."""

    value: Any
    kind: int = _Kind.RESULT
    """At index 1, as in an encoded result."""


Outcome: TypeAlias = bytes | Copied
"""What a query returned or raised."""

_RESULT_HEAD: Final = encode_value([_Kind.RESULT, None]).removesuffix(encode_value(None))
"""The bytes before an encoded return value."""

_ADDRESS: Final = re.compile(r"\b0x[0-9a-fA-F]{6,}")
"""Matches a memory address in a default `repr`, which differs between replicas."""

_UNDECLARED: Final = (QuotaExceededError, BusyError, TransactionAbortedError, ConditionFailedError)
"""The errors that the library returns as results. No class has to declare them."""

_LOCKED: Final = (
    "a transaction has locked the object, and this release of trioraft cannot wait for it: upgrade"
    " the calling program. Nothing was changed. The lock is from index "
)

_NAME_MAX: Final = 256
"""The maximum length of a class name in a result, in characters."""


def is_result(error: Exception, is_local: Callable[[BaseException], bool]) -> bool:
    """Whether all replicas raise this exception. Call it outside the library's `except` blocks.

    It is not a result if it is process-local, even when declared, or if a process-local error is in
    its chain, as in ``except MemoryError: raise Full``.

    Args:
        is_local: whether a single exception may be specific to this replica.
    """
    # Skip an exception that the application is currently handling: Python sets it as the context of
    # everything raised in the meantime.
    return not any(map(is_local, chain_of(error, skip=sys.exception())))


def encode_result(
    value: Any,
    method: str,
    depth_max: int = STORED_DEPTH_MAX,
    body: Body | None = None,
    level: int = FINISHED_LEVEL,
) -> bytes:
    """Encode the return value of a method body.

    Args:
        body: supplies the annotation for a typed value. None rejects such a value.
        level: for a command, the feature level of its entry.
    """
    try:
        if is_scalar(value):  # the encoder is much slower for a list
            return _RESULT_HEAD + encode_value(value)
        return encode_value(_pack_result(value, method, depth_max, body, level))
    except WireError as error:
        if not is_result(error, is_process_local_error):  # from the function of a registered type
            raise
        return encode_value([_Kind.UNFIT, _ADDRESS.sub("0x...", text_of(error))])


def _pack_result(
    value: Any, method: str, depth_max: int, body: Body | None, level: int = FINISHED_LEVEL
) -> list[Any]:
    where = f"the result of {method}()"
    try:
        return [_Kind.RESULT, pack(value, where, depth_max)]
    except WireError as error:
        if body is None:
            raise
        converter = body.annotations.converter(RESULT, level)
        if (numbers := pack_numbers(value, converter, depth_max, level)) is not None:
            return [_Kind.RESULT, numbers]
        if converter is ANYTHING:
            raise with_advice(error, "annotate the result") from None
    packed = pack_result(value, converter, f"{where}: result", depth_max, level)
    return [_Kind.TYPED, packed, body.version]


def copy_or_encode(value: Any, body: Body) -> Outcome:
    """Copy a query's return value for a caller in this process. Anything that needs conversion or
    may be invalid is encoded instead, so that all callers get the same value or error.
    """
    try:
        return tuple.__new__(Copied, (_copy((value,), DEPTH_MAX)[0], _Kind.RESULT))
    except (WireError, UnicodeEncodeError):
        pass
    return encode_result(value, body.name, body=body)


_ALWAYS_VALID: Final = frozenset({type(None), bool, float, bytes})


def _copy(values: Iterable[Any], depth: int) -> list[Any]:
    """Return copies of scalars, lists, tuples and dicts. Raise `WireError` for any other value."""
    copies = []
    for value in values:
        kind = type(value)
        if kind in _ALWAYS_VALID:
            copies.append(value)
        elif kind is str:
            if not value.isascii():
                value.encode()  # raises for a lone surrogate
            copies.append(value)
        elif kind is tuple and depth:
            copies.append(tuple(_copy(value, depth - 1)))
        elif kind is int and is_scalar(value):
            copies.append(value)
        elif kind is list and depth:
            copies.append(_copy(value, depth - 1))
        elif kind is dict and depth:
            keys = _copy(value, 0)
            copies.append(dict(zip(keys, _copy(value.values(), depth - 1), strict=True)))
        else:
            raise WireError("the value must be encoded")
    return copies


def encoded(answer: Outcome) -> bytes:
    """Return an outcome as a caller in another process would receive it."""
    return answer if isinstance(answer, bytes) else encode_result(answer.value, "")


def version_of(answer: Outcome) -> int:
    """Return the version of the body whose annotation describes a typed result, or else 0."""
    return int(decode_value(encoded(answer))[2]) if answer[1] == _Kind.TYPED else 0


def copy_result(value: Any, body: Body) -> Any:
    """Return a body's return value as its caller would get it.

    Raises:
        WireError: it cannot be sent.
    """
    kind, packed, *_ = _pack_result(value, body.name, STORED_DEPTH_MAX, body)
    return unpack(packed) if kind == _Kind.RESULT else _open_typed(packed, body)


def _open_typed(packed: Any, body: Body) -> Any:
    try:
        return unpack_result(packed, body.annotations.converter(RESULT), "result")
    except (MismatchError, WireError, TypeError, ValueError) as error:
        raise ResultError(
            f"{body.name}() was executed, but the code of this program cannot read its result:"
            f" {error}"
        ) from None


def encode_error(error: Exception, declared: tuple[type[Exception], ...]) -> bytes | None:
    """Encode an instance of a declared exception class. Return None if it is not declared."""
    kind = next((base for base in type(error).__mro__ if base in declared), None)
    if type(error) is QuotaExceededError or type(error) is ConditionFailedError:
        kind = type(error)
    if kind is None:
        return None
    attributes = {name: value for name, value in vars(error).items() if _is_plain({name: value})}
    args = [value if _is_plain(value) else text_of(value) for value in error.args]
    return encode_value([_Kind.ERROR, kind.__name__, pack(args, ""), pack(attributes, "")])


def describe_failure(error: Exception, method: str, at: ApplyContext) -> CommandFailedError:
    """Build the error that the caller sees when a command raised an undeclared exception."""
    text = _ADDRESS.sub("0x...", text_of(error))
    return CommandFailedError(
        method, class_of(error)[:_NAME_MAX], text, group_id=at.group_id, index=at.index
    )


def encode_failure(failure: CommandFailedError) -> bytes:
    """Encode the result of a command that raised an undeclared exception."""
    return encode_value([_Kind.FAILED, failure.class_name, failure.text, failure.index])


def is_refusal(answer: bytes) -> bool:
    """Whether the command raised an exception."""
    return answer[1] in (_Kind.ERROR, _Kind.FAILED)  # byte 0 is the CBOR list header


def add_reason(answer: bytes, reason: str) -> bytes:
    """Append a reason to the message of an undeclared exception. Other results are unchanged."""
    match decode_value(answer):
        case [_Kind.FAILED, name, text, index]:
            return encode_value([_Kind.FAILED, name, f"{text} ({reason})", index])
    return answer


def encode_unknown(text: str) -> bytes:
    """Encode the result of a call that did not run because of a version mismatch."""
    return encode_value([_Kind.UNKNOWN, text])


def is_unknown(answer: Outcome) -> bool:
    """Whether this result came from `encode_unknown`."""
    return answer[1] == _Kind.UNKNOWN


def is_success(answer: bytes) -> bool:
    """Whether the body returned a value that could be encoded."""
    return answer[1] in (_Kind.RESULT, _Kind.TYPED)


def encode_library_error(error: RaftError) -> bytes:
    """Encode one of `_UNDECLARED` as the result of a call that had no effect."""
    return encode_value([_Kind.ERROR, class_of(error), pack([str(error)], ""), {}])


def encode_locked(first: Index = 0) -> bytes:
    """Encode the result of a call that must wait for a transaction, which has the given first
    index. Earlier releases read it as a `VersionError`.
    """
    return encode_unknown(f"{_LOCKED}{first}")


def lock_in(answer: Outcome) -> Index | None:
    """Return the index that `encode_locked` was given, or None for any other result."""
    if answer[1] != _Kind.UNKNOWN or not isinstance(answer, bytes):
        return None
    _, found, first = decode_value(answer)[1].partition(_LOCKED)
    return int(first) if found and first.isdecimal() else None


def encode_waiting(condition: Condition) -> bytes:
    """Encode the outcome of a query that raised `NotYet`."""
    return encode_value([_Kind.WAITING, [*condition.topics], *condition[1:]])


def condition_of(answer: bytes) -> Condition | None:
    """Return what a query waits for, or None if this is its result."""
    if answer[1] != _Kind.WAITING:
        return None
    _, topics, *rest = decode_value(answer)
    return Condition(tuple(topics), *rest)


def is_waiting(answer: Outcome) -> bool:
    """Whether this came from `encode_waiting`."""
    return answer[1] == _Kind.WAITING


def open_answer(
    answer: Outcome,
    declared: tuple[type[Exception], ...],
    method: str,
    group_id: GroupId,
    body: Body | None = None,
) -> Any:
    """Decode a result: return the value, or raise the exception.

    Args:
        body: supplies the annotation for a typed value. With None, its plain form is returned.

    Raises:
        ResultError: the return value was not serializable, or the exception's class is not declared
            in this process.
        VersionError: the call did not run because of a version mismatch.
        CommandFailedError: the command raised an undeclared exception.
        Exception: one of `declared`.
    """
    if not isinstance(answer, bytes):
        return answer.value
    error: Exception | None = None
    try:
        if answer.startswith(_RESULT_HEAD):  # the decoder is much slower for a list
            return unpack(decode_value(answer[len(_RESULT_HEAD) :]))
        match decode_value(answer):
            case [_Kind.RESULT, value]:
                return unpack(value)
            case [_Kind.TYPED, value, _]:
                return to_plain_form(value) if body is None else _open_typed(value, body)
            case [_Kind.ERROR, name, args, attributes]:
                error = _rebuild(declared, name, unpack(args), unpack(attributes), method)
            case [_Kind.UNFIT, text]:
                error = ResultError(f"{text}; the method was still executed")
            case [_Kind.UNKNOWN, text]:
                error = VersionError(text)
            case [_Kind.FAILED, name, text, index]:
                error = CommandFailedError(method, name, text, group_id=group_id, index=index)
    except (TypeError, ValueError) as cause:  # the caller would take it for the method's error
        raise ResultError(f"{method}() was executed, but its result is malformed") from cause
    if error is None:
        raise ResultError(f"{method}() was executed, but its result has an unknown format")
    try:
        raise error
    finally:
        del error  # avoid a reference cycle through the traceback


def _rebuild(
    declared: tuple[type[Exception], ...],
    name: str,
    args: list[Any],
    attributes: dict[str, Any],
    method: str,
) -> Exception:
    kind = next((kind for kind in (*declared, *_UNDECLARED) if kind.__name__ == name), None)
    if kind is None:
        unknown = ResultError(
            f"{method}() raised {name}{tuple(args)}, which is not in `declared_errors` of this"
            " node's code"
        )
        # As in `CommandFailedError`, for callers that never have the class.
        vars(unknown).update(class_name=name, text=text_of(Exception(*args)))
        return unknown
    error = make_error(kind, args)
    vars(error).update(attributes)
    return error


def _is_plain(value: Any) -> bool:
    try:
        encode_value(pack([value], ""))  # wrapped in a list to match its eventual depth
    except WireError:
        return False
    return True
