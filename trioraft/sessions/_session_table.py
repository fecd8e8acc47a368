"""What a group remembers of its clients' sessions, so that a command that arrives twice is applied
once (dissertation 6.3).

The table is state like the machine's own: only entries of the log change it, and snapshots carry
it. An entry of a session is one of these, its numbers little-endian:

    open   1 byte 0, 8 bytes: how many sessions there may be
    call   1 byte 1, 8 bytes session, 8 bytes sequence, 8 bytes acknowledged, then the command
    close  1 byte 2, 8 bytes session
    level  1 byte 3, 8 bytes: the group's feature level from here on
    owned  1 byte 4, 2 bytes: length of a client's name, the name, then an open, call or close

The table also holds the feature level (`_levels`), because it is the part of the replicated state
that belongs to the library. Code of level 0 stops at a level entry, and at a table with a level.

Rules:

- From `OWNERS_LEVEL` on, a session belongs to the name in the entry that opened it. Members and
  clients without a certificate share the empty name. For any other name the session does not exist.
- The id of a session is the index of the entry that opened it.
- A call never begins a session: a late copy of a call of a forgotten session would be applied a
  second time.
- No clock ends a session. The table forgets a session when there are more sessions than the newest
  opening entry allows, or more answers than `ANSWERS_MAX_OF_GROUP`. It forgets the session first
  that has not been used for the longest stretch of the log.
- **Whether a command is applied depends on the log alone**, and never on an answer. Users' code
  makes the answers, so they may differ between replicas, in a float or in the text of an error, and
  so may their sizes. The table therefore counts which commands have an answer, and this count is
  equal on all replicas.
- The memory that the answers take up is bounded separately: beyond `ANSWER_BYTES_MAX_OF_GROUP` the
  table gives up the oldest answers. It still knows that their commands were applied.

The file has four parts: the errors that a machine declares as results, as plain values
(`describe_error`); the entries of a session as bytes (`encode_call`); the table (`SessionTable`);
the table in a machine that stores its state by itself (`StoredSessions`).
"""

from __future__ import annotations

import contextlib
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final, TypeAlias

import attrs

from .. import _features
from .._errors import (
    RaftError,
    ResultError,
    SessionExpiredError,
    SnapshotError,
    VersionError,
    WireError,
    text_of,
)
from .._machine import StateMachine
from .._types import Index
from ..wire import decode_value, encode_value


def describe_error(declared: tuple[type[Exception], ...], error: Exception) -> list[Any] | None:
    """Describe an error that the machine declares as a result by plain values, which can travel to
    another node, or be kept.

    Returns ``[number of its class, arguments...]``; None if the machine does not declare the error.

    If a machine declares a base class of the library's own errors, a refusal by the library still
    does not become a result.
    """
    number = _number(declared, error)
    if number is None or (isinstance(error, RaftError) and type(error) not in declared):
        return None
    return [number, *map(_plain, error.args)]


def rebuild_error(declared: tuple[type[Exception], ...], description: Any) -> Exception:
    """Make the error that `describe_error` described.

    Raises:
        WireError: no such error is declared here.
    """
    if (
        type(description) is not list
        or not description
        or type(description[0]) is not int
        or not 0 <= description[0] < len(declared)
    ):
        raise WireError(f"an error that is not declared here: {description!r}")
    return make_error(declared[description[0]], description[1:])


def make_error(kind: type[Exception], args: list[Any]) -> Exception:
    """Make an error as it was raised, without running its constructor: the constructor may want
    other arguments than those that the error kept.
    """
    error = kind.__new__(kind, *args)
    error.args = tuple(args)
    return error


def _number(declared: tuple[type[Exception], ...], error: Exception) -> int | None:
    """The number of the machine's declared error that this is: of the class itself, or else of a
    base class.
    """
    if type(error) in declared:
        return declared.index(type(error))
    return next((number for number, base in enumerate(declared) if isinstance(error, base)), None)


