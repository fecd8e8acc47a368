"""Resolves and checks calls before they are proposed. An entry with a call that the class does not
know would stop every replica.
"""

from __future__ import annotations

from collections.abc import Callable

from ..._errors import BusyError, NotAllowedError, VersionError, repr_of
from ...replicated import QUERY_STEP, Call, CallCodec, Query, calls_of, check_call, has_typed
from ...replicated.exchange import Failure, resolve
from ._replica import Replica


class Checker:
    """Checks the calls of one batch. A `Failure` is final. An exception calls for a retry."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._machine = replica, replica.machine
        self._is_current = False

    async def resolve(self, deferred: bytes) -> bytes | Failure:
        """Return the encoded command for a deferred call."""
        return await self._admit(lambda: resolve(self._machine, deferred), may_query=False)

    async def check_step(self, step: bytes) -> bytes | Failure:
        """Return a step of a transaction, if this group can run it."""
        return await self._admit(lambda: CallCodec().decode(step), may_query=True)

    async def _admit(
        self, build: Callable[[], Call | Failure], *, may_query: bool
    ) -> bytes | Failure:
        found = await self._attempt(build, may_query)
        # This replica may lag behind an upgrade, or behind the fields that it has just proposed.
        if isinstance(found, Failure) and (
            not self._is_current or found.class_name == BusyError.__name__
        ):
            await self._replica.catch_up()
            self._is_current = True
            found = await self._attempt(build, may_query)
        if isinstance(found, Failure) and found.class_name == BusyError.__name__:
            return Failure(VersionError.__name__, found.text)
        return found

    async def _attempt(
        self, build: Callable[[], Call | Failure], may_query: bool
    ) -> bytes | Failure:
        try:
            call = build()
        except Exception as error:  # noqa: BLE001  # packing a default runs code of the user
            return Failure.of(error)
        if isinstance(call, Failure):
            return call
        method, calls = self._machine._trioraft_methods.get(call.name), calls_of(self._machine)
        if method is None:
            owner = type(self._machine).__name__
            return Failure(VersionError.__name__, f"{owner} has no method {repr_of(call.name)}")
        is_query = may_query and isinstance(method, Query)
        try:
            if not is_query and has_typed(call.arguments):
                await calls._admit(calls.check(call.name), call, method.body.name)
        except VersionError as error:
            return Failure.of(error)
        try:
            return self._check(call, is_query)
        except Exception as error:  # noqa: BLE001  # unpacking an argument runs code of the user
            return Failure.of(error)

    def _check(self, call: Call, is_query: bool) -> bytes:
        machine, encoded = self._machine, CallCodec().encode(call)
        if is_query:
            # The body is chosen when the step runs, possibly after an upgrade.
            for body in machine._trioraft_methods[call.name].bodies.values():
                if call.version != QUERY_STEP or not body.takes(call.arguments):
                    raise VersionError(f"{body.name}() does not take these arguments")
                body.check_packed(call.arguments)
        elif (name := check_call(machine, encoded)) is not None:
            raise NotAllowedError(f"{name}() is for operators, and must be called directly")
        return encoded
