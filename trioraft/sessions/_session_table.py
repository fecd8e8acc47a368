"""The replicated session table, which makes a retried command apply only once (dissertation 6.3).

Like the state machine's state, the table changes only through log entries and is part of snapshots.
Its entries have these layouts, with little-endian integers:

    open   1 byte 0, 8 bytes: the maximum number of sessions
    call   1 byte 1, 8 bytes session, 8 bytes sequence, 8 bytes acknowledged, then the command
    close  1 byte 2, 8 bytes session
    level  1 byte 3, 8 bytes: the group's new feature level
    owned  1 byte 4, 2 bytes: length of a client's name, the name, then an open, call or close

From `BATCH_LEVEL` on, a call with sequence 0 is a *batch* of commands with their own numbers.
Each is deduplicated and cached by itself, so it can be retried alone or in another batch.

Kinds 5 to 7 never reach the table: see `wire._renumbering`.

The table also holds the feature level (`group._levels`), because it is the library's part of the
replicated state. Code that supports only level 0 stops at a level entry or a table with a level.

Rules:

- From `OWNERS_LEVEL` on, a session belongs to the client name that opened it, and does not exist
  for any other. Members and clients without a certificate share the empty name.
- A session's id is the index of the entry that opened it.
- A call never opens a session, or a delayed duplicate from an expired session would be applied
  again.
- Sessions do not expire by time. The least recently used one is evicted when there are more than
  the latest open entry allows, or more than `ANSWERS_MAX_OF_GROUP` cached results.
- **Whether a command is applied depends only on the log**, never on a result. Results come from
  user code, so their values and sizes may differ between replicas, for example in a float or an
  error message. Eviction therefore goes by the number of results, which is the same everywhere.
- Memory is bounded separately. Beyond `ANSWER_BYTES_MAX_OF_GROUP` the oldest results are discarded,
  but the table still records that their commands were applied.
- A response may have no room for a result, and a node drops responses in a burst. So `bytes`
  results are also *held* until they are acknowledged, even if their session is evicted meanwhile:
  in memory only (`_held`).
"""

from __future__ import annotations

import contextlib
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Any, Final, TypeAlias

import attrs

from .. import _features
from .._errors import (
    LostResultError,
    RaftError,
    SessionExpiredError,
    SnapshotError,
    VersionError,
    WireError,
    text_of,
)
from .._features import BATCH_LEVEL, OWNERS_LEVEL
from .._machine import StateMachine
from .._types import Index
from ..wire import decode_value, encode_value
from ._batcher import BATCH_RESULT_BYTES, Batch, decode_batch
from ._held import BUDGET, HeldResults


def describe_error(declared: tuple[type[Exception], ...], error: Exception) -> list[Any] | None:
    """Convert a declared error to serializable values: ``[index of its class, arguments...]``.

    Return None if the state machine does not declare the error. Declaring a base class of the
    library's errors does not turn the library's rejections into results.
    """
    number = _number(declared, error)
    if number is None or (isinstance(error, RaftError) and type(error) not in declared):
        return None
    return [number, *map(_plain, error.args)]


def rebuild_error(declared: tuple[type[Exception], ...], description: Any) -> Exception:
    """Reverse `describe_error`.

    Raises:
        WireError: the error is not declared here.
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
    """Recreate an exception without calling `__init__`, whose parameters may differ from `args`."""
    error = kind.__new__(kind, *args)
    error.args = tuple(args)
    return error


def _number(declared: tuple[type[Exception], ...], error: Exception) -> int | None:
    """Return the index in `declared` of the error's class, or else of a base class."""
    if type(error) in declared:
        return declared.index(type(error))
    return next((number for number, base in enumerate(declared) if isinstance(error, base)), None)


def _plain(argument: Any) -> Any:
    """Return an exception argument as a serializable value."""
    try:
        if isinstance(argument, int | str | bytes | float | None):
            encode_value(argument)
            return argument
    except WireError:
        pass  # an enum, a huge integer or an unencodable character
    return text_of(argument)


Result: TypeAlias = "tuple[Any, Exception | None]"
"""A command's return value, or the declared error that it raised."""

ANSWERS_MAX: Final = 1 << 16
"""How far a session's oldest cached result may lag behind its newest sequence number."""

ANSWERS_MAX_OF_GROUP: Final = 1 << 18
"""The maximum number of cached results in all sessions. It exceeds `ANSWERS_MAX`, so the most
recently used session is never evicted.
"""

ANSWER_BYTES_MAX: Final = 256 << 10
"""A larger result is not cached, so a retry receives it only while it is held."""

ANSWER_BYTES_MAX_OF_GROUP: Final = 64 << 20
"""The maximum total size of cached results."""

_SHORT_BYTES: Final = 2 << 10
"""A result up to this size is never held, and always in the response of its batch."""

