"""Removes library frames from tracebacks, so that a failing test shows the user's code.

Library bugs stay visible: an unexpected error keeps every frame from the first user frame on, and
the error that stopped a replica is chained as the cause.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Final, TypeVar

from .._errors import RaftError
from ._violation import PropertyViolation

T = TypeVar("T")

_FOREIGN: Final = frozenset({"trioraft", "trio", "outcome", "contextlib"})
"""Packages whose frames are hidden."""


def show_own_frames(
    error: BaseException, expected: tuple[type[Exception], ...] = ()
) -> BaseException:
    """Remove library frames from the traceback of `error`, and return `error`.

    Args:
        expected: error types that, like `RaftError`, do not indicate a library bug.
    """
    frames = [*_frames_of(error.__traceback__)]
    own = [frame for frame in frames if _is_own(frame)]
    if not isinstance(error, (PropertyViolation, RaftError, *expected)):
        own = frames[frames.index(own[0]) :] if own else frames
    rest: TracebackType | None = None
    for frame in reversed(own):
        rest = TracebackType(rest, frame.tb_frame, frame.tb_lasti, frame.tb_lineno)
    return error.with_traceback(rest)


def _frames_of(traceback: TracebackType | None) -> Iterator[TracebackType]:
    while traceback is not None:
        yield traceback
        traceback = traceback.tb_next


def _is_own(frame: TracebackType) -> bool:
    module = str(frame.tb_frame.f_globals.get("__name__", ""))
    return module.partition(".")[0] not in _FOREIGN


class CheckedBlock(AbstractAsyncContextManager[T]):
    """Wraps a context manager, and hides library frames in violations that it raises on exit."""

    def __init__(self, inner: AbstractAsyncContextManager[T]) -> None:
        self._inner = inner

    if not TYPE_CHECKING:  # type checkers must still reject a plain `with`

        def __enter__(self) -> None:
            raise TypeError(
                "a test cluster and its faults need `async with`, in a test that runs on Trio. In a"
                " plain test, move the block into an `async def main()` and call `trio.run(main)`"
            )

        def __exit__(self, *_: object) -> None:
            """Never called, but `with` looks it up first."""

    async def __aenter__(self) -> T:
        return await self._inner.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        __tracebackhide__ = True  # for pytest
        try:
            return await self._inner.__aexit__(kind, error, traceback)  # noqa: ASYNC102  # the inner block shields its cleanup
        except PropertyViolation as violation:
            raise show_own_frames(violation) from violation.__cause__
