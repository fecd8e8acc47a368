"""The calls and applied entries of a group. `_recording` adds them, and `_verdict` checks them.

Many events share one instant of virtual time, so each `Moment` also has a sequence number that
orders them.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple, NoReturn

import attrs
import trio

from ..._machine import ApplyContext
from ..._types import Index
from ...replicated import Call
from ...replicated._results import version_of
from ...replicated.exchange import PREFIX
from ...replicated.values._typed import RECORD
from ...wire import decode_value, encode_value
from .._arguments import show_arguments
from .._secrets import Secrets, without_secrets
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


def moments() -> Callable[[], Moment]:
    """Return a function that gives each event its moment. Groups must share it to be compared."""
    numbers, clock = itertools.count(1), trio.lowlevel.current_clock()
    # With `blocking = True`, commands run in a thread, where `trio.current_time` fails.
    return lambda: Moment(next(numbers), clock.current_time())


@attrs.frozen(eq=False, repr=False)
class Applied:
    """A command, or an entry of the exchange, that at least one replica applied."""

    call: Call
    answer: bytes
    context: ApplyContext
    """The context on the first replica that applied it."""
    moment: Moment
    """When the first replica applied it."""
    level: int
    """The group's feature level at the time."""
    secrets: Secrets
    index: Index
    """That of the log entry, which the commands of a batch share."""
    lead: int | None
    """How far the call numbers were ahead of the log before that entry, if the group had any."""

    def __repr__(self) -> str:
        shown = describe(self.call.name, self.call.arguments, self.secrets)
        return (
            f"entry {self.index}, applied at {self.moment} on node {self.context.node_id}: {shown}"
        )


@attrs.define(eq=False, repr=False)
class RecordedCall:
    """A client call and its result."""

    name: str
    arguments: dict[str, Any]
    """In packed form."""
    began: Moment
    secrets: Secrets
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

    def __repr__(self) -> str:
        return f"{self.began} to {self.ended}: {describe(self.name, self.arguments, self.secrets)}"


def describe(name: str, arguments: dict[str, Any], secrets: Secrets) -> str:
    """Format a call as source code, truncating long arguments."""
    shown = (
        repr(without_secrets(arguments, secrets))
        if name.startswith(PREFIX)
        else show_arguments(arguments, secrets)
    )
    return f"{name}({shown[:200]})"


def comparable(answer: bytes) -> bytes:
    """Return an encoded result without the record fields that have their defaults. In those, old
    and new code may differ during a rolling upgrade.
    """
    if not version_of(answer):  # it has no typed parts
        return answer
    kind, packed, version = decode_value(answer)
    return encode_value([kind, without_defaults(packed), version])


def comparable_entry(call: Call, answer: bytes) -> bytes:
    """Return the result of an entry of the exchange, but not the outcome of a transaction. The
    results of its steps are compared one by one.
    """
    return b"" if call.name == f"{PREFIX}begin" else answer


def without_defaults(packed: Any) -> Any:
    """Return a packed value without the record fields that have their defaults."""
    if type(packed) is dict:
        return {key: without_defaults(item) for key, item in packed.items()}
    if type(packed) is not list:
        return packed
    if packed[0] != RECORD:
        return [*map(without_defaults, packed)]
    _, label, fields, *rest = packed
    kept = {name: item for name, item in fields.items() if not rest or name not in rest[0]}
    return [RECORD, label, without_defaults(kept)]


def advise(name: str) -> str:
    """Return advice for a command whose result is not deterministic."""
    body = "a timer, message or step" if name.startswith(PREFIX) else f"the body of {name}()"
    return (
        f"{body} depends on more than its arguments and the replicated state."
        " Run trioraft.testing.check to find the cause"
    )


class History:
    """The calls and applied commands of one group."""

    def __init__(self, now: Callable[[], Moment], secrets: Secrets) -> None:
        self.secrets: Final = secrets
        """The values that reports must mask. All groups of a cluster share the set."""
        self.applied: Final[dict[Index, Applied]] = {}
        """The commands that did not wait in line, by their `context.index`."""
        self.exchanged: Final[dict[Index, Applied]] = {}
        """The entries that carry timers, messages and transactions."""
        self.asked: Final[list[RecordedCall]] = []
        self.estimates: Final[dict[bytes, list[tuple[Moment, float]]]] = {}
        """The estimates of the log's time that the queries of a `Map` used, by their result."""
        self.transactions: Final[dict[int, RecordedCall]] = {}
        """The calls of `atomically` that this group coordinates, by key."""
        self.last_index: list[tuple[float, Index]] = [(-math.inf, 0)]
        """Each increase of the highest applied index, as (event number, new index)."""
        self.wrong: Final[list[RecordedCall]] = []
        """The calls that demonstrate the violation."""
        self._violation: PropertyViolation | None = None
        self._firsts: dict[Index, Applied] = {}
        self._now = now

    def entries(self) -> list[Applied]:
        """Return everything that was applied, in log order."""
        entries = [*self.applied.values(), *self.exchanged.values()]
        return sorted(entries, key=lambda entry: (entry.index, entry.context.index))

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

    def note(
        self,
        call: Call,
        answer: bytes,
        context: ApplyContext,
        level: int,
        index: Index = 0,
        lead: int | None = None,
    ) -> None:
        """Record that a replica has applied an entry or a command; see `Applied`."""
        index = index or context.index
        book = self.exchanged if call.name.startswith(PREFIX) else self.applied
        before, first = book.get(context.index), self._firsts.get(index)
        if first is not None and book.get(first.context.index) is not first:
            before = first  # the entry was of the other kind
        node_id = context.node_id
        if before is None:
            now = self._now()
            book[context.index] = Applied(
                call, answer, context, now, level, self.secrets, index, lead
            )
            self._firsts.setdefault(index, book[context.index])
            if index > self.last_index[-1][1]:
                self.last_index.append((now.number, index))
        elif self._violation is None and (before.call != call or before.answer != answer):
            shown = describe(call.name, call.arguments, self.secrets)
            text = f". But node {node_id} has {shown} there"
            if before.call == call:
                again = " on replay" if node_id == before.context.node_id else ""
                text = f". The result differs on node {node_id}{again}: {advise(call.name)}"
            self._violation = PropertyViolation("replicas equal", f"{before}{text}")
