"""An object's side of `group._walks`: which of its work is long, and where its bodies run.

Programs may rely on a method body running on the event loop: it may set a `trio.Event`, and tasks
may read the attributes. So the worker thread of a long walk hands each body back to the loop, and
with it anything else that puts uncommitted state into the attributes. The bodies of the built-in
types and of strict classes stay in the thread, because walks happen in the middle of them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final, TypeVar

import outcome
import trio

from .._features import FINISHED_LEVEL
from ..group import LONG_BYTES, Postponed, is_large
from ..wire import decode_value, encode_value
from ._methods import QUERY_STEP, Call, CallCodec, Query
from ._state import library_attributes, read_attributes
from ._strict import STRICT_CALL
from .values import SortedDict

if TYPE_CHECKING:
    from ._replicated import Replicated

T = TypeVar("T")

_THREAD_SAFE: Final = ("trioraft.objects.", "trioraft.replicated.")
"""The packages whose bodies may run in any thread."""

_BATCH: Final = 256
"""How many values of a dict one step of a survey weighs together."""


class Walker:
    """Implements `Walkable`. It has no state of its own, so that an idle group needs none."""

    __slots__ = ("_machine",)

    def __init__(self, machine: Replicated) -> None:
        self._machine = machine

    def is_long(self, command: Call) -> bool:
        """Whether an upgrade or an entry of the exchange may copy a large state or run large calls.
        Other entries do neither.
        """
        machine, (name, version, arguments) = self._machine, command
        if name in machine._trioraft_methods:
            return False
        if not name:
            copies = command == STRICT_CALL or machine._trioraft_migrates(version)
            return copies and self.has_large_state()
        size, message = _bytes_in([*arguments.values()]), arguments.get("message")
        may_copy = "plan" in arguments or (type(message) is list and message[:1] == ["prepare"])
        if (exchange := machine._trioraft.state.exchange) is not None:
            lock = exchange.transactions.locked()
            size += exchange.line_bytes + (_bytes_in(lock.steps) if lock else 0)
            may_copy = may_copy or any(item[0] == "steps" for _, item in exchange.line.items_from())
        return size > LONG_BYTES or (may_copy and _has_long_copy(machine))

    def has_large_state(self) -> bool:
        return is_large(_state_of(self._machine))

    def has_long_view(self) -> bool:
        kind = type(self._machine)
        is_default = all(
            method.__module__.startswith(_THREAD_SAFE) for method in (kind.save, kind.digest)
        )
        return (is_default or _may_leave_loop(self._machine)) and _has_long_copy(self._machine)

    def survey(self) -> Iterator[bool] | None:
        machine = self._machine
        has_built_in_bodies = bool(library_attributes(type(machine)))
        return _survey(machine) if has_built_in_bodies or _may_leave_loop(machine) else None

    def run_in_thread(self, code: Callable[[], T], report: Callable[[str, float], None]) -> T:
        replica = self._machine._trioraft.replica
        replica.may_postpone, replica.loop = False, Loop(self._machine, report)
        try:
            return code()
        finally:
            replica.may_postpone, replica.loop = True, None


class Loop:
    """The event loop, as the worker thread of a long walk sees it."""

    def __init__(self, machine: Replicated, report: Callable[[str, float], None]) -> None:
        self._machine, self._report = machine, report

    def place(self, body: Callable[..., T]) -> Callable[..., T]:
        """Return a function that runs a method body where it belongs."""
        if (body.__module__ or "").startswith(_THREAD_SAFE):
            return body
        return lambda *args, **kwargs: self.call(partial(body, *args, **kwargs), body.__qualname__)

    def call(self, code: Callable[[], T], name: str) -> T:
        """See `on_loop`."""
        if _may_leave_loop(self._machine):
            return code()
        return trio.from_thread.run(self._run, code, name).unwrap()

    async def _run(self, code: Callable[[], T], name: str) -> outcome.Outcome[T]:
        replica, begun = self._machine._trioraft.replica, perf_counter()
        running = replica._running
        replica.loop, replica._running = (
            None,
            running and running._replace(thread=threading.get_ident()),
        )
        # NB: captured here, because a coroutine would turn `StopIteration` into another error.
        result = outcome.capture(code)
        replica.loop, replica._running = self, running
        self._report(f"{name}()", perf_counter() - begun)
        return result


def on_loop(machine: Replicated, code: Callable[[], T], name: str) -> T:
    """Call `code` where the user's method bodies run, and without a checkpoint.

    Args:
        name: the method to report if `code` blocks the event loop for too long.
    """
    loop = machine._trioraft.replica.loop
    return code() if loop is None else loop.call(code, name)


def run_then(code: Callable[[], T], finish: Callable[[T], None]) -> None:
    """Pass the result of `code` to `finish`: in the worker thread, if `code` is postponed."""
    try:
        result = code()
    except Postponed as postponed:
        raise postponed.then(finish) from None
    finish(result)


@contextmanager
def postponing(machine: Replicated, is_allowed: bool, drops_result: bool) -> Iterator[None]:
    """Decide whether a body with a large or needless result raises `Postponed`, or encodes it."""
    replica = machine._trioraft.replica
    before, replica.may_postpone, replica.drops_result = (
        replica.may_postpone,
        is_allowed,
        drops_result,
    )
    try:
        yield
    finally:
        replica.may_postpone, replica.drops_result = before, False


def open_step(machine: Replicated, step: bytes) -> Call:
    """Decode a step of a transaction for one run. A worker thread unpacks its arguments too."""
    calls, call = machine._trioraft, CallCodec().decode(step)
    method = machine._trioraft_methods.get(call.name)
    if calls.replica.loop is None or calls.state.level < FINISHED_LEVEL or method is None:
        return call
    is_query = call.version == QUERY_STEP and isinstance(method, Query)
    body = method.bodies.get(
        (method.in_use(calls.state.version) or 0) if is_query else call.version
    )
    return call if body is None else call._replace(arguments=body.unpack_ahead(call.arguments))


def keep_saved(machine: Replicated) -> Callable[[], None]:
    """Encode what a custom `save` returns, and return a function that loads it again."""
    view = on_loop(machine, machine.save, f"{type(machine).__name__}.save")
    records = [encode_value(record) for record in view]
    return lambda: machine.load(map(decode_value, records))


def _is_built_in(machine: Replicated) -> bool:
    return type(machine).__module__.startswith(_THREAD_SAFE)


def _may_leave_loop(machine: Replicated) -> bool:
    # The code counts too: after a rollback, a strict group has a class that never agreed to this.
    return _is_built_in(machine) or (
        machine._trioraft.state.is_strict and machine._trioraft_is_strict
    )


def _state_of(machine: Replicated) -> Iterable[Any]:
    return read_attributes(machine).values()


def _has_long_copy(machine: Replicated) -> bool:
    """Whether the copy for a trial or a view is a long walk."""
    shared = library_attributes(type(machine))
    return not machine._trioraft.state.is_strict and is_large(
        value
        for name, value in read_attributes(machine).items()
        if name not in shared or type(value) is not SortedDict
    )


def _survey(machine: Replicated) -> Iterator[bool]:
    """Weigh what one command may walk: each value of a top-level dict, and each other attribute."""
    for attribute in _state_of(machine):
        values: Iterator[Any]
        # Commands run between the steps. They may make it miss a value, but not fail.
        if isinstance(attribute, SortedDict):
            values = attribute._stored_values()
        else:
            values = iter([*dict.values(attribute)] if isinstance(attribute, dict) else [attribute])
        while batch := [*islice(values, _BATCH)]:
            if is_large(batch):
                yield from (is_large([value]) for value in batch)
            if len(batch) == _BATCH:  # the survey of a small state takes a single step
                yield False


def _bytes_in(value: Any) -> int:
    """Return the size of the encoded calls in a value."""
    if type(value) is list or type(value) is tuple:
        return sum(map(_bytes_in, value))
    return len(value) if type(value) is bytes else 0
