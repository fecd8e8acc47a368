"""Hooks into the replicas and clients of a test cluster, and fills in each group's `History`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch
from weakref import WeakKeyDictionary

from ..._errors import OutcomeUnknownError, RaftError, ResultError
from ..._machine import ApplyContext
from ..._types import GroupId
from ...client._group import RemoteGroup
from ...group import Postponed, ReadLevel
from ...objects import Map
from ...replicated import Body, Call, Replicated, calls_of, logged_bodies, open_answer
from ...replicated._calls import Calls
from ...replicated._results import Outcome, encoded, is_success, is_unknown
from ...replicated.exchange import PREFIX
from ...replicated.exchange._deferred import failure_in
from ...transport import MemoryNetwork
from .._secrets import Secrets, noting_secrets
from ._history import History, RecordedCall, comparable, comparable_entry, moments


class Recorder:
    """Records all groups of one cluster."""

    def __init__(self, network: MemoryNetwork) -> None:
        self.histories: Final[dict[GroupId, History]] = {}
        self._network, self._now = network, moments()
        self._secrets: Secrets = set()
        self._replicas = WeakKeyDictionary[Calls, History]()
        self._in_exchange = set[Calls]()
        """The replicas that are applying an entry of the exchange."""

    def add_group(self, group_id: GroupId) -> History:
        """Return the history of a group, which is created if necessary."""
        if group_id not in self.histories:
            self.histories[group_id] = History(self._now, self._secrets)
        return self.histories[group_id]

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record the entries of the exchange, and the calls on every proxy that a client of the
        network opens. A command from an unrecorded client would look like one that nobody called.
        """
        init, apply = RemoteGroup.__init__, Replicated.apply

        def init_and_listen(group: RemoteGroup, *arguments: Any, **options: Any) -> None:
            init(group, *arguments, **options)
            if group._stub is not None and _network_of(group._pool) is self._network:
                self._listen(group._stub)

        def apply_and_note(machine: Replicated, command: Call, context: ApplyContext) -> bytes:
            calls = calls_of(machine)
            if not command.name.startswith(PREFIX) or calls not in self._replicas:
                return apply(machine, command, context)
            lead = calls.state.numbers.lead if calls.state.numbers.is_used else None

            def run_and_note(code: Callable[[], bytes]) -> bytes:
                self._in_exchange.add(calls)
                try:
                    answer = code()
                except Postponed as postponed:
                    if (resume := postponed.resume) is not None:
                        postponed.resume = lambda: run_and_note(resume)
                    raise
                finally:
                    self._in_exchange.remove(calls)
                self._replicas[calls].note(
                    command,
                    comparable_entry(command, answer),
                    context,
                    calls.state.level,
                    lead=lead,
                )
                return answer

            return run_and_note(lambda: apply(machine, command, context))

        with (
            patch.object(RemoteGroup, "__init__", init_and_listen),
            patch.object(Replicated, "apply", apply_and_note),
            noting_secrets(self._secrets),
        ):
            yield

    def watch(self, group_id: GroupId, machine: Replicated) -> None:
        """Record the commands that a replica applies, and the calls made on it."""
        bodies = {body: key for key, body in logged_bodies(type(machine)).items()}
        calls = calls_of(machine)
        history = self._replicas[calls] = self.add_group(group_id)
        run = calls.replica.run

        def run_and_note(
            body: Body,
            arguments: dict[str, Any],
            context: ApplyContext | None,
            is_local: bool = False,
        ) -> Any:
            local = calls.replica.local

            def note(answer: Any) -> Any:
                if (
                    context is None
                    and isinstance(machine, Map)
                    and calls.replica.local is not local
                ):
                    estimates = history.estimates.setdefault(comparable(encoded(answer)), [])
                    estimates.append((self._now(), calls.replica.local[1]))
                if context is not None and calls not in self._in_exchange:
                    call = Call(*bodies[body], arguments)
                    history.note(
                        call,
                        comparable(encoded(answer)),
                        context,
                        calls.state.level,
                        calls.state.numbers.entry,
                        calls.state.numbers.lead if calls.state.numbers.is_used else None,
                    )
                return answer

            try:
                return note(run(body, arguments, context, is_local))
            except Postponed as postponed:
                if (resume := postponed.resume) is not None:
                    postponed.resume = lambda: note(resume())
                raise

        calls.replica.run = run_and_note  # type: ignore[method-assign]  # only for this object
        self._listen(machine)

    def _listen(self, machine: Replicated) -> None:
        """Record the calls made on an object, and their results."""
        caller = calls_of(machine).caller
        submit, read, wait = caller.submit, caller.read, caller.wait

        async def command(group: Any, call: Call) -> bytes:
            if call.name == f"{PREFIX}begin" and call.arguments["is_atomic"]:
                key = call.arguments["key"]
                if (history := self.histories.get(group.id)) is not None:
                    history.transactions.setdefault(
                        key, RecordedCall("atomically", {}, self._now(), self._secrets)
                    )
                return self._note_outcome(group.id, key, await submit(group, call))
            if not call.name or call.name.startswith(PREFIX):  # an upgrade, or part of another call
                return await submit(group, call)
            asked = RecordedCall(
                call.name, call.arguments, self._now(), self._secrets, call.version
            )
            return await self._note_call(group, asked, submit(group, call))

        async def query(group: Any, question: list[Any], level: ReadLevel) -> Outcome:
            name, arguments = question
            if name.startswith(PREFIX) or name in getattr(type(machine), "_trioraft_timed", ()):
                return await read(group, question, level)
            asked = RecordedCall(name, arguments, self._now(), self._secrets, level=level)
            return await self._note_call(group, asked, read(group, question, level))

        async def wait_and_note(group: Any, question: list[Any], level: ReadLevel) -> bytes:
            answer = await wait(group, question, level)
            if question[0] != f"{PREFIX}outcome":
                return answer
            return self._note_outcome(group.id, question[1]["key"], answer)

        vars(caller).update(submit=command, read=query, wait=wait_and_note)

    async def _note_call(
        self, group: Any, asked: RecordedCall, pending: Awaitable[Outcome]
    ) -> bytes:
        # A proxy that was opened by name learns its group's id during its first call.
        history = self.histories.get(group.id) if getattr(group, "_is_bound", True) else None
        if history is not None:
            history.asked.append(asked)
        try:
            answer = encoded(await pending)
        except RaftError as error:
            is_open = isinstance(error, OutcomeUnknownError | ResultError)
            asked.was_refused = bool(asked.version) and not is_open
            raise
        finally:
            if history is None and group.id in self.histories:
                self.histories[group.id].asked.append(asked)
        if _has_run(asked, answer):
            asked.ended, asked.answer = self._now(), comparable(answer)
        return answer

    def _note_outcome(self, coordinator: GroupId, key: int, answer: bytes) -> bytes:
        history = self.histories.get(coordinator)
        asked = None if history is None else history.transactions.get(key)
        if asked is not None and is_success(answer):
            outcome = open_answer(answer, (), asked.name, coordinator)
            if outcome is not None:
                asked.ended, asked.answer = self._now(), outcome
        return answer


def _has_run(asked: RecordedCall, answer: bytes) -> bool:
    """Whether a result certainly comes from a method body."""
    if not asked.version:
        return not is_unknown(answer)
    failure = failure_in(answer)  # a full backlog rejects a command before its body runs
    return failure is None or failure.class_name != "BusyError"


def _network_of(pool: Any) -> object:
    """Return the network through which the pool of a client or of a node dials."""
    dial: Callable[..., Any] = pool._dial
    if (parts := getattr(pool, "_parts", None)) is not None:
        return getattr(parts.transport, "_network", None)
    return getattr(dial, "keywords", {}).get("network")
