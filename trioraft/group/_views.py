"""Takes consistent views of the state machine, for snapshots, digests and state checks.

A view is taken between two commands and in the same thread as commands, so it reflects exactly the
entries up to one applied index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from time import perf_counter
from typing import Any, Protocol, TypeVar

import attrs
import outcome
import trio

from .._machine import StateMachine
from .._types import NEVER, Index
from ..sessions import (
    Waiter,
)
from ._numbering import Numbering
from ._nursery import Nursery, Work
from ._walks import Offload, Walkable
from .snapshots._restoring import PrefixedView, as_exception, digest_with

T = TypeVar("T")


class IndexPassedError(Exception):
    """A view was requested at an index that the state machine has already passed."""


@attrs.frozen(eq=False)
class ViewRequest:
    """A request to read the state machine between two commands."""

    describe: Callable[[Index], Any]
    read: Callable[[], Any]
    at: Index | None
    """The exact applied index at which to call `read`, or None for as soon as possible."""
    copies: bool = False
    """Whether `read` copies the state, which may be a long walk."""
    waiter: Waiter = attrs.Factory(Waiter)
    """Receives the results of `describe` and `read`, or the error that either raised."""


class _Applier(Protocol):
    """What views need of `Applier`, which documents the members."""

    @property
    def applied_index(self) -> Index: ...

    @property
    def closed_error(self) -> Exception | None: ...

    @property
    def is_idle(self) -> bool: ...

    @property
    def numbers(self) -> Numbering: ...

    @property
    def walkable(self) -> Walkable | None: ...

    def begin_walk(self) -> Offload: ...
    def start_exclusive(self, nursery: Nursery, name: str, work: Work, *arguments: Any) -> None: ...
    def end_exclusive(self) -> None: ...
    async def in_thread(self, code: Callable[[], T]) -> T | None: ...
    def is_closed(self) -> bool: ...
    def note_slow(self, seconds: float, method: str, argument: Any) -> None: ...
    def session_records(self) -> Iterator[Any]: ...
    def wake(self) -> None: ...


class Views:
    """The view requests of one replica. The applier calls `serve` between batches."""

    __slots__ = ("_applier", "_machine", "pending")

    def __init__(self, applier: _Applier, machine: StateMachine) -> None:
        self._applier, self._machine = applier, machine
        self.pending: tuple[ViewRequest, ...] = ()

    async def take(self, describe: Callable[[Index], T]) -> tuple[T, Iterable[Any]]:
        """Return the result of `describe` for the view's index, and a `StateMachine.snapshot` view.

        `describe` is called on the event loop, and no entry is applied between it and the view.

        Raises:
            Exception: whatever `describe` or the state machine raised.
            GroupStoppedError: the replica has stopped.
        """
        request = self.request(describe, self.view, copies=True)
        try:
            view: tuple[T, Iterable[Any]] = await request.waiter.wait()
        finally:
            self.forget(request)
        return view

    def request(
        self,
        describe: Callable[[Index], Any],
        read: Callable[[], Any],
        *,
        at: Index | None = None,
        copies: bool = False,
    ) -> ViewRequest:
        """Schedule `read` between two commands and in their thread, at applied index `at` if given.

        The request fails with `IndexPassedError` if `at` has been passed. The caller must call
        `forget` when done.
        """
        request = ViewRequest(describe, read, at, copies)
        if self._applier.closed_error is not None:
            request.waiter.fail(self._applier.closed_error)
        else:
            self.pending += (request,)
            self._applier.wake()
        return request

    def forget(self, request: ViewRequest) -> None:
        """Remove a request."""
        self.pending = tuple(each for each in self.pending if each is not request)

    def next_index(self) -> Index:
        """Return the next index at which a view is requested, or NEVER if there is none."""
        wanted = [
            request.at
            for request in self.pending
            if request.at is not None and request.at > self._applier.applied_index
        ]
        return min(wanted, default=NEVER)

    def serve(self, nursery: Nursery) -> None:
        """Take the views that are due at the current applied index."""
        for request in self.pending:
            if request.at is not None and request.at < self._applier.applied_index:
                self.forget(request)
                request.waiter.fail(IndexPassedError())
            elif request.at in (None, self._applier.applied_index) and self._applier.is_idle:
                self._take(request, nursery)

    def _take(self, request: ViewRequest, nursery: Nursery) -> None:
        try:
            description = request.describe(self._applier.applied_index)
            if self._machine.blocking or (request.copies and self._begin_walk()):
                self._applier.start_exclusive(
                    nursery, "take view", self._take_in_thread, request, description
                )
                return
            begun = perf_counter()
            view = request.read()
            self._applier.note_slow(
                perf_counter() - begun, "snapshot" if request.at is None else "digest", None
            )
        except (KeyboardInterrupt, trio.Cancelled):
            raise  # these concern the whole program
        except BaseException as error:  # noqa: BLE001  # passed to the view's caller
            request.waiter.fail(as_exception(error))
        else:
            request.waiter.succeed((description, view))
        self.forget(request)

    def _begin_walk(self) -> bool:
        """Begin a walk if a view is a long one, and return whether it is."""
        walkable = self._applier.walkable
        return bool(walkable and walkable.has_long_view() and self._applier.begin_walk())

    def view(self) -> PrefixedView:
        with self._applier.numbers.saving(self._applier.applied_index):
            view = self._machine.snapshot()
        return PrefixedView(self._applier.session_records(), view, digest_with(self._machine, view))

    async def _take_in_thread(self, request: ViewRequest, description: Any) -> None:
        if self._applier.is_closed():
            return
        view = await self._applier.in_thread(lambda: outcome.capture(request.read))
        if self._applier.is_closed() or view is None:
            return  # `Applier.close` has already failed the request
        self.forget(request)
        if isinstance(view, outcome.Value):
            request.waiter.succeed((description, view.value))
        else:
            request.waiter.fail(as_exception(view.error))
        self._applier.end_exclusive()
