"""What clients asked for and heard, and what the replicas did: the evidence for `_verdict`.

Everything that happens has a `Moment`: its number among all events, and the time. In virtual time
many things happen at once, and only their numbers tell which came first.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable
from typing import Any, Final, NamedTuple, NoReturn

import attrs
import trio

from ..._errors import OutcomeUnknownError, RaftError, ResultError, explain
from ..._machine import ApplyContext
from ..._types import Index, NodeId
from ...replicated import Body, Call, Query, Replicated, calls_of, logged_bodies
from .._violation import PropertyViolation


class Moment(NamedTuple):
    """When something happened."""

    number: float
    time: float
    """In seconds."""

    def __str__(self) -> str:
        return "..." if self.number == math.inf else f"{self.time:.3f}"


ALWAYS: Final = Moment(-math.inf, -math.inf)
NEVER: Final = Moment(math.inf, math.inf)


@attrs.frozen(eq=False)
class Applied:
    """A command that the replicas have applied."""

    call: Call
    answer: bytes
    context: ApplyContext
    """As the first replica had it."""
    moment: Moment
    """When the first replica applied it."""

    def __str__(self) -> str:
        return (
            f"entry {self.context.index}, applied at {self.moment} on node"
            f" {self.context.node_id}: {describe(self.call.name, self.call.arguments)}"
        )


@attrs.define(eq=False)
class Asked:
    """A call, and what its caller heard."""

    name: str
    arguments: dict[str, Any]
    """Packed."""
    began: Moment
    version: int = 0
    """Of the body; 0: this is a query."""
    level: str = ""
    """Of a query."""
    ended: Moment = NEVER
    """Never: its caller heard no answer. A command may have been applied."""
    answer: Any = None
    """Of a command: bytes. Of a query: what the caller got, as text."""
    was_refused: bool = False
    """An error has said that the command is in no log."""

    def __str__(self) -> str:
        return f"{self.began} to {self.ended}: {describe(self.name, self.arguments)}"


def describe(name: str, arguments: dict[str, Any]) -> str:
    """Return a call as it stands in a program, cut if it is long."""
    text = ", ".join(f"{key}={value!r}" for key, value in arguments.items())
    return f"{name}({text[:200]})"


def advise(name: str) -> str:
    """Say what to do about a command that gives different answers."""
    return (
        f"the body of {name}() depends on something else than its arguments and what a snapshot"
        " has of the attributes. trioraft.testing.check tells on what"
    )


class History:
    """Takes note of calls and of applied commands."""

    def __init__(self) -> None:
        self.applied: Final[dict[Index, Applied]] = {}
        self.asked: Final[list[Asked]] = []
        self.last_index: list[tuple[float, Index]] = [(-math.inf, 0)]
        """When the highest index that any replica has applied rose, and to what."""
        self.wrong: Final[list[Asked]] = []
        """The calls that show what is wrong."""
        self._violation: PropertyViolation | None = None
        self._events = 0

    def _now(self) -> Moment:
        self._events += 1
        return Moment(self._events, trio.current_time())

    def violate(
        self, name: str, detail: str, *wrong: Asked, cause: BaseException | None = None
    ) -> NoReturn:
        """Raise what is wrong.

        Args:
            wrong: the calls that show it.
        """
        self.wrong.extend(wrong)
        raise PropertyViolation(name, detail) from cause

    def check(self) -> None:
        """Raise what was found while the cluster ran."""
        if self._violation is not None:
            raise self._violation

    def watch(self, node_id: NodeId, machine: Replicated) -> None:
        """Note each command that a replica applies, and the calls that are made on it."""
        bodies = {body: key for key, body in logged_bodies(type(machine)).items()}
        calls = calls_of(machine)
        run = calls.run

        def run_and_note(
            body: Body, arguments: dict[str, Any], context: ApplyContext | None
        ) -> bytes:
            answer = run(body, arguments, context)
            if context is not None:
                self._note(node_id, Call(*bodies[body], arguments), answer, context)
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
                again = " when it ran again" if node_id == before.context.node_id else ""
                text = f". It gave another answer on node {node_id}{again}: {advise(call.name)}"
            self._violation = PropertyViolation("replicas equal", f"{before}{text}")

    def listen(self, machine: Replicated) -> None:
        """Note each call that is made on an object, and what its caller hears."""
        calls = calls_of(machine)
        carry_out, ask = calls.carry_out, calls.ask

        async def command(group: Any, call: Call) -> bytes:
            if not call.name:  # an upgrade
                return await carry_out(group, call)
            asked = Asked(call.name, call.arguments, self._now(), call.version)
            answer: bytes = await self._note_answer(asked, carry_out(group, call))
            return answer

        async def query(
            method: Query[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
        ) -> Any:
            arguments = method.body.pack(args, kwargs)
            asked = Asked(method.name, arguments, self._now(), level=method.level)
            return await self._note_answer(asked, ask(method, args, kwargs))

        calls.carry_out, calls.ask = command, query  # type: ignore[method-assign]  # as above

    async def _note_answer(self, asked: Asked, answer: Awaitable[Any]) -> Any:
        self.asked.append(asked)
        try:
            value = await answer
        except RaftError as error:
            is_open = isinstance(error, OutcomeUnknownError | ResultError)
            asked.was_refused = bool(asked.version) and not is_open
            raise
        except Exception as error:  # a declared error of a query
            asked.ended, asked.answer = self._now(), ("raised", explain(error))
            raise
        asked.ended = self._now()
        asked.answer = value if asked.version else ("returned", repr(value))
        return value
