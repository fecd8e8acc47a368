"""`atomically`: turns steps into the plan of a transaction, and its outcome into results."""

from __future__ import annotations

from collections.abc import Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, TypeVar, cast, overload

import trio

from .._errors import (
    CommandFailedError,
    ConditionFailedError,
    ConfigError,
    EntryTooLargeError,
    NotLeaderError,
    QueryFailedError,
    ResultError,
    WireError,
    repr_of,
)
from .._features import EXCHANGE_LEVEL
from .._types import GroupId
from ..group import LONG_BYTES, in_thread_if_long
from ..sessions import LoopGuard
from ._caller import ObjectGroup
from ._calls import Calls
from ._large import encode_if_large
from ._methods import QUERY_STEP, Call, CallCodec, Command, EncodedCall, Query
from ._results import is_unknown, open_answer, version_of
from ._steps import Step
from ._waiting import NotYet
from .exchange import BYTES_MAX, GROUPS_MAX, STEPS_MAX, transact

_REFRESH_SECONDS: Final = 1.0

A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")


class Transactor:
    """The base class that gives `Cluster` and `MultiRaftManager` their `atomically`."""

    _guard: LoopGuard

    def _trioraft_has_opened(self, calls: Calls) -> bool:
        """Whether an object's calls go through this client or node."""
        raise NotImplementedError

    @overload
    async def atomically(self, a: Step[A], /) -> tuple[A]: ...

    @overload
    async def atomically(self, a: Step[A], b: Step[B], /) -> tuple[A, B]: ...

    @overload
    async def atomically(self, a: Step[A], b: Step[B], c: Step[C], /) -> tuple[A, B, C]: ...

    @overload
    async def atomically(
        self, a: Step[A], b: Step[B], c: Step[C], d: Step[D], /
    ) -> tuple[A, B, C, D]: ...

    @overload
    async def atomically(self, *steps: Step[A]) -> tuple[A, ...]: ...

    async def atomically(self, *steps: Step[Any]) -> tuple[Any, ...]:
        """Run steps in several groups as one transaction, and return their results in order::

            left, right = await cluster.atomically(step(ada.withdraw, 5), step(bob.deposit, 5))

        All steps take effect at one moment, or none does. The steps of one group run in the given
        order, and each sees the changes of those before it. A transaction has up to 100 steps in up
        to 16 groups. Each group may have 1 MiB of arguments and 1 MiB of results, and all together
        4 MiB of results. Calls of an object wait while a transaction has locked it, except
        ``stale`` queries.

        Only an exception aborts a transaction. A result such as the None of `Map.put_if` does not,
        unless the step is made with `Step.or_abort`.

        A client needs access to all the groups, the ``command`` right, and the ``query`` right if
        a step is a query.

        After these errors, **no step has taken effect**:

        - An exception from a body, as in a direct call: a declared error, `CommandFailedError` or
          `QueryFailedError`. If several steps would fail, it is that of the lowest group id.
        - ConditionFailedError: the condition of a step with `Step.or_abort` did not hold.
        - TransactionAbortedError: a group could not take part, or did not respond within about 10
          seconds. It is safe to retry.
        - BusyError: a group has too many waiting calls, messages or timers. Retry later.
        - TypeError, ConfigError, EntryTooLargeError: the steps are invalid or exceed a limit, or an
          object was not opened through this client or node.
        - WireError: an argument or a result is not serializable.
        - VersionError: a group's version or feature level does not support a step.
        - NotAllowedError, GroupNotFoundError, NotLeaderError, GroupStoppedError: as for any call.

        After these, **all steps have or may have taken effect**:

        - OutcomeUnknownError: the caller lost contact with the coordinating group, or that has
          stayed locked for a client's `patience`. The transaction still ends as a whole.
        - ResultError, StoredValueError: it was committed, but this program cannot read a result.

        *Cancellation:* the transaction may still be committed, as a whole and at most once. The
        groups finish it without the caller, also if the caller's process dies.
        """
        self._guard.check("atomically")
        _check_steps(steps)
        objects = {each._machine._trioraft: each for each in steps}
        for calls, each in objects.items():
            calls.check(each._method.name)
            if not self._trioraft_has_opened(calls):
                raise ConfigError(
                    f"the object of {each._name}() belongs to another client or node, or its group"
                    " was removed from this node: get it from open() of the same client or manager"
                    " whose atomically() you call"
                )
        await _locate([*objects])
        return await _run(steps)


def _check_steps(steps: Sequence[object]) -> None:
    for each in steps:
        if not isinstance(each, Step):
            for other in steps:
                if isinstance(other, Coroutine):
                    other.close()  # prevents a second message, that it was never awaited
            fix = "write step(account.deposit, 5) instead of account.deposit(5)"
            if isinstance(each, Iterable) and not isinstance(each, str):
                fix = "unpack a collection of them, as in atomically(*steps)"
            raise TypeError(f"atomically() takes steps, not {repr_of(each)}: {fix}")
    if not 1 <= len(steps) <= STEPS_MAX:
        raise ConfigError(f"a transaction needs 1 to {STEPS_MAX} steps, and has {len(steps)}")


def _group_of(calls: Calls) -> ObjectGroup:
    return calls.check("atomically")


