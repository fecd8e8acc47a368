"""Errors that show the frames of the user's code, and not those of the library.

A test fails because of what the user has written, so that is what its error shows. Faults of the
library stay visible: an unexpected error keeps all frames behind the first one of the user's, and
what stopped a replica is the cause of the error.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Final, TypeVar

from .._errors import RaftError
from ._violation import PropertyViolation

T = TypeVar("T")

_FOREIGN: Final = frozenset({"trioraft", "trio", "outcome", "contextlib"})
"""The packages whose frames lead from a test to the user's code, and back."""


def show_own_frames(
    error: BaseException, expected: tuple[type[Exception], ...] = ()
) -> BaseException:
    """Leave out the frames of the library, and return the same error.

    Args:
        expected: errors that tell of no fault of the library, besides its own.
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
    """A block in a test. What is found wrong at its end shows the user's frames."""

    def __init__(self, inner: AbstractAsyncContextManager[T]) -> None:
        self._inner = inner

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
            return await self._inner.__aexit__(kind, error, traceback)  # noqa: ASYNC102  # it shields what it must
        except PropertyViolation as violation:
            raise show_own_frames(violation) from violation.__cause__