def _plain(argument: Any) -> Any:
    """An exception's argument as a value that can travel."""
    try:
        if isinstance(argument, int | str | bytes | float | None):
            encode_value(argument)
            return argument
    except WireError:
        pass  # an enum, a very large number, or a character that has no encoding
    return text_of(argument)


Result: TypeAlias = "tuple[Any, Exception | None]"
"""What a command returned, or the declared error that it raised."""

ANSWERS_MAX: Final = 1 << 16
"""How far a session's oldest command that has an answer may be behind its newest one."""

ANSWERS_MAX_OF_GROUP: Final = 1 << 18
"""Answers of all sessions together. This is more than one session can have, so the newest session
always stays.
"""

ANSWER_BYTES_MAX: Final = 256 << 10
"""A larger answer is not kept: it reaches the first caller that asks for it, or no caller."""

ANSWER_BYTES_MAX_OF_GROUP: Final = 64 << 20
"""Bytes that the answers of all sessions may take up together."""

_RECORD_BYTES: Final = 64 << 10
"""Bytes of answers after which a record of a snapshot ends. A record is encoded in one piece."""

_OPEN: Final = struct.Struct("<BQ")
_CALL: Final = struct.Struct("<BQQQ")
_CLOSE: Final = struct.Struct("<BQ")
_LEVEL: Final = struct.Struct("<BQ")
_OWNER: Final = struct.Struct("<BH")
_OPENS, _CALLS, _CLOSES, _LEVELS, _OWNED = range(5)

OWNERS_LEVEL: Final = 1
"""The feature level from which sessions have owners."""

_FORMAT: Final = 2
"""Of a table with a feature level, in snapshots. Format 1 has no number."""

_Answer: TypeAlias = "bytes | list[bytes]"
"""An answer as it is kept. Bytes are kept as they were returned. Anything else is one CBOR value in
a list: ``[None, result]`` or ``[[number of the error's class, arguments...]]``. An empty list: the
command was applied, and its answer is not kept.
"""

_NOT_KEPT: Final[list[bytes]] = []


def encode_open(sessions_max: int) -> bytes:
    return _OPEN.pack(_OPENS, sessions_max)


def encode_call(session_id: int, sequence: int, acknowledged: int, command: bytes) -> bytes:
    """
    Args:
        sequence: of the command; from 1, and never used for another command of this session.
        acknowledged: no command up to this one will be proposed again, so its answer may be
            forgotten.
    """
    return _CALL.pack(_CALLS, session_id, sequence, acknowledged) + command


def encode_close(session_id: int) -> bytes:
    return _CLOSE.pack(_CLOSES, session_id)


def encode_level(level: int) -> bytes:
    return _LEVEL.pack(_LEVELS, level)


def with_owner(name: str, entry: bytes) -> bytes:
    """Add the name of the client that sent it to an open, call or close."""
    encoded = name.encode()
    return _OWNER.pack(_OWNED, len(encoded)) + encoded + entry


def has_owner(payload: bytes) -> bool:
    """Whether a payload was made by `with_owner`."""
    return len(payload) >= _OWNER.size and payload[0] == _OWNED


def without_owner(payload: bytes) -> bytes:
    """Return the open, call or close in a payload."""
    return payload[_start(payload) :]


def _start(payload: bytes) -> int:
    """Return the offset behind the owner; 0 if there is none."""
    return _OWNER.size + _OWNER.unpack_from(payload)[1] if has_owner(payload) else 0


def check_entry(payload: bytes) -> None:
    """Reject a payload that is not an open, call or close, before it is in the log.

    Raises:
        WireError: it is none.
    """
    size = len(payload)
    if not (
        (size >= _CALL.size and payload[0] == _CALLS)
        or (size == _OPEN.size and payload[0] in (_OPENS, _CLOSES))
    ):
        raise WireError(f"{size} bytes that are no entry of a session")


def is_opening(payload: bytes) -> bool:
    """Whether an entry opens a session."""
    return payload[0] == _OPENS


