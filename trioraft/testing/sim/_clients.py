"""The clients of a simulation: what they ask for and what they are told. All of it is kept, so that
the end can be compared with what was promised.

- A plain command is sent again only when it is known to be in no log.
- A command of a session is sent again until there is an answer, always with the same sequence
  number, and sometimes once more after that. It must take effect once all the same.
- Reads may be asked of any node.

The parts in order: clients with sessions, and `Clients`, which sends the commands and reads and
checks them at the end.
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
"""Clients with a session, in each group."""
SESSION_ATTEMPTS_MAX = 6
AGAIN_MS = (100, 2500)
"""The shortest and the longest time that such a client waits for an answer."""
_LATE = 0.3
"""How often a message with a command arrives once more after the command was answered."""
_CLOSES = 0.03
"""How often a client closes its session before its next command."""
_HARMLESS = (NotLeaderError, BusyError, ProposalDroppedError)
"""Errors of an attempt that is in no log."""


@attrs.define(eq=False)
class _Sequenced:
    """A command of a session, for as long as it is asked for."""

    operation: Operation
    session: int
    sequence: int
    open_attempts: int = 0
    """Attempts that may have had an effect."""
    is_given_up: bool = False


@attrs.frozen(eq=False)
class SessionAttempt:
    """One message of a session client that was sent."""

    client: SessionClient
    payload: bytes
    command: _Sequenced | None = None
    """None: the message opens or closes the session."""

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
    """One client with a session of its own. When the session has ended, the client opens the next
    one.
    """

    def __init__(self, clients: Clients, group: GroupId) -> None:
        self.clients, self.group = clients, group
        self._session: int | None = None
        self._next = 1
        self._under_way: set[int] = set()
        self._waiting: list[Operation] = []
        self._opening = 0

    def issue(self, size: int) -> Operation:
        """Send a command as soon as there is a session."""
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
            self._under_way.clear()
            self._send_waiting()

    def _send_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for operation in waiting:
            command = _Sequenced(operation, self._session or 0, self._next)
            self._next += 1
            self._under_way.add(command.sequence)
            self._ask(command)

    # --- commands ---------------------------------------------------------------------------------

    def _ask(self, command: _Sequenced) -> None:
        """Send a command, unless it is known what became of it, or it has been asked for often
        enough.
        """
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
            min(self._under_way, default=self._next) - 1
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
        if isinstance(error, _HARMLESS):
            command.open_attempts -= 1
            if self.clients.may_retry(self.group, error, 0) and command.operation.fate == "unknown":
                self.clients.later(self._ask, command)
        elif isinstance(error, SessionExpiredError):
            # An attempt that is refused with this error had no effect, but an attempt before it may
            # have had one.
            command.open_attempts -= 1
            if command.session == self._session and error.sequence is None:
                self._session = None
            self._forget(command)

    def _forget(self, command: _Sequenced) -> None:
        """This command is not asked for again."""
        command.is_given_up = True
        if command.session == self._session:
            self._under_way.discard(command.sequence)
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
    """All clients with sessions."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._by_group: dict[GroupId, list[SessionClient]] = {}

    def issue(self, group: GroupId, size: int) -> Operation:
        """Send a new command in one of the sessions."""
        if group not in self._by_group:
            self._by_group[group] = [SessionClient(self._clients, group) for _ in range(SESSIONS)]
        return self._clients.random.choice(self._by_group[group]).issue(size)

    @staticmethod
    def replay(log: Iterable[Entry]) -> list[int]:
        """Return the numbers of the commands of a log, in the order in which they take effect. This
        implements the rules of sessions a second time, so that a mistake in the library is none
        here.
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
    """Apply one entry of a session; return the numbers of the commands that take effect.

    `sessions` has for each session the sequence up to which answers are forgotten, and the later
    sequences that were answered.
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
"""Registers of a group."""
ATTEMPTS_MAX = 4
RETRY_MS = (5, 60)
FAITH = 0.95
"""How often a client asks the leader that it believes in, and not a random node."""


@attrs.define(eq=False)
class Operation:
    """One command of one client."""

    group: GroupId
    command: Command
    payload: bytes
    called: int
    """A moment, as the clients count them."""
    returned: int | None = None
    fate: str = "unknown"
    """``unknown`` (sent; may or may not happen), ``accepted`` (in a log), ``acknowledged``,
    ``dropped`` or ``refused`` (in no log).
    """
    attempts: int = 0
    place: int = 0
    """For an acknowledged command: how many commands had taken effect with it, as the client was
    told.
    """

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
    """One time that a plain command was sent. The core and the applier answer to this object."""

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
    """All clients of a simulation. They ask the node that they believe to lead, and follow its
    hints.
    """

    def __init__(self, simulator: Simulator, generator: random.Random) -> None:
        self.simulator = simulator
        self.random = generator
        self.operations: list[Operation] = []
        self.readings: list[Reading] = []
        self.sessions = SessionClients(self)
        self._believed_leader: dict[GroupId, NodeId] = {}
        self._moments = 0
        self.are_gone = False
        """Whether the clients have stopped asking."""

    def moment(self) -> int:
        """Return the next moment, which is after all events so far."""
        self._moments += 1
        return self._moments

    def believe(self, group: GroupId, leader: NodeId) -> None:
        """Send the next commands to this node, until it names another leader."""
        self._believed_leader[group] = leader

    def choose(self, group: GroupId, faith: float = FAITH) -> NodeId | None:
        """Return the node to ask: the believed leader, as often as `faith` says, or a random node.
        None: no node is up.
        """
        if self.are_gone:
            return None
        up = [node.id for node in self.simulator.nodes.values() if node.is_up]
        believed = self._believed_leader.get(group)
        if believed in up and self.random.random() < faith:
            return believed
        return self.random.choice(up) if up else None

    def may_retry(self, group: GroupId, error: Exception, attempts: int) -> bool:
        """Learn from why a request was refused; return whether to ask again."""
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
        self.simulator.call_in(delay, call, *args)  # type: ignore[arg-type]  # a bound method of this floor

    # --- commands ---------------------------------------------------------------------------------

    def begin(self, group: GroupId, size: int) -> Operation:
        """Make a new command of at least `size` bytes."""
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
        """A command was applied, and its client is told."""
        who, entry, (place, _) = outcome
        if entry.payload != payload:
            raise PropertyViolation(
                "client-answers",
                f"the answer to {payload!r} is {entry}, which is {entry.payload!r}",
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
        """Ask a node for the state of one register."""
        reading = Reading(group, self.random.randrange(KEYS), level, self.moment(), self)
        self.readings.append(reading)
        self.ask(reading)
        return reading

    def ask(self, reading: Reading) -> None:
        node = self.choose(reading.group, faith=0 if reading.level == "follower" else FAITH)
        if node is not None:
            reading.attempts += 1
            self.simulator.nodes[node].read(reading.group, reading)

    # --- the end ----------------------------------------------------------------------------------

    def check(self, committed: Mapping[GroupId, Sequence[Entry]]) -> None:
        """Compare every promise with what was committed in the end.

        Raises:
            PropertyViolation: an acknowledged command is missing; or a command took effect twice;
                or a refused command took effect; or no single object could have given these
                answers.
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
        """Check that each read shows a state of this group, and that the order of the log fits the
        times of all reads and commands.
        """
        writes = [self.operations[number] for number in effects]
        # In the order of calls, command number `place` stands at ``2 * place``. Reads of the state
        # behind it stand at the odd number that follows.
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
                f" have taken effect, behind number {wrong[1] // 2}",
            )
