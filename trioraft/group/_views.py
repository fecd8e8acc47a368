"""Takes consistent views of the state machine, for snapshots, digests and state checks.

A view is taken between two commands and in the same thread as commands, so it reflects exactly the
entries up to one applied index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar

import attrs
import outcome
import trio

from .._machine import StateMachine
from .._types import NEVER, Index
from ..sessions import (
    Waiter,
)
from ._nursery import Nursery
from .snapshots._restoring import PrefixedView, as_exception, digest_with

if TYPE_CHECKING:
    from ._applier import Applier

T = TypeVar("T")


class IndexPassedError(Exception):
    """A view of the state at an index was requested, and more than that is applied by now."""


@attrs.frozen(eq=False)
class ViewRequest:
    """A request to look at the machine between two commands."""

    describe: Callable[[Index], Any]
    look: Callable[[], Any]
    at: Index | None
    """Look when exactly this index is applied. None: look now."""
    waiter: Waiter = attrs.Factory(Waiter)
    """Gets what `describe` and `look` returned, or the error that one of them raised."""


class Views:
    """The view requests of one replica. The applier calls `serve` between batches."""

    __slots__ = ("_applier", "_machine", "pending")

    def __init__(self, applier: Applier, machine: StateMachine) -> None:
        self._applier, self._machine = applier, machine
        self.pending: tuple[ViewRequest, ...] = ()

    async def take(self, describe: Callable[[Index], T]) -> tuple[T, Iterable[Any]]:
        """Return what `describe` said about the index of the view, and a view of the machine's
        state (`StateMachine.snapshot`).

        `describe` is called in the synchronous stretch in which the view is taken, or in which the
        machine's thread begins to take it.

        Raises:
            Exception: the error that `describe` or the machine raised.
            GroupStoppedError: nothing more will be applied.
        """
        request = self.request(describe, self._view)
        try:
            view: tuple[T, Iterable[Any]] = await request.waiter.wait()
        finally:
            self.forget(request)
        return view

    def request(
        self, describe: Callable[[Index], Any], look: Callable[[], Any], *, at: Index | None = None
    ) -> ViewRequest:
        """Have `look` called where commands are applied, between two of them: when exactly `at` is
        applied, or now.

        The waiter of the request fails with `IndexPassedError` if more than `at` is applied. The
        caller must call `forget` in the end.
        """
        request = ViewRequest(describe, look, at)
        if self._applier.closed_error is not None:
            request.waiter.fail(self._applier.closed_error)
        else:
            self.pending += (request,)
            self._applier.wake()
        return request

    def forget(self, request: ViewRequest) -> None:
        """Remove a request whose caller no longer waits."""
        self.pending = tuple(each for each in self.pending if each is not request)

    def next_index(self) -> Index:
        """Return the next index after `applied_index` at which a view is to be taken; NEVER, which
        is beyond any index, if there is none.
        """
        wanted = [
            request.at
            for request in self.pending
            if request.at is not None and request.at > self._applier.applied_index
        ]
        return min(wanted, default=NEVER)

    def serve(self, nursery: Nursery) -> None:
        """Take the views that are to show the state as it is now, one after the other."""
        for request in self.pending:
            if request.at is not None and request.at < self._applier.applied_index:
                self.forget(request)
                request.waiter.fail(IndexPassedError())
            elif request.at in (None, self._applier.applied_index) and self._applier.is_idle:
                self._take(request, nursery)

    def _take(self, request: ViewRequest, nursery: Nursery) -> None:
        try:
            description = request.describe(self._applier.applied_index)
            if self._machine.blocking:
                self._applier.start_exclusive(
                    nursery, "take view", self._take_in_thread, request, description
                )
                return
            begun = perf_counter()
            view = request.look()
            self._applier.note_slow(
                perf_counter() - begun, "snapshot" if request.at is None else "digest", None
            )
        except (KeyboardInterrupt, trio.Cancelled):
            raise  # meant for the whole program
        except BaseException as error:  # noqa: BLE001  # the caller of the view gets any error
            request.waiter.fail(as_exception(error))
        else:
            request.waiter.succeed((description, view))
        self.forget(request)

    def _view(self) -> PrefixedView:
        view = self._machine.snapshot()
        return PrefixedView(self._applier.session_records(), view, digest_with(self._machine, view))

    async def _take_in_thread(self, request: ViewRequest, description: Any) -> None:
        if self._applier.is_closed():
            return
        view = await self._applier.in_thread(lambda: outcome.capture(request.look))
        if self._applier.is_closed() or view is None:
            return  # the caller is answered already
        self.forget(request)
        if isinstance(view, outcome.Value):
            request.waiter.succeed((description, view.value))
        else:
            request.waiter.fail(as_exception(view.error))
        self._applier.end_exclusive()
