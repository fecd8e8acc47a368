"""The client protocol: the messages on a ``client`` connection after the handshake.

A client may have many requests in flight, and the node responds in any order. A streaming request
receives parts before its final response. Every body has the same layout:

    1 byte   body kind
    8 bytes  request number, little-endian, counted from 1 by the client
    n bytes  depending on the kind: one CBOR item, raw data, or nothing

- Every request ends with an `Answer` or a `Failure`, so a complete stream can be distinguished from
  an interrupted one.
- Streams are flow-controlled: the node sends no more parts than the client's window allows.
- Commands and queries for a group have their own compact encoding (`Ask`), because there may be
  tens of thousands per second.
- A library error is sent as its class names, message and simple attributes, and is rebuilt as the
  same class. A client that does not know the class uses the nearest base class that it knows.
- Released nodes send some internal error classes as their public base class. `_RELEASED_TEXTS`
  restores the class, so that no other code depends on the text of a remote error.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from .. import _errors
from .._errors import RaftError, WireError, text_of, truncate_text
from .._types import GroupKey
from ._frame import BodyKind, encode_frame
from ._message import RequestKind
from ._value import NUMBER_MAX, checked_number, decode_value, encode_value

WINDOW_MAX: Final = 1024
"""The maximum number of stream parts in flight to a client."""


class Request(NamedTuple):
    """A method call from a client to the node."""

    number: int
    method: str
    """1 to 32 characters ``a`` to ``z`` and ``-``."""
    arguments: Sequence[Any] = ()
    """Serializable values."""
    window: int = 0
    """The initial flow-control window, in parts; 0 if the client does not want a stream."""


class EncodedRequest(NamedTuple):
    """A large `Request`, of which a worker thread encodes or decodes all but the number."""

    number: int
    data: bytes


class Ask(NamedTuple):
    """A client's request to a group. A node that is not the group's leader forwards it."""

    number: int
    group: GroupKey
    kind: RequestKind
    payload: bytes
    """The same as in a `Forward` of this kind."""


class Taken(NamedTuple):
    """A window update: the client has consumed this many parts of a stream."""

    number: int
    parts: int


class Cancel(NamedTuple):
    """Cancels a request. The node stops working on it and need not respond."""

    number: int


class Answer(NamedTuple):
    """The successful response to a request, which also ends its stream."""

    number: int
    value: Any


class Failure(NamedTuple):
    """The response to a request that was rejected or failed."""

    number: int
    error: RaftError


class Part(NamedTuple):
    """One part of a stream. Parts are never split or merged in transit."""

    number: int
    data: bytes


CallMessage: TypeAlias = Request | Ask | Taken | Cancel | Answer | Failure | Part

_HEAD: Final = struct.Struct("<Bq")
_ASK: Final = struct.Struct("<BqqIB")
_IS_ASK: Final = BodyKind.ASK.value
_IS_ANSWER: Final = BodyKind.ANSWER.value
_IS_REQUEST: Final = BodyKind.REQUEST.value
_KINDS: Final = {int(kind): kind for kind in RequestKind}
_METHOD: Final = re.compile("[a-z][a-z-]{0,31}")


def encode_call(message: CallMessage | EncodedRequest) -> bytes:
    """Encode a message as a complete frame.

    Raises:
        WireError: an argument or result is not serializable.
    """
    # NB: the frequent kinds come first, and without `match`, which is slow.
    if isinstance(message, Ask):
        number, (group_id, incarnation), kind, payload = message
        return encode_frame((_ASK.pack(_IS_ASK, number, group_id, incarnation, kind), payload))
    if isinstance(message, Answer):
        return encode_frame((_HEAD.pack(_IS_ANSWER, message.number), encode_value(message.value)))
    if isinstance(message, Request):
        return encode_frame((_HEAD.pack(_IS_REQUEST, message.number), encode_request(message)))
    match message:
        case EncodedRequest():
            return _frame(BodyKind.REQUEST, message, message.data)
        case Taken():
            return _frame(BodyKind.TAKEN, message, encode_value(message.parts))
        case Cancel():
            return _frame(BodyKind.CANCEL, message, b"")
        case Failure():
            return _frame(BodyKind.FAILURE, message, encode_value(_describe(message.error)))
    return _frame(BodyKind.PART, message, message.data)


def encode_request(request: Request) -> bytes:
    """Return the `EncodedRequest.data` of a request."""
    return encode_value([request.method, list(request.arguments), request.window])


def split_request(body: bytes) -> EncodedRequest | None:
    """Return the body of a `Request` without decoding it, and None for any other body."""
    if len(body) < _HEAD.size or body[0] != BodyKind.REQUEST:
        return None
    number = checked_number(_HEAD.unpack_from(body)[1], "the number of a request", 1)
    return EncodedRequest(number, body[_HEAD.size :])


def decode_request(encoded: EncodedRequest) -> Request:
    """The inverse of `encode_request`. Raises `WireError` if the request is malformed."""
    return _read_request(encoded.number, decode_value(encoded.data))


def _frame(kind: BodyKind, message: CallMessage | EncodedRequest, rest: bytes) -> bytes:
    return encode_frame([_HEAD.pack(kind, message.number), rest])


def decode_call(body: bytes) -> CallMessage:
    """Decode the body of a frame on a client connection.

    Raises:
        WireError: the body is not a valid message.
    """
    if len(body) < _HEAD.size:
        raise WireError("the body ends inside its header")
    kind, number = _HEAD.unpack_from(body)
    checked_number(number, "the number of a request", 1)
    if kind == _IS_ASK:
        return _read_ask(number, body)
    rest = body[_HEAD.size :]
    if kind == _IS_ANSWER:
        return tuple.__new__(Answer, (number, decode_value(rest)))
    if kind == _IS_REQUEST:
        return _read_request(number, decode_value(rest))
    match kind:
        case BodyKind.TAKEN:
            return Taken(number, checked_number(decode_value(rest), "taken parts", 1, WINDOW_MAX))
        case BodyKind.CANCEL if not rest:
            return Cancel(number)
        case BodyKind.FAILURE:
            return Failure(number, _rebuild(decode_value(rest)))
        case BodyKind.PART:
            return Part(number, rest)
    raise WireError("unexpected body kind on a client connection")


def _read_request(number: int, fields: Any) -> Request:
    match fields:
        case [str() as method, list() as arguments, window, *_] if _METHOD.fullmatch(method):
            return Request(
                number, method, arguments, checked_number(window, "window", 0, WINDOW_MAX)
            )
    raise WireError("a request must be an array of method, arguments and window")


def _read_ask(number: int, body: bytes) -> Ask:
    if len(body) < _ASK.size:
        raise WireError("the body ends inside its header")
    _, _, group_id, incarnation, kind = _ASK.unpack_from(body)
    checked_number(group_id, "a group id")
    if kind not in _KINDS:
        raise WireError(f"group request of an unknown kind {kind}")
    group = tuple.__new__(GroupKey, (group_id, incarnation))
    return tuple.__new__(Ask, (number, group, _KINDS[kind], body[_ASK.size :]))


# Errors as values

_ERRORS: Final = {
    name: value
    for name, value in vars(_errors).items()
    if isinstance(value, type) and issubclass(value, RaftError)
}

_RELEASED_TEXTS: Final[dict[type[RaftError], str]] = {
    _errors.UnknownMethodError: r"^node \d+ knows no method '(?P<method>[^']*)'",
    _errors.NotReplicatedError: "is not a Replicated subclass$|which is no replicated object:",
    _errors.FeatureLevelError: r"needs feature level \d+, and group",
    _errors.LostResultError: "^the command was applied, once, and its answer was lost",
    _errors.RejectedError: "(?:rejected|refused) by (?:the other side|this node|this client):",
}
"""How releases up to d51722c2 report these errors. Named groups become attributes.