async def _locate(objects: list[Calls]) -> None:
    """Learn the id of each object's group, and check that the groups can take part."""
    for calls in objects:
        if calls.state.level < EXCHANGE_LEVEL:  # otherwise it has been reached before
            await _group_of(calls).locate(is_fresh=False)
    ids = {_group_of(calls).id for calls in objects}
    if len(ids) > GROUPS_MAX:
        raise ConfigError(
            f"a transaction can span {GROUPS_MAX} groups, and this one has {len(ids)}: split it"
        )
    coordinator = min(objects, key=lambda calls: _group_of(calls).id)
    for calls in objects:
        # Only the coordinator is called. Without this, a proxy of a deleted group would cause an
        # abort at each retry, and an outdated version would never be refreshed.
        if calls is not coordinator:
            # If it does not respond, the coordinator decides whether it is unavailable.
            with trio.move_on_after(_REFRESH_SECONDS), suppress(NotLeaderError):
                await _group_of(calls).locate(is_fresh=True)
        for ended in [*calls.caller.prior_reads.values()]:  # a step is a write through its object
            await ended.wait()
        if calls.state.level < EXCHANGE_LEVEL:
            await calls.caller.negotiator.require_level(
                _group_of(calls), EXCHANGE_LEVEL, "atomically"
            )


class _Packed(NamedTuple):
    """A step with its place among the arguments of `atomically`, and its form in the log."""

    number: int
    step: Step[Any]
    call: Call


async def _run(steps: Sequence[Step[Any]]) -> tuple[Any, ...]:
    while True:  # noqa: ASYNC913  # `transact` is a checkpoint
        groups = await _pack(steps)
        plan = [(id, [each.call for each in packed]) for id, packed in groups.items()]
        parts = [*groups.values()]
        calls = parts[0][0].step._machine._trioraft
        is_committed, answers = await transact(calls.caller, _group_of(calls), plan)
        if is_committed:
            size = sum(len(answer) for own in answers for answer in own)
            return await in_thread_if_long(size, partial(_open_all, parts, answers))
        failed, answer = parts[len(answers) - 1][len(answers[-1]) - 1], answers[-1][-1]
        if not (is_unknown(answer) and await _is_outdated(failed)):
            _raise(failed, answer)


async def _pack(steps: Sequence[Step[Any]]) -> dict[GroupId, list[_Packed]]:
    """Return the steps by group, in ascending order of id."""
    groups: dict[GroupId, list[_Packed]] = {}
    sizes: dict[GroupId, int] = {}
    for number, each in enumerate(steps):
        if sum(sizes.values()) > LONG_BYTES:  # many steps may be large only together
            await trio.lowlevel.checkpoint()
        calls, method = each._machine._trioraft, each._method
        group, args, kwargs = _group_of(calls), each._args, each._kwargs
        if method.feature_level > calls.state.level:  # here, the error names the public method
            detail = " with or_abort()" if each._aborts else ""
            await calls.caller.negotiator.require_level(
                group, method.feature_level, each._name, detail
            )
        if isinstance(method, Command):
            call = await calls.caller.pack_command(group, method, args, kwargs)
        else:
            query = cast("Query[..., Any]", method)
            arguments = await calls.caller.pack_query(group, query, args, kwargs)
            call = await encode_if_large(Call(method.name, QUERY_STEP, arguments))
        encoded = EncodedCall(*call)
        encoded.payload = CallCodec().encode(call)
        sizes[group.id] = sizes.get(group.id, 0) + len(encoded.payload)
        groups.setdefault(group.id, []).append(_Packed(number, each, encoded))
    for id, size in sizes.items():
        if size > BYTES_MAX:
            raise EntryTooLargeError(
                f"the steps for group {id} have {size} bytes, and the limit is {BYTES_MAX}: store"
                " large values before the transaction"
            )
    return dict(sorted(groups.items()))


async def _is_outdated(packed: _Packed) -> bool:
    """Whether a migration overtook a command, so that another of its bodies is in use now."""
    method, calls = packed.step._method, packed.step._machine._trioraft
    if packed.call.version in (QUERY_STEP, method.newest):
        return False
    group = _group_of(calls)
    await group.retry(group.read_barrier)
    return method.in_use(calls.state.version) != packed.call.version


def _open_all(parts: list[list[_Packed]], answers: Sequence[Sequence[bytes]]) -> tuple[Any, ...]:
    found = {
        each.number: each.step._finish(_open(each, answer))
        for packed, own in zip(parts, answers, strict=True)
        for each, answer in zip(packed, own, strict=True)
    }
    return tuple(found[number] for number in range(len(found)))


def _open(packed: _Packed, answer: bytes) -> Any:
    machine, method = packed.step._machine, packed.step._method
    body = method.bodies.get(version_of(answer), method.body)
    group_id, declared = _group_of(machine._trioraft).id, machine.declared_errors
    if packed.step._aborts:  # a subclass may declare an error of the same name
        declared = (ConditionFailedError, *declared)
    return open_answer(answer, declared, packed.step._name, group_id, body)


def _raise(packed: _Packed, answer: bytes) -> NoReturn:
    """Raise the error that has aborted a transaction."""
    name = packed.step._name
    try:
        _open(packed, answer)
    except ResultError as error:  # elsewhere, this error means that the call took effect
        text = str(error).removesuffix("; the method was still executed")
        raise WireError(f"{text}. The transaction was aborted, and nothing was changed") from None
    except CommandFailedError as error:
        if packed.call.version != QUERY_STEP:
            raise
        text = error.text
        if error.class_name == NotYet.__name__:
            text = "a step cannot wait: call the query before the transaction"
        raise QueryFailedError(f"{name}()", error.class_name, text) from None
    raise WireError(f"the transaction was aborted at {name}(), which reported no error")