_EVICTED_MAX: Final = 256
"""How many evicted sessions keep their held results."""

_RECORD_BYTES: Final = 64 << 10
"""A snapshot record ends after this many bytes of results, since it is encoded in one piece."""

_OPEN: Final = struct.Struct("<BQ")
_CALL: Final = struct.Struct("<BQQQ")
_CLOSE: Final = struct.Struct("<BQ")
_LEVEL: Final = struct.Struct("<BQ")
_OWNER: Final = struct.Struct("<BH")
_OPENS, _CALLS, _CLOSES, _LEVELS, _OWNED = range(5)

_FORMAT: Final = 2
"""The snapshot format of a table with a feature level. Format 1 carries no number."""

_Answer: TypeAlias = "bytes | list[bytes]"
"""A cached result. A `bytes` result is stored as it is. Any other is a list with one encoded CBOR
value: ``[None, result]`` or ``[[index of the error's class, arguments...]]``. An empty list means
that the command was applied but its result is not cached.
"""

_NOT_KEPT: Final[list[bytes]] = []


def encode_open(sessions_max: int) -> bytes:
    return _OPEN.pack(_OPENS, sessions_max)


def encode_call(session_id: int, sequence: int, acknowledged: int, command: bytes) -> bytes:
    """
    Args:
        sequence: the command's number, from 1 and unique within the session.
        acknowledged: no command up to this number will be retried, so their results may be
            discarded.
    """
    return _CALL.pack(_CALLS, session_id, sequence, acknowledged) + command


def encode_close(session_id: int) -> bytes:
    return _CLOSE.pack(_CLOSES, session_id)


def encode_level(level: int) -> bytes:
    return _LEVEL.pack(_LEVELS, level)


def with_owner(name: str, entry: bytes) -> bytes:
    """Prefix an open, call or close entry with the name of the client that sent it."""
    encoded = name.encode()
    return _OWNER.pack(_OWNED, len(encoded)) + encoded + entry


def has_owner(payload: bytes) -> bool:
    """Whether a payload was made by `with_owner`."""
    return len(payload) >= _OWNER.size and payload[0] == _OWNED


def without_owner(payload: bytes) -> bytes:
    """Return the open, call or close in a payload."""
    return payload[_start(payload) :]


def _start(payload: bytes) -> int:
    """Return the offset after the owner prefix, or 0 if there is none."""
    return _OWNER.size + _OWNER.unpack_from(payload)[1] if has_owner(payload) else 0


def check_entry(payload: bytes) -> None:
    """Validate an open, call or close entry before it is logged.

    Raises:
        WireError: the payload is none of these.
    """
    size = len(payload)
    if not (
        (size >= _CALL.size and payload[0] == _CALLS)
        or (size == _OPEN.size and payload[0] in (_OPENS, _CLOSES))
    ):
        raise WireError(f"{size} bytes that are not a session entry")


def is_opening(payload: bytes) -> bool:
    """Whether an entry opens a session."""
    return payload[0] == _OPENS


def is_batch(payload: bytes) -> bool:
    """Whether a session entry is a call with sequence 0."""
    return payload.startswith(bytes(8), 9 + _start(payload) if payload[0] == _OWNED else 9)


def command_of(payload: bytes) -> bytes | None:
    """Return the command in a session entry, or None if the entry is not a call."""
    start = _start(payload)
    return payload[start + _CALL.size :] if payload[start] == _CALLS else None


def split_entry(payload: bytes) -> dict[int, bytes]:
    """Return the entries that the calls of a batch would have alone, by sequence number.

    Raises:
        WireError: the batch is malformed.
    """
    start = _start(payload)
    _, session_id, _, acknowledged = _CALL.unpack_from(payload, start)
    if (batch := decode_batch(payload[start + _CALL.size :])) is None:
        raise WireError("a session entry with sequence 0 must be a batch of calls")
    return {
        sequence: payload[:start] + encode_call(session_id, sequence, acknowledged, command)
        for sequence, command in batch.items()
    }


def fit_response(
    results: dict[int, bytes | None], hold: Callable[[int, bytes], bool] | None = None
) -> dict[int, bytes | None]:
    """Replace the results for which a batch's response has no room with None.

    Args:
        hold: returns whether a retry will find a result. If not, it stays in the response.
    """
    room = BATCH_RESULT_BYTES
    for sequence, result in results.items():
        if result is not None and (size := len(result)) > _SHORT_BYTES:
            if size <= room or (hold and not hold(sequence, result)):
                room -= size
            else:
                results[sequence] = None
    return results


