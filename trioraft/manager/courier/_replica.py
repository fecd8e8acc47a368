"""Access to the exchange of a local replica."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar, cast

import trio

from ..._errors import NotLeaderError
from ..._types import Term
from ...group import Driver
from ...replicated import Call, Replicated, calls_of, open_answer
from ...replicated.exchange import PREFIX, Exchange
from ...sessions import Waiter
from ...wire import RequestKind

T = TypeVar("T")

BATCH_MAX: Final = 128
BATCH_BYTES_MAX: Final = 256 << 10
"""A batch of entries ends at this count, or once it has reached this size."""


class Replica:
    """A local replica of a replicated object."""

    def __init__(self, driver: Driver, term: Term | None = None) -> None:
        """
        Args:
            term: propose only as the leader of this term, instead of forwarding to any leader.
        """
        self.driver: Final = driver
        self.id: Final = driver.id
        self.machine: Final = cast(Replicated, driver.machine)
        self._term = term

    @property
    def is_leader(self) -> bool:
        """Whether this replica runs, and is the leader of the given term."""
        driver = self.driver
        is_current = self._term in (None, driver.core.term)
        return driver.is_leader and is_current and not driver.leadership.has_stopped

    def time(self) -> float:
        """Return the log time of an entry that this replica would append now."""
        return self.driver.core.next_time(self.driver.host.now()) / 1000

    async def inspect(self, read: Callable[[Exchange], T]) -> T:
        """Call `read` between two entries, in their thread. Not a checkpoint if that is now.

        Raises:
            GroupStoppedError: the replica has stopped.
        """
        machine, applier = self.machine, self.driver.applier

        def read_exchange() -> T:
            return read(calls_of(machine).state.exchange or Exchange(machine))

        if applier.queries.may_answer(0):
            return read_exchange()
        request = applier.views.request(int, read_exchange)
        try:
            found: T = (await request.waiter.wait())[1]
        finally:
            applier.views.forget(request)
        return found

    async def catch_up(self) -> None:
        """See `Requests.wait_barrier`."""
        await self.driver.requests.wait_barrier()

    def encode(self, name: str, /, **arguments: Any) -> bytes:
        """Encode an entry of the exchange.

        Raises:
            EntryTooLargeError: it exceeds the group's limit.
        """
        return self.driver.encode(Call(PREFIX + name, 1, arguments))

    def submit(self, entry: bytes) -> Waiter:
        """Propose an entry without waiting, so that it follows the one before in the log. The
        group must be able to have an exchange (`check_exchange`).
        """
        waiter = Waiter(trio.current_time())
        if self._term is not None and not self.is_leader:
            waiter.fail(NotLeaderError(None, f"this node no longer leads group {self.id}"))
        else:
            self.driver.submit(RequestKind.COMMAND, entry, waiter)
        return waiter

    async def result(self, submitted: Waiter) -> Any:
        """Wait for the result of a submitted entry. The errors are those of `RaftGroup.propose`."""
        return open_answer(await submitted.wait(), (), "an entry of the exchange", self.id)

    async def propose(self, name: str, /, **arguments: Any) -> Any:
        """Propose an entry once, and return its result."""
        return await self.result(self.submit(self.encode(name, **arguments)))

    async def propose_all(self, entries: Iterable[bytes]) -> list[Any]:
        """Propose entries back to back, and return their results."""
        return [await self.result(each) for each in [*map(self.submit, entries)]]


def take_batch(items: Iterable[T], size_of: Callable[[T], int], count: int = BATCH_MAX) -> list[T]:
    """Return the first items, up to `count` and about `BATCH_BYTES_MAX`."""
    batch, size = list[T](), 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if len(batch) >= count or size >= BATCH_BYTES_MAX:
            break
    return batch
