"""What the commands that use replicated objects share: opening one, and bounded waits."""

from __future__ import annotations

import math
import shlex
from argparse import Namespace
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from typing import Final, TypeVar, cast

import trio

from .._errors import (
    FeatureLevelError,
    GroupNotFoundError,
    NotLeaderError,
    OutcomeUnknownError,
    VersionError,
)
from ..client import check_target, identify
from ..replicated import Replicated
from ._arguments import id_or_name
from ._connect import open_cluster
from ._output import EXIT_UNKNOWN, EXIT_UNUSABLE, CommandError
from ._waiting import announced, timed_out

T = TypeVar("T", bound=Replicated)


_MARGIN: Final = 0.5
"""Seconds by which `bounded` outlasts the client's retries, whose error names the cause."""


@contextmanager
def bounded(seconds: float, *, is_write: bool = False) -> Iterator[None]:
    """Limit the time of a request, and distinguish an unknown outcome from a rejection.

    A slow request is announced, unless it has no limit, as the wait for a change.
    """
    try:
        with (
            trio.move_on_after(seconds + _MARGIN),
            announced() if seconds < math.inf else nullcontext(),
        ):
            yield
            return
    except NotLeaderError as error:
        raise CommandError(str(error), EXIT_UNUSABLE, error) from None
    except OutcomeUnknownError as error:
        raise CommandError(str(error), EXIT_UNKNOWN if is_write else EXIT_UNUSABLE, error) from None
    raise timed_out(seconds, is_write=is_write)


@asynccontextmanager
async def open_object(
    options: Namespace, kind: type[T], *, seconds: float, default: str | None = None
) -> AsyncIterator[T]:
    """Yield a proxy with the methods of `kind` for the group `options.group`, or else `default`.

    The group's class may be a subclass of `kind`, which only the nodes have.
    """
    group = default if options.group is None else options.group
    target = id_or_name(str(group))
    check_target(target)
    async with open_cluster(options, patience=seconds) as cluster:
        with bounded(seconds):
            try:
                group_id, name = await identify(cluster, target)
            except GroupNotFoundError:
                if options.group is not None:
                    raise
                raise GroupNotFoundError(
                    f"the default group {group!r} does not exist: choose another with --group, or"
                    f" run `trioraft create-group {shlex.quote(str(group))} {kind.__name__}`"
                ) from None
        is_same = name == kind.__name__
        try:
            yield cluster.open(
                group_id, kind if is_same else cast(type[T], type(name, (kind,), {}))
            )
        except VersionError as error:
            if is_same or kind is Replicated or isinstance(error, FeatureLevelError):
                raise
            text = f"group {group} is a {name}, and this command needs a {kind.__name__}"
            raise CommandError(f"{text} ({error})", EXIT_UNUSABLE, error) from None
