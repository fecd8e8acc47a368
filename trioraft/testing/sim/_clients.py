"""The simulated clients. They record every request and result, to check them against the final log.

- A plain command is retried only if it is known not to be in any log.
- A session command is retried with the same sequence number until it has a result, and sometimes
  once more. It must still take effect only once.
- Reads may go to any node.
"""

from __future__ import annotations

import random
from collections import OrderedDict, defaultdict
from collections.abc import Iterable
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import attrs

from ..._errors import (
    BusyError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    RaftError,
    SessionExpiredError,
)
from ..._types import NEVER, GroupId, Millis, NodeId
from ...core import Entry, EntryKind
from ...sessions._session_table import encode_call, encode_close, encode_open
from .._histories import Placeable, find_misplaced
from .._violation import PropertyViolation
from ._applier import Outcome
from ._disk import Command

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from ._simulator import Simulator


SESSIONS = 3
"""The number of session clients per group."""
SESSION_ATTEMPTS_MAX = 6
AGAIN_MS = (100, 2500)
"""The range of a session client's retry timeout."""
_LATE = 0.3
"""The probability that a command is sent again after its result arrived."""
_CLOSES = 0.03
"""The probability that a client closes its session before a command."""
_NOT_APPENDED = (NotLeaderError, BusyError, ProposalDroppedError)
"""Errors that guarantee that the attempt is not in any log."""


@attrs.define(eq=False)
class _Sequenced:
    """A session command that is in flight."""

    operation: Operation
    session: int
    sequence: int
    open_attempts: int = 0
    """The number of attempts that may have taken effect."""
    is_given_up: bool = False


@attrs.frozen(eq=False)
class SessionAttempt:
    """One request sent by a session client."""

    client: SessionClient
    payload: bytes
    command: _Sequenced | None = None
    """None if the request opens or closes the session."""

    kind = EntryKind.SESSION

    def accepted(self) -> None:
        pass

    def succeed(self, outcome: Outcome) -> None:
        if self.command is not None:
            self.client.acknowledged(self.command, self.payload, outcome)
        elif outcome.entry.payload == self.payload:
            self.client.opened(outcome)

    def fail(self, error: RaftError) -> None:
        if self.command is not None:
            self.client.failed(self.command, error)
        else:
            self.client.clients.may_retry(self.client.group, error, 0)


