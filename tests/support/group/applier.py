"""An applier without a group, and a caller that records its result."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import trio

from tests.support.group.taking_kit import KEY, Recorder, Shelf
from trioraft._types import EntryId
from trioraft.group._applier import Applier
from trioraft.group._codec import ValueCodec
from trioraft.group._host import ApplyThreads, Host
from trioraft.group._inbox import Inbox
from trioraft.sessions._waiter import Proposals
from trioraft.storage import LogStorage

AT = EntryId(2, 10)


class Bench:
    """An applier that the test steps manually."""

    def __init__(self, machine: Recorder, patience: float = 0.2) -> None:
        self.machine, self.proposals, self.shelf = machine, Proposals(), Shelf()
        self.wakes = 0
        self.slow: list[tuple[str, float]] = []
        self.threads = ApplyThreads(trio.CapacityLimiter(2), patience)
        self.applier = Applier(
            KEY,
            machine,
            ValueCodec(),
            self.proposals,
            cast(LogStorage, SimpleNamespace(snapshots=self.shelf)),
            cast(Inbox, SimpleNamespace(wake=self._wake)),
            cast(
                Host,
                SimpleNamespace(node_id=1, apply_threads=self.threads, loop_blocked=self._blocked),
            ),
        )

    def _blocked(self, group_id: int, code: str, seconds: float) -> None:
        assert group_id == KEY.group_id
        self.slow.append((code, seconds))

    def _wake(self) -> None:
        self.wakes += 1

    async def turn(self) -> None:
        """Run one step and wait for its tasks. Raise any error that would stop the group."""
        failure: Exception | None = None
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                try:
                    self.applier.work(nursery)
                except Exception as error:  # noqa: BLE001
                    failure = error
        if failure is not None:
            raise failure


class Caller:
    def __init__(self) -> None:
        self.result: Any = None
        self.error: Exception | None = None

    def succeed(self, result: Any) -> None:
        self.result = result

    def fail(self, error: Exception) -> None:
        self.error = error