@attrs.define
class _Session:
    acknowledged: int = 0
    """Commands up to this sequence number are never applied again."""
    answers: dict[int, _Answer] = attrs.Factory(dict)
    """Cached results by sequence number."""
    owner: bytes | None = None
    """None if the session was opened below `OWNERS_LEVEL`, so that any caller may use it."""
    held: HeldResults = attrs.Factory(HeldResults)
    """Results that their callers may have yet to fetch. They are not in snapshots."""

    def release(self) -> None:
        BUDGET.release(self.held, *self.held.copy())


_NO_SESSIONS: Final = OrderedDict[int, _Session]()
"""Shared by all groups without sessions, to keep idle groups small."""


class SessionTable:
    """The sessions of one replica, least recently used first."""

    def __init__(self, declared: tuple[type[Exception], ...]) -> None:
        self._declared = declared
        self._sessions = self._evicted = _NO_SESSIONS
        self._count = 0  # cached results in all sessions
        self._bytes = 0  # their total size
        self._unfinished: dict[int, bytes | None] | None = None
        """The results so far of a batch that `run` has interrupted, and that is applied again."""
        self.level = 0
        """The group's feature level, as of the last entry."""

    def apply(self, index: Index, payload: bytes, run: Callable[[bytes], Result]) -> Result:
        """Apply the session entry at `index`. `run` applies a command to the state machine.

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
            gone = self._evicted.get(session_id)
            if gone and gone.owner in (caller, None) and (held := gone.held.get(sequence)):
                return held, None
            return None, SessionExpiredError(session_id)
        self._sessions.move_to_end(session_id)
        command = payload[_CALL.size :]
        batch = None if sequence or self.level < BATCH_LEVEL else decode_batch(command)
        acknowledged = max(acknowledged, (max(batch) if batch else sequence) - ANSWERS_MAX)
        if acknowledged > session.acknowledged:
            self._acknowledge(session, acknowledged)
        if batch:
            return self._apply_batch(session_id, session, batch, run), None
        return self._apply_call(session_id, session, sequence, command, run)

    @property
    def batch_place(self) -> int:
        """How many calls of the current batch have a result. 0 between entries."""
        return len(self._unfinished or ())

    def _apply_batch(
        self, session_id: int, session: _Session, batch: Batch, run: Callable[[bytes], Result]
    ) -> dict[int, bytes | None]:
        """Return the results by sequence number. None tells a caller to ask again."""
        results = self._unfinished = self._unfinished or {}
        for sequence, command in batch.items():
            if sequence not in results:
                results[sequence] = self._apply_call(session_id, session, sequence, command, run)[0]
        self._unfinished = None
        return fit_response(results, partial(BUDGET.hold, session.held))

    def _apply_call(
        self,
        session_id: int,
        session: _Session,
        sequence: int,
        command: bytes,
        run: Callable[[bytes], Result],
    ) -> Result:
        answers = session.answers
        known = answers.get(sequence)
        if known is not None:
            if (held := session.held.get(sequence)) is not None:
                return held, None
            return self._decode(known)
        if sequence <= session.acknowledged:
            return None, SessionExpiredError(session_id, sequence)
        result = run(command)
        answers[sequence] = answer = self._encode(result)
        self._count += 1
        if self._count > ANSWERS_MAX_OF_GROUP:
            self._evict(len(self._sessions))
        self._bytes += _size(answer)
        if self._bytes > ANSWER_BYTES_MAX_OF_GROUP:
            self._discard_results()
        if type(value := result[0]) is bytes and len(value) > _SHORT_BYTES:
            BUDGET.hold(session.held, sequence, value)
        return result

    def _apply_other(self, index: Index, payload: bytes, caller: bytes) -> Index | None:
        """Apply an open, a close or a level entry, and return its result."""
        kind, number = _OPEN.unpack(payload)  # all three have this layout
        if kind == _OPENS:
            if self._sessions is _NO_SESSIONS:
                self._sessions = OrderedDict()
            self._sessions[index] = _Session(owner=caller if self.level >= OWNERS_LEVEL else None)
            self._evict(number)
            return index
        if kind == _LEVELS:
            self._raise_level(number)
        elif number in self._sessions and self._sessions[number].owner in (caller, None):
            self._drop(number).release()
        return None

    def _raise_level(self, level: int) -> None:
        if level > _features.FEATURE_LEVEL:
            raise VersionError(
                f"the group is at feature level {level}, and the trioraft on this node supports"
                f" {_features.FEATURE_LEVEL}: upgrade trioraft"
            )
        self.level = max(self.level, level)

    def load(self) -> None:
        """Load the stored table, if the state machine is durable."""

    # --- eviction ---------------------------------------------------------------------------------

    def _acknowledge(self, session: _Session, acknowledged: int) -> None:
        """Discard the results up to `acknowledged`, in amortized constant time per result."""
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
                if sequence in session.held:
                    BUDGET.release(session.held, sequence)
        session.acknowledged = acknowledged

    def _evict(self, sessions_max: int) -> None:
        """Evict the least recently used sessions until the limits hold."""
        while len(self._sessions) > max(sessions_max, 1) or self._count > ANSWERS_MAX_OF_GROUP:
            session_id = next(iter(self._sessions))
            if (session := self._drop(session_id)).held:
                self._evicted = self._evicted or OrderedDict()
                self._evicted[session_id] = _Session(owner=session.owner, held=session.held)
                if len(self._evicted) > _EVICTED_MAX:
                    self._evicted.popitem(last=False)[1].release()

    def _drop(self, session_id: int) -> _Session:
        session = self._sessions.pop(session_id)
        self._count -= len(session.answers)
        self._bytes -= sum(map(_size, session.answers.values()))
        return session

    def _discard_results(self) -> None:
        """Discard results down to 3/4 of the byte limit, starting with the oldest results of the
        least recently used sessions.
        """
        enough = ANSWER_BYTES_MAX_OF_GROUP * 3 // 4
        for session in self._sessions.values():
            for sequence, answer in session.answers.items():
                if self._bytes <= enough:
                    return
                self._bytes -= _size(answer)
                session.answers[sequence] = _NOT_KEPT

    # --- cached results ---------------------------------------------------------------------------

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
                # The class may have been declared only by older code, or have an unusual
                # constructor. Neither may stop the group.
                with contextlib.suppress(Exception):
                    return None, rebuild_error(self._declared, description)
        return None, LostResultError(
            "the command was applied, once, and its answer was lost on the way: the result was too"
            " large to be cached for a retry, or not serializable. Do not repeat the command"
        )

    # --- snapshots --------------------------------------------------------------------------------

    def records(self) -> Iterator[Any]:
        """Return a copy of the table as the leading records of a snapshot. The iterator may be
        consumed later, in another thread.

        The first record is the number of sessions, or ``[format, level, number of sessions]`` above
        level 0. Each session follows as ``[session, acknowledged, results, has_more]``, plus its
        owner if it has one. A session with many results spans several records.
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
        """Build a table from the output of `SessionTable.records`, leaving the iterator at the
        state machine's first record.

        Raises:
            SnapshotError: `records` does not start with a table.
            VersionError: this code does not support the table's feature level.
        """
        table = self._new()
        table._sessions = OrderedDict()
        try:
            count = next(records)
            if type(count) is list:
                table._raise_level(count[1])  # check first: a later level may have another format
                _, _, count = count
            for _ in range(count):
                has_more = True
                while has_more:
                    session_id, acknowledged, answers, has_more, *owner = next(records)
                    session = _Session(acknowledged, {}, *owner)
                    table._sessions.setdefault(session_id, session).answers.update(answers)
                    table._count += len(answers)
                    table._bytes += sum(map(_size, answers.values()))
        except (StopIteration, AttributeError, LookupError, TypeError, ValueError) as error:
            raise SnapshotError(
                f"a snapshot that does not begin with a table of sessions: {error}"
            ) from error
        return table

    def _new(self) -> SessionTable:
        return SessionTable(self._declared)


