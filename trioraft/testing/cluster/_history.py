"""Records client calls and applied commands, which `_verdict` then checks.

Many events share one instant of virtual time, so each `Moment` also has a sequence number that
orders them.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, NoReturn
from unittest.mock import patch

import attrs
import trio

from ..._errors import OutcomeUnknownError, RaftError, ResultError
from ..._machine import ApplyContext
from ..._types import GroupId, Index, NodeId
from ...client._group import RemoteGroup
from ...group import ReadLevel
from ...replicated import Body, Call, Replicated, calls_of, logged_bodies
from ...replicated._results import Outcome, encoded, is_unknown, version_of
from ...replicated._typed import RECORD
from ...transport import MemoryNetwork
from ...wire import decode_value, encode_value
from .._arguments import show_arguments
from .._violation import PropertyViolation


class Moment(NamedTuple):
    """The sequence number and time of an event."""

    number: float
    time: float
    """In seconds."""

    def __str__(self) -> str:
        return "..." if self.number == math.inf else f"{self.time:.3f}"


ALWAYS: Final = Moment(-math.inf, -math.inf)
NEVER: Final = Moment(math.inf, math.inf)


@attrs.frozen(eq=False)
class Applied:
    """A command that at least one replica applied."""

    call: Call
    answer: bytes
    context: ApplyContext
    """The context on the first replica that applied it."""
    moment: Moment
    """When the first replica applied it."""

    def __str__(self) -> str:
        return (
            f"entry {self.context.index}, applied at {self.moment} on node"
            f" {self.context.node_id}: {describe(self.call.name, self.call.arguments)}"
        )


@attrs.define(eq=False)
class RecordedCall:
    """A client call and its result."""

    name: str
    arguments: dict[str, Any]
    """In packed form."""
    began: Moment
    version: int = 0
    """The version of the command's body, or 0 for a query."""
    level: str = ""
    """The read level, for a query."""
    ended: Moment = NEVER
    """`NEVER` if the caller got no result. A command may still have been applied."""
    answer: Any = None
    """The encoded result; see `comparable`."""
    was_refused: bool = False
    """Whether the command failed with an error that guarantees it was not appended."""

    def __str__(self) -> str:
        return f"{self.began} to {self.ended}: {describe(self.name, self.arguments)}"


def describe(name: str, arguments: dict[str, Any]) -> str:
    """Format a call as source code, truncating long arguments."""
    return f"{name}({show_arguments(arguments)[:200]})"


def comparable(answer: bytes) -> bytes:
    """Return an encoded result without the record fields that have their defaults. In those, old
    and new code may differ during a rolling upgrade.
    """
    if not version_of(answer):  # it has no typed parts
        return answer
    kind, packed, version = decode_value(answer)
    return encode_value([kind, _without_defaults(packed), version])


def _without_defaults(packed: Any) -> Any:
    """Return a packed value without the record fields that have their defaults."""
    if type(packed) is dict:
        return {key: _without_defaults(item) for key, item in packed.items()}
    if type(packed) is not list:
        return packed
    if packed[0] != RECORD:
        return [*map(_without_defaults, packed)]
    _, label, fields, *rest = packed
    kept = {name: item for name, item in fields.items() if not rest or name not in rest[0]}
    return [RECORD, label, _without_defaults(kept)]


def advise(name: str) -> str:
    """Return advice for a command whose result is not deterministic."""
    return (
        f"the body of {name}() depends on more than its arguments and the replicated state."
        " Run trioraft.testing.check to find the cause"
    )