def command_of(payload: bytes) -> bytes | None:
    """Return the command in an entry of a session; None if the entry is not a call."""
    start = _start(payload)
    return payload[start + _CALL.size :] if payload[start] == _CALLS else None


@attrs.define
class _Session:
    acknowledged: int = 0
    """Commands up to this are not applied again."""
    answers: dict[int, _Answer] = attrs.Factory(dict)
    """By sequence."""
    owner: bytes | None = None
    """None: it was opened below `OWNERS_LEVEL`, and any caller may use it."""


_NO_SESSIONS: Final = OrderedDict[int, _Session]()
"""What all groups without sessions share: a node holds very many of them."""


class SessionTable:
    """The sessions of one replica of a group, in the order of their last use: the longest unused
    comes first.
    """

    def __init__(self, declared: tuple[type[Exception], ...]) -> None:
        self._declared = declared
        self._sessions = _NO_SESSIONS
        self._count = 0  # answers of all sessions
        self._bytes = 0  # that these answers take up
        self.level = 0
        """The group's feature level, as of the last entry."""

    def apply(self, index: Index, payload: bytes, run: Callable[[bytes], Result]) -> Result:
        """Carry out the entry at `index`; `run` applies a command to the machine.

        Raises:
            VersionError: the entry raises the feature level beyond what this code supports.
        """
        kind, caller = payload[0], b""
        if kind == _OWNED:
            start = _start(payload)
            caller, payload = payload[_OWNER.size : start], payload[start:]
            kind = payload[0]
        if kind != _CALLS:
            return self._apply_other(index, payload, caller), None
        _, session_id, sequence, acknowledged = _CALL.unpack_from(payload)
        session = self._sessions.get(session_id)
        if session is None or session.owner not in (caller, None):
            return None, SessionExpiredError(session_id)
        self._sessions.move_to_end(session_id)
        acknowledged = max(acknowledged, sequence - ANSWERS_MAX)
        if acknowledged > session.acknowledged:
            self._acknowledge(session, acknowledged)
        answers = session.answers
        known = answers.get(sequence)
        if known is not None:
            return self._decode(known)
        if sequence <= session.acknowledged:
            return None, SessionExpiredError(session_id, sequence)
        result = run(payload[_CALL.size :])
        answers[sequence] = answer = self._encode(result)
        self._count += 1
        if self._count > ANSWERS_MAX_OF_GROUP:
            self._forget_quietest(len(self._sessions))
        self._bytes += _size(answer)
        if self._bytes > ANSWER_BYTES_MAX_OF_GROUP:
            self._give_up_answers()
        return result

    def _apply_other(self, index: Index, payload: bytes, caller: bytes) -> Index | None:
        """Apply an open, a close or a level entry, and return its result."""
        kind, number = _OPEN.unpack(payload)  # all three have this layout
        if kind == _OPENS:
            if self._sessions is _NO_SESSIONS:
                self._sessions = OrderedDict()
            self._sessions[index] = _Session(owner=caller if self.level >= OWNERS_LEVEL else None)
            self._forget_quietest(number)
            return index
        if kind == _LEVELS:
            self._raise_level(number)
        elif number in self._sessions and self._sessions[number].owner in (caller, None):
            self._drop(number)
        return None

    def _raise_level(self, level: int) -> None:
        if level > _features.FEATURE_LEVEL:
            raise VersionError(
                f"the group is at feature level {level}, and the trioraft on this node supports"
                f" {_features.FEATURE_LEVEL}: upgrade trioraft"
            )
        self.level = max(self.level, level)

    def load(self) -> None:
        """Read what a state machine has stored of this table, if it stores any."""

    # --- what is forgotten ------------------------------------------------------------------------

    def _acknowledge(self, session: _Session, acknowledged: int) -> None:
        """Forget the answers up to `acknowledged`. Over the life of a session, this takes time in
        proportion to the number of its answers.
        """
        answers, before = session.answers, session.acknowledged
        is_step = acknowledged - before <= len(answers)
        for sequence in (
            range(before + 1, acknowledged + 1)
            if is_step
            else [one for one in answers if one <= acknowledged]
        ):
            answer = answers.pop(sequence, None)
            if answer is not None:
                self._count -= 1
                self._bytes -= _size(answer)
        session.acknowledged = acknowledged

    def _forget_quietest(self, sessions_max: int) -> None:
        """Forget the sessions that have been unused for longest, until the bounds hold."""
        while len(self._sessions) > max(sessions_max, 1) or self._count > ANSWERS_MAX_OF_GROUP:
            self._drop(next(iter(self._sessions)))

    def _drop(self, session_id: int) -> None:
        session = self._sessions.pop(session_id, None)
        if session is not None:
            self._count -= len(session.answers)
            self._bytes -= sum(map(_size, session.answers.values()))

    def _give_up_answers(self) -> None:
        """Make room, a quarter of the bound at once: answers of the sessions that have been unused
        for longest go first, and of one session the older answers.
        """
        enough = ANSWER_BYTES_MAX_OF_GROUP * 3 // 4
        for session in self._sessions.values():
            for sequence, answer in session.answers.items():
                if self._bytes <= enough:
                    return
                self._bytes -= _size(answer)
                session.answers[sequence] = _NOT_KEPT

    # --- answers ----------------------------------------------------------------------------------

    def _encode(self, result: Result) -> _Answer:
        value, error = result
        if type(value) is bytes:
            return value if len(value) <= ANSWER_BYTES_MAX else _NOT_KEPT
        description = None if error is None else describe_error(self._declared, error)
        if error is not None and description is None:
            return _NOT_KEPT
        try:
            answer = encode_value([None, value] if error is None else [description])
        except WireError:
            return _NOT_KEPT
        return [answer] if len(answer) <= ANSWER_BYTES_MAX else _NOT_KEPT

    def _decode(self, answer: _Answer) -> Result:
        if isinstance(answer, bytes):
            return answer, None
        match [decode_value(one) for one in answer]:
            case [[None, value]]:
                return value, None
            case [[description]]:
                # NB: the class may be declared only by the code that ran then, or its constructor
                # may be unusual. Neither may stop the group.
                with contextlib.suppress(Exception):
                    return None, rebuild_error(self._declared, description)
        text = "the command was applied, once, and its answer was lost on the way"
        return None, ResultError(
            f"{text}: it was too large to be kept for a second question, or is nothing that can be"
            " told"
        )

    # --- in snapshots -----------------------------------------------------------------------------

    def records(self) -> Iterator[Any]:
        """The table as it is now, as records that come before the machine's. The records may be
        pulled later, in another thread.

        The first record is the number of sessions; above level 0 it is ``[format, level, number of
        sessions]``. Then comes ``[session, acknowledged, answers, whether more follow]``, several
        times for a session with many answers, and with the owner at the end if there is one.
        """
        count = len(self._sessions)
        return _to_records(
            [_FORMAT, self.level, count] if self.level else count,
            {
                session_id: _Session(one.acknowledged, one.answers.copy(), one.owner)
                for session_id, one in self._sessions.items()
            },
        )

    def restored(self, records: Iterator[Any]) -> SessionTable:
        """Make a table of the records that `SessionTable.records` yielded. The iterator `records`
        is left at the first record of the machine.

        Raises:
            SnapshotError: `records` does not begin with a table.
            VersionError: the table is of a feature level that this code does not support.
        """
        table = self._new()
        table._sessions = OrderedDict()
        try:
            count = next(records)
            if type(count) is list:
                table._raise_level(count[1])  # first: a later level may have another format
                _, _, count = count
            for _ in range(count):
                has_more = True
                while has_more:
                    session_id, acknowledged, answers, has_more, *owner = next(records)
                    session = _Session(acknowledged, {}, *owner)
                    table._sessions.setdefault(session_id, session).answers.update(answers)
                    table._count += len(answers)
                    table._bytes += sum(map(_size, answers.values()))
        except (StopIteration, AttributeError, IndexError, TypeError, ValueError) as error:
            raise SnapshotError(
                f"a snapshot that does not begin with a table of sessions: {error}"
            ) from error
        return table

    def _new(self) -> SessionTable:
        return SessionTable(self._declared)