NB: those releases search for the same words in what they receive, so new nodes must keep them.
"""


def _describe(error: RaftError) -> list[Any]:
    """Serialize an error: its class and base class names, its message, and its attributes."""
    names = [each.__name__ for each in type(error).__mro__ if issubclass(each, RaftError)]
    fields = {
        name: _plain(value) for name, value in vars(error).items() if not name.startswith("_")
    }
    return [names, text_of(error), fields]


def _plain(value: Any) -> Any:
    """Return a serializable form of an attribute. Exceptions and user objects become None; the
    error's message already describes them.
    """
    if type(value) is str:
        return truncate_text(value)
    if type(value) is tuple:
        return [_plain(item) for item in value]
    is_number = type(value) is int and abs(value) <= NUMBER_MAX
    return value if is_number or type(value) is bool else None


def _rebuild(described: Any) -> RaftError:
    match described:
        case [list() as names, str() as text, dict() as fields, *_]:
            kind = next(
                (_ERRORS[name] for name in names if type(name) is str and name in _ERRORS),
                RaftError,
            )
        case _:
            raise WireError("a failure must be an array of names, text and attributes")
    for subclass, pattern in _RELEASED_TEXTS.items():
        if kind is subclass.__base__ and (found := re.search(pattern, text)):
            kind, fields = subclass, fields | found.groupdict()
    # NB: bypass the constructor, which would rebuild the message from arguments that are not all
    # available.
    error = kind.__new__(kind, text)
    for name, value in fields.items():
        # Do not let a remote attribute shadow a class attribute.
        if type(name) is str and name[:1].isalpha() and not hasattr(kind, name):
            setattr(error, name, tuple(value) if type(value) is list else value)
    return error