STEPS_BYTES: Final = 1 << 20
"""How many bytes of deltas may be stored before the table is rewritten, however small it is."""

_REPEATED: Final[Result] = ([], None)
"""A placeholder result for a command that is skipped when deltas are replayed."""


class StoredSessions(SessionTable):
    """The session table of a durable state machine, which stores it along with its own state
    (`StateMachine.store_state`).

    The first stored records are a whole table, as in a snapshot. Each later one is a list of deltas
    (`_steps`): ``[index, entry without its command, result]`` per session entry. On startup the
    deltas are replayed on the table without running any command. When they outgrow the table, a
    whole table replaces all records.

    All methods run in the state machine's thread.
    """

    def __init__(
        self, declared: tuple[type[Exception], ...], machine: StateMachine, *, is_read: bool = False
    ) -> None:
        super().__init__(declared)
        self._machine = machine
        self._is_read = is_read
        self._steps = list[Any]()
        self._answer: _Answer = _NOT_KEPT
        # Remaining bytes for deltas. Starts at 0, so that a whole table is stored first.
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
        """Make the state machine store its state and this table as of `index`."""
        records = [encode_value(self._steps)] if self._steps else []
        self._room -= sum(map(len, records))
        replace = self._room < 0
        if replace:
            records = [encode_value(record) for record in self.records()]
            self._room = STEPS_BYTES + 2 * sum(map(len, records))
        self._machine.store_state(index, records, replace=replace)
        self._steps = []

    def store_restored(self, index: Index) -> None:
        """Make the state machine store its restored state and the whole table."""
        self._room = -1
        self.store(index)

    def records(self) -> Iterator[Any]:
        self.load()
        return super().records()

    def load(self) -> None:
        """Load the stored table on first use."""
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