STEPS_BYTES: Final = 1 << 20
"""Bytes of steps that a machine keeps, however small the table is."""

_REPEATED: Final[Result] = ([], None)
"""Stands for the result of a command that does not run again."""


class StoredSessions(SessionTable):
    """The table of a machine that stores its state by itself, and keeps the table with that state
    (`StateMachine.store_state`).

    The machine keeps records. The first ones hold a whole table, as in a snapshot. Each further one
    holds *steps*: ``[index, entry without its command, answer]`` for each entry of a session since
    then. At the next start, the steps are repeated on the table, and no command runs for that. When
    the steps outweigh the table, the whole table takes the place of all records.

    All methods are for the machine's thread.
    """

    def __init__(
        self, declared: tuple[type[Exception], ...], machine: StateMachine, *, is_read: bool = False
    ) -> None:
        super().__init__(declared)
        self._machine = machine
        self._is_read = is_read
        self._steps = list[Any]()
        self._answer: _Answer = _NOT_KEPT
        # Bytes of steps for which the machine has room. 0: it has no table that they could follow.
        self._room = 0

    def apply(self, index: Index, payload: bytes, run: Callable[[bytes], Result]) -> Result:
        self.load()
        self._answer = _NOT_KEPT
        result = super().apply(index, payload, run)
        self._steps.append([index, payload[: _start(payload) + _CALL.size], self._answer])
        return result

    def _encode(self, result: Result) -> _Answer:
        if result is not _REPEATED:
            self._answer = super()._encode(result)
        return self._answer

    def store(self, index: Index) -> None:
        """Have the machine store its state as of `index`, with this table."""
        records = [encode_value(self._steps)] if self._steps else []
        self._room -= sum(map(len, records))
        replace = self._room < 0
        if replace:
            records = [encode_value(record) for record in self.records()]
            self._room = STEPS_BYTES + 2 * sum(map(len, records))
        self._machine.store_state(index, records, replace=replace)
        self._steps = []

    def store_restored(self, index: Index) -> None:
        """Have the machine store the state that it has restored, with this table."""
        self._room = -1
        self.store(index)

    def records(self) -> Iterator[Any]:
        self.load()
        return super().records()

    def load(self) -> None:
        """Take over what the machine has stored, if that was not done yet."""
        if self._is_read:
            return
        records = map(decode_value, self._machine.stored_sessions())
        if (first := next(records, None)) is not None:
            table = self.restored(chain([first], records))
            self._sessions, self._count, self._bytes = table._sessions, table._count, table._bytes
            self.level = table.level
            for steps in records:
                for index, payload, self._answer in steps:
                    super().apply(index, payload, lambda _: _REPEATED)
        self._is_read = True

    def _new(self) -> StoredSessions:
        return StoredSessions(self._declared, self._machine, is_read=True)


def _size(answer: _Answer) -> int:
    if isinstance(answer, bytes):
        return len(answer)
    return len(answer[0]) if answer else 0


def _to_records(head: object, sessions: dict[int, _Session]) -> Iterator[Any]:
    yield head
    for session_id, session in sessions.items():
        acknowledged, owner = session.acknowledged, [] if session.owner is None else [session.owner]
        piece, size = dict[int, _Answer](), 0
        for sequence, answer in session.answers.items():
            if size >= _RECORD_BYTES:
                yield [session_id, acknowledged, piece, True, *owner]
                piece, size = {}, 0
            piece[sequence] = answer
            size += _size(answer) + 16
        yield [session_id, acknowledged, piece, False, *owner]