class SessionClient:
    """A client with its own session. It opens a new session when the old one ends."""

    def __init__(self, clients: Clients, group: GroupId) -> None:
        self.clients, self.group = clients, group
        self._session: int | None = None
        self._next = 1
        self._in_flight: set[int] = set()
        self._waiting: list[Operation] = []
        self._opening = 0

    def issue(self, size: int) -> Operation:
        """Send a command, once a session is open."""
        operation = self.clients.begin(self.group, size)
        operation.fate = "refused"  # not sent yet
        if self._session is not None and self.clients.random.random() < _CLOSES:
            self._send(SessionAttempt(self, encode_close(self._session)))
            self._session = None
        self._waiting.append(operation)
        if self._session is not None:
            self._send_waiting()
        elif not self._opening:
            self._open(SESSION_ATTEMPTS_MAX)
        return operation

    # --- the session ------------------------------------------------------------------------------

    def _open(self, attempts: int) -> None:
        self._opening = attempts
        if self._session is None and attempts and self._waiting:
            self._send(
                SessionAttempt(
                    self, encode_open(self.clients.simulator.schedule.config.sessions_max)
                )
            )
            self._later(self._open, attempts - 1)

    def opened(self, outcome: Outcome) -> None:
        if self._session is None and self._opening:
            self._session, self._next, self._opening = outcome.result[0], 1, 0
            self._in_flight.clear()
            self._send_waiting()

    def _send_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for operation in waiting:
            command = _Sequenced(operation, self._session or 0, self._next)
            self._next += 1
            self._in_flight.add(command.sequence)
            self._ask(command)

    # --- commands ---------------------------------------------------------------------------------

    def _ask(self, command: _Sequenced) -> None:
        """Send a command, unless its outcome is known or it has run out of attempts."""
        operation = command.operation
        if operation.fate == "acknowledged" or command.is_given_up:
            return
        if operation.attempts >= SESSION_ATTEMPTS_MAX:
            self._forget(command)
            return
        operation.attempts += 1
        operation.fate = "unknown"
        self._send_command(command)
        self._later(self._ask, command)

    def _send_command(self, command: _Sequenced) -> None:
        acknowledged = (
            min(self._in_flight, default=self._next) - 1
            if command.session == self._session
            else command.sequence - 1
        )
        self._send_once(
            command,
            encode_call(command.session, command.sequence, acknowledged, command.operation.payload),
        )

    def _send_once(self, command: _Sequenced, payload: bytes) -> None:
        command.open_attempts += 1
        if not self._send(SessionAttempt(self, payload, command)):
            command.open_attempts -= 1

    def acknowledged(self, command: _Sequenced, payload: bytes, outcome: Outcome) -> None:
        is_news = command.operation.fate != "acknowledged"
        self.clients.acknowledged(command.operation, payload, outcome)
        if is_news:
            self._forget(command)
            if self.clients.random.random() < _LATE:
                self._later(self._send_once, command, payload)

    def failed(self, command: _Sequenced, error: RaftError) -> None:
        if isinstance(error, _NOT_APPENDED):
            command.open_attempts -= 1
            if self.clients.may_retry(self.group, error, 0) and command.operation.fate == "unknown":
                self.clients.later(self._ask, command)
        elif isinstance(error, SessionExpiredError):
            # This attempt had no effect, but an earlier one may have.
            command.open_attempts -= 1
            if command.session == self._session and error.sequence is None:
                self._session = None
            self._forget(command)

    def _forget(self, command: _Sequenced) -> None:
        """Stop retrying a command."""
        command.is_given_up = True
        if command.session == self._session:
            self._in_flight.discard(command.sequence)
        if command.operation.fate != "acknowledged":
            command.operation.fate = "unknown" if command.open_attempts else "refused"

    # --- sending ----------------------------------------------------------------------------------

    def _send(self, attempt: SessionAttempt) -> bool:
        node = self.clients.choose(self.group)
        if node is not None:
            self.clients.simulator.nodes[node].propose(self.group, attempt)
        return node is not None

    def _later(self, call: Any, *args: object) -> None:
        delay: Millis = self.clients.random.randint(*AGAIN_MS)
        self.clients.simulator.call_in(delay, call, *args)


