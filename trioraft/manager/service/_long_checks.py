"""Checks and converts the large requests of clients in a worker thread.

The checks of a request run on the event loop, and start over after each long walk, whose result is
then known. So those that depend on the node's state are current when the request is submitted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, TypeAlias, TypeVar

import trio

from ..._errors import BusyError
from ..._types import GroupKey
from ...group import LONG_BYTES, in_thread, is_long
from ...replicated import Replicated
from ...replicated.exchange import PREFIX
from ...transport import Caller, Reply
from ...wire import Ask, RequestKind

T = TypeVar("T")


class WalkNeeded(Exception):  # not an error
    """Interrupts the checks of a request at a walk that is too long for the event loop."""

    def __init__(self, walk: Callable[[], object]) -> None:
        self.walk = walk


class WalkFunction(Protocol):
    def __call__(
        self, function: Callable[..., T], machine: Replicated, data: bytes, /, *rest: Any
    ) -> T:
        """Call a function that walks an encoded call, or raise `WalkNeeded` if that takes long."""


Submit: TypeAlias = Callable[[Caller, Ask, Reply, WalkFunction], None]
"""Submits a request or fails its reply, unless it raises `WalkNeeded`."""


def _is_long(call: bytes) -> bool:
    """Like `is_long`, but the long strings of a transaction are calls, which get decoded too."""
    return is_long(call) or (len(call) > LONG_BYTES and PREFIX.encode() in call[:16])


def _walk_if_short(
    function: Callable[..., T], machine: Replicated, data: bytes, /, *rest: Any
) -> T:
    if len(data) > LONG_BYTES and _is_long(data):
        raise WalkNeeded(partial(function, machine, data, *rest))
    return function(machine, data, *rest)


class _LongWalks:
    """A `WalkFunction` for one request, which remembers the results of its long walks."""

    def __init__(self) -> None:
        self._results: dict[tuple[object, int, bytes], Any] = {}

    def __call__(
        self, function: Callable[..., T], machine: Replicated, data: bytes, /, *rest: Any
    ) -> T:
        run, key = partial(function, machine, data, *rest), (function, id(machine), data)
        if not _is_long(data):
            return run()
        if key not in self._results:
            raise WalkNeeded(lambda: self._results.setdefault(key, run()))
        result: T = self._results[key]
        return result


class LongChecks:
    """Holds a large request until it is checked, and with it the later commands of that client for
    that group, so that they stay in order. The limits of the client's connection bound them.
    """

    def __init__(self, nursery: trio.Nursery, submit: Submit) -> None:
        self._nursery, self._submit = nursery, submit
        self._lines: dict[tuple[Caller, GroupKey], deque[tuple[Ask, Reply]]] = {}

    def ask(self, caller: Caller, request: Ask, reply: Reply) -> None:
        """See `Service.ask`."""
        line = self._lines.get((caller, request.group)) if self._lines else None
        if line is None or request.kind is not RequestKind.SESSION:
            try:
                self._submit(caller, request, reply, _walk_if_short)
                return
            except WalkNeeded:
                pass
        if line is None:
            self._nursery.start_soon(self._serve, caller, request.group, name="check a request")
            line = self._lines[caller, request.group] = deque()
        line.append((request, reply))

    async def _serve(self, caller: Caller, key: GroupKey) -> None:
        line = self._lines[caller, key]
        try:
            while line:
                await self._check_and_submit(caller, *line[0])
                line.popleft()
        finally:
            for _, reply in self._lines.pop((caller, key)):
                reply.fail(BusyError("the node is stopping: try another member"))

    async def _check_and_submit(self, caller: Caller, request: Ask, reply: Reply) -> None:
        walks = _LongWalks()
        while True:  # noqa: ASYNC913  # each further round follows a wait for a thread
            try:
                self._submit(caller, request, reply, walks)
                return
            except WalkNeeded as needed:
                walk = needed.walk
            try:
                await in_thread(walk)
            except Exception as error:  # noqa: BLE001  # passed to the client
                reply.fail(error)
                return