class History:
    """The calls and applied commands of one group."""

    def __init__(self) -> None:
        self.applied: Final[dict[Index, Applied]] = {}
        self.asked: Final[list[RecordedCall]] = []
        self.last_index: list[tuple[float, Index]] = [(-math.inf, 0)]
        """Each increase of the highest applied index, as (event number, new index)."""
        self.wrong: Final[list[RecordedCall]] = []
        """The calls that demonstrate the violation."""
        self._violation: PropertyViolation | None = None
        self._events = 0
        self._time = trio.current_time

    def _now(self) -> Moment:
        self._events += 1
        return Moment(self._events, self._time())

    def violate(
        self, name: str, detail: str, *wrong: RecordedCall, cause: BaseException | None = None
    ) -> NoReturn:
        """Raise a `PropertyViolation`.

        Args:
            wrong: the calls that demonstrate it.
        """
        self.wrong.extend(wrong)
        raise PropertyViolation(name, detail) from cause

    def check(self) -> None:
        """Raise the violation that was detected during the run, if any."""
        if self._violation is not None:
            raise self._violation

    def watch(self, node_id: NodeId, machine: Replicated) -> None:
        """Record the commands that a replica applies, and the calls made on it."""
        bodies = {body: key for key, body in logged_bodies(type(machine)).items()}
        calls = calls_of(machine)
        run = calls.run
        # With `blocking = True`, commands run in a thread, where `trio.current_time` fails.
        self._time = trio.lowlevel.current_clock().current_time

        def run_and_note(
            body: Body,
            arguments: dict[str, Any],
            context: ApplyContext | None,
            is_local: bool = False,
        ) -> Any:
            answer = run(body, arguments, context, is_local)
            if context is not None:
                call = Call(*bodies[body], arguments)
                self._note(node_id, call, comparable(encoded(answer)), context)
            return answer

        calls.run = run_and_note  # type: ignore[method-assign]  # only for this object
        self.listen(machine)

    def _note(self, node_id: NodeId, call: Call, answer: bytes, context: ApplyContext) -> None:
        before = self.applied.get(context.index)
        if before is None:
            now = self._now()
            self.applied[context.index] = Applied(call, answer, context, now)
            if context.index > self.last_index[-1][1]:
                self.last_index.append((now.number, context.index))
        elif self._violation is None and (before.call != call or before.answer != answer):
            text = f". But node {node_id} has {describe(call.name, call.arguments)} there"
            if before.call == call:
                again = " on replay" if node_id == before.context.node_id else ""
                text = f". The result differs on node {node_id}{again}: {advise(call.name)}"
            self._violation = PropertyViolation("replicas equal", f"{before}{text}")

    def listen(self, machine: Replicated) -> None:
        """Record the calls made on an object, and their results."""
        calls = calls_of(machine)
        carry_out, read = calls.carry_out, calls.read

        async def command(group: Any, call: Call) -> bytes:
            if not call.name:  # an upgrade
                return await carry_out(group, call)
            asked = RecordedCall(call.name, call.arguments, self._now(), call.version)
            return await self._note_answer(asked, carry_out(group, call))

        async def query(group: Any, question: list[Any], level: ReadLevel) -> Outcome:
            name, arguments = question
            if name in getattr(type(machine), "_trioraft_timed", ()):
                return await read(group, question, level)
            asked = RecordedCall(name, arguments, self._now(), level=level)
            return await self._note_answer(asked, read(group, question, level))

        calls.carry_out, calls.read = command, query  # type: ignore[method-assign]  # as above

    async def _note_answer(self, asked: RecordedCall, pending: Awaitable[Outcome]) -> bytes:
        self.asked.append(asked)
        try:
            answer = encoded(await pending)
        except RaftError as error:
            is_open = isinstance(error, OutcomeUnknownError | ResultError)
            asked.was_refused = bool(asked.version) and not is_open
            raise
        if asked.version or not is_unknown(answer):  # otherwise the query has not run
            asked.ended, asked.answer = self._now(), comparable(answer)
        return answer


@contextmanager
def recording_clients(
    network: MemoryNetwork, histories: Mapping[GroupId, History]
) -> Iterator[None]:
    """Record the calls on every proxy that a client of `network` opens during the block. A command
    from an unrecorded client would look like one that was applied without being called.
    """
    init = RemoteGroup.__init__

    def init_and_listen(group: RemoteGroup, *arguments: Any, **options: Any) -> None:
        init(group, *arguments, **options)
        dial: Any = group._pool._dial
        # A node dials through its transport, without these options.
        is_ours = getattr(dial, "keywords", {}).get("network") is network and group.id in histories
        if is_ours and group._stub is not None:
            histories[group.id].listen(group._stub)

    with patch.object(RemoteGroup, "__init__", init_and_listen):
        yield