class SessionClients:
    """The session clients of all groups."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._by_group: dict[GroupId, list[SessionClient]] = {}

    def issue(self, group: GroupId, size: int) -> Operation:
        """Send a new command in a random session."""
        if group not in self._by_group:
            self._by_group[group] = [SessionClient(self._clients, group) for _ in range(SESSIONS)]
        return self._clients.random.choice(self._by_group[group]).issue(size)

    @staticmethod
    def replay(log: Iterable[Entry]) -> list[int]:
        """Return the numbers of a log's commands, in the order in which they take effect.

        This is deliberately independent of the library's session table.
        """
        effects: list[int] = []
        sessions: OrderedDict[int, tuple[int, set[int]]] = OrderedDict()
        for entry in log:
            if entry.kind is EntryKind.COMMAND:
                effects.append(Command.decode(entry.payload).number)
            elif entry.kind is EntryKind.SESSION:
                effects += _replay(entry, sessions)
        return effects


def _replay(entry: Entry, sessions: OrderedDict[int, tuple[int, set[int]]]) -> list[int]:
    """Apply one session entry, and return the numbers of the commands that take effect.

    `sessions` maps each session to its acknowledged sequence number and the later ones applied.
    """
    numbers = [int.from_bytes(entry.payload[at : at + 8], "little") for at in (1, 9, 17)]
    if entry.payload[0] == 0:
        sessions[entry.index] = (0, set())
        while len(sessions) > numbers[0]:
            sessions.popitem(last=False)
    elif entry.payload[0] == 2:
        sessions.pop(numbers[0], None)
    elif numbers[0] in sessions:
        session, sequence, acknowledged = numbers
        forgotten, answered = sessions[session]
        forgotten = max(forgotten, acknowledged)
        sessions[session] = (forgotten, answered)
        sessions.move_to_end(session)
        if sequence > forgotten and sequence not in answered:
            answered.add(sequence)
            return [Command.decode(entry.payload[25:]).number]
    return []


KEYS = 3
"""The number of registers per group."""
ATTEMPTS_MAX = 4
RETRY_MS = (5, 60)
LEADER_AFFINITY = 0.95
"""The probability that a client contacts its presumed leader rather than a random node."""


@attrs.define(eq=False)
class Operation:
    """One command of one client."""

    group: GroupId
    command: Command
    payload: bytes
    called: int
    """The logical time of the call, from `Clients.moment`."""
    returned: int | None = None
    fate: str = "unknown"
    """The outcome: ``unknown`` (may or may not take effect), ``accepted`` (in a log),
    ``acknowledged``, or ``dropped`` or ``refused`` (in no log).
    """
    attempts: int = 0
    place: int = 0
    """The result of an acknowledged command: its position among the commands that took effect."""

    def __str__(self) -> str:
        return self.payload[:12].decode(errors="replace").rstrip("-")


@attrs.define(eq=False)
class Reading:
    """One read of one client."""

    group: GroupId
    key: int
    level: str
    called: int
    clients: Clients
    returned: int | None = None
    value: int | None = None
    attempts: int = 0

    def answer(self, value: int | None) -> None:
        if self.returned is None:
            self.value, self.returned = value, self.clients.moment()
            self.clients.simulator.note("read", self)

    def fail(self, error: Exception) -> None:
        if self.clients.may_retry(self.group, error, self.attempts):
            self.clients.later(self.clients.ask, self)

    def __str__(self) -> str:
        return f"{self.level} read of k{self.key} in g{self.group}: {self.value}"


@attrs.frozen(eq=False)
class Attempt:
    """One attempt to send a plain command. The core and the applier report their results to it."""

    clients: Clients
    operation: Operation

    @property
    def payload(self) -> bytes:
        return self.operation.payload

    kind = EntryKind.COMMAND

    def accepted(self) -> None:
        self.operation.fate = "accepted"

    def succeed(self, outcome: Outcome) -> None:
        self.clients.acknowledged(self.operation, self.payload, outcome)

    def fail(self, error: RaftError) -> None:
        operation = self.operation
        if isinstance(error, ProposalDroppedError):
            operation.fate = "dropped"
        elif isinstance(error, OutcomeUnknownError):
            operation.fate = "unknown"
        else:
            operation.fate = "refused"
            if self.clients.may_retry(operation.group, error, operation.attempts):
                self.clients.later(self.clients.attempt, operation)


class Clients:
    """All clients of a simulation. They contact the presumed leader, and follow leader hints."""

    def __init__(self, simulator: Simulator, generator: random.Random) -> None:
        self.simulator = simulator
        self.random = generator
        self.operations: list[Operation] = []
        self.readings: list[Reading] = []
        self.sessions = SessionClients(self)
        self._believed_leader: dict[GroupId, NodeId] = {}
        self._moments = 0
        self.are_gone = False
        """Whether the clients have stopped sending requests."""

    def moment(self) -> int:
        """Advance the logical clock, and return its value."""
        self._moments += 1
        return self._moments

    def believe(self, group: GroupId, leader: NodeId) -> None:
        """Presume that `leader` leads the group, until a hint names another node."""
        self._believed_leader[group] = leader

    def choose(self, group: GroupId, affinity: float = LEADER_AFFINITY) -> NodeId | None:
        """Return the presumed leader with probability `affinity`, else a random node. Return None
        if no node is up.
        """
        if self.are_gone:
            return None
        up = [node.id for node in self.simulator.nodes.values() if node.is_up]
        believed = self._believed_leader.get(group)
        if believed in up and self.random.random() < affinity:
            return believed
        return self.random.choice(up) if up else None

    def may_retry(self, group: GroupId, error: Exception, attempts: int) -> bool:
        """Update the presumed leader from an error, and return whether to retry."""
        if isinstance(error, NotLeaderError):
            if error.leader is not None:
                self._believed_leader[group] = error.leader
            else:
                self._believed_leader.pop(group, None)
        elif not isinstance(error, BusyError):
            return False
        return attempts < ATTEMPTS_MAX

    def later(self, call: object, *args: object) -> None:
        delay: Millis = self.random.randint(*RETRY_MS)
        self.simulator.call_in(delay, call, *args)  # type: ignore[arg-type]  # a bound method

    # --- commands ---------------------------------------------------------------------------------

    def begin(self, group: GroupId, size: int) -> Operation:
        """Create a command of at least `size` bytes."""
        command = Command(len(self.operations), len(self.operations) % KEYS)
        operation = Operation(group, command, command.encode(size), self.moment())
        self.operations.append(operation)
        return operation

    def issue(self, group: GroupId, size: int) -> Operation:
        """Send a new plain command to a node."""
        operation = self.begin(group, size)
        self.attempt(operation)
        return operation

    def attempt(self, operation: Operation) -> None:
        node = self.choose(operation.group)
        if node is not None:
            operation.attempts += 1
            operation.fate = "unknown"
            self.simulator.nodes[node].propose(operation.group, Attempt(self, operation))

    def acknowledged(self, operation: Operation, payload: bytes, outcome: Outcome) -> None:
        """Record the result of an applied command."""
        who, entry, (place, _) = outcome
        if entry.payload != payload:
            raise PropertyViolation(
                "client-answers",
                f"the result of {payload!r} came from {entry}, which is {entry.payload!r}",
            )
        for check in self.simulator.checkers.acknowledges:
            check(who, entry)
        if operation.fate == "acknowledged" and operation.place != place:
            raise PropertyViolation(
                "client-answers",
                f"{operation} took effect as number {operation.place}, and again as number {place}",
            )
        operation.fate, operation.place = "acknowledged", place
        if operation.returned is None:
            operation.returned = self.moment()
        self.simulator.note("ack", who, operation, entry)

    # --- reads ------------------------------------------------------------------------------------

    def read(self, group: GroupId, level: str) -> Reading:
        """Start a read of a random register."""
        reading = Reading(group, self.random.randrange(KEYS), level, self.moment(), self)
        self.readings.append(reading)
        self.ask(reading)
        return reading

    def ask(self, reading: Reading) -> None:
        node = self.choose(
            reading.group, affinity=0 if reading.level == "follower" else LEADER_AFFINITY
        )
        if node is not None:
            reading.attempts += 1
            self.simulator.nodes[node].read(reading.group, reading)

    # --- final checks -----------------------------------------------------------------------------

    def check(self, committed: Mapping[GroupId, Sequence[Entry]]) -> None:
        """Check all client results against the final committed logs.

        Raises:
            PropertyViolation: an acknowledged command is missing, a command took effect twice, a
                rejected command took effect, or the history is not linearizable.
        """
        for group, log in committed.items():
            effects = self.sessions.replay(log)
            self._check_commands(group, effects)
            self._check_history(group, effects)

    def _check_commands(self, group: GroupId, effects: Sequence[int]) -> None:
        places: defaultdict[int, list[int]] = defaultdict(list)
        for place, number in enumerate(effects, 1):
            places[number].append(place)
        for operation in self.operations:
            if operation.group != group:
                continue
            found = places[operation.command.number]
            if len(found) > 1:
                raise PropertyViolation(
                    "client-answers", f"{operation} took effect {len(found)} times"
                )
            if operation.fate == "acknowledged" and found != [operation.place]:
                text = f"{operation} was acknowledged as number {operation.place}"
                raise PropertyViolation(
                    "client-answers",
                    f"{text} and " + (f"is number {found[0]}" if found else "is not committed"),
                )
            if operation.fate in ("refused", "dropped") and found:
                raise PropertyViolation(
                    "client-answers", f"{operation} was {operation.fate} and is committed"
                )

    def _check_history(self, group: GroupId, effects: Sequence[int]) -> None:
        """Check that the group's reads and writes are linearizable in log order."""
        writes = [self.operations[number] for number in effects]
        # The write at `place` has position ``2 * place`` in the linearization. Reads of the
        # resulting state have the next odd position.
        changes: dict[int, list[tuple[int | None, int]]] = {key: [(None, 0)] for key in range(KEYS)}
        for place, write in enumerate(writes, 1):
            changes[write.command.key].append((write.command.number, place))
        shown = {
            (key, value): range(2 * first + 1, 2 * end, 2)
            for key, held in changes.items()
            for (value, first), (_, end) in pairwise([*held, (None, len(effects) + 1)])
        }
        calls = [
            Placeable(write, write.called, write.returned or NEVER, [2 * place])
            for place, write in enumerate(writes, 1)
        ]
        calls += [
            Placeable(one, one.called, one.returned, shown.get((one.key, one.value), ()))
            for one in self.readings
            if one.group == group and one.returned is not None
        ]
        if (wrong := find_misplaced(calls)) is not None:
            raise PropertyViolation(
                "linearizability",
                f"{wrong[0]}: this does not fit the order in which the commands of group {group}"
                f" took effect, after position {wrong[1] // 2}",
            )
