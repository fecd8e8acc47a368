"""Replicated objects without nodes: a fake group applies each call to all replicas at once."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any

import trio

from trioraft import ApplyContext, CommandFailedError, Replicated
from trioraft.group import LoopGuard
from trioraft.objects import check_replicated, join_group
from trioraft.replicated import is_waiting
from trioraft.wire import decode_value, encode_value


class OneLog:
    """A fake `RaftGroup` and session, with one log for all replicas. The first replica is the
    leader.
    """

    id = 7
    loop_guard = LoopGuard()

    def __init__(self, *machines: Replicated) -> None:
        self.machines = machines
        self.log: list[bytes] = []
        self.levels: list[str] = []
        self.failures: list[tuple[CommandFailedError, Exception]] = []
        self.now = 0.0
        """The timestamp of the next command."""
        for machine in machines:
            check_replicated(self.id, machine)
            join_group(machine, self)  # type: ignore[arg-type]  # duck-typed fake

    def begin_session(self) -> OneLog:
        return self

    async def retry(self, attempt: Callable[[], Awaitable[Any]]) -> Any:
        return await attempt()

    async def read_barrier(self) -> int:
        await trio.lowlevel.checkpoint()
        return len(self.log)

    async def code_versions(self) -> dict[int, int | None]:
        """Report no code versions, so that nothing blocks an upgrade."""
        await trio.lowlevel.checkpoint()
        return {}

    async def propose(self, command: Any) -> Any:
        payload = self.machines[0].codec.encode(command)
        await trio.lowlevel.checkpoint()
        self.log.append(payload)
        answers = {replay(machine, payload, len(self.log), self.now) for machine in self.machines}
        assert len(answers) == 1, "replicas answer alike"
        return answers.pop()

    def time(self) -> float:
        return self.now

    async def wait_applied(self, index: int) -> int:
        """Raise `EndOfChannel` where a real group would wait for the next entry."""
        await trio.lowlevel.checkpoint()
        if index > len(self.log):
            raise trio.EndOfChannel
        return len(self.log)

    async def wait(self, question: list[Any], level: str) -> bytes:
        """Raise `EndOfChannel` where a real group would park the query."""
        answer: bytes = await self.query(question, "stale")
        if is_waiting(answer):
            raise trio.EndOfChannel
        return answer

    def log_failure(self, failure: CommandFailedError, error: Exception) -> None:
        self.failures.append((failure, error))

    async def query(self, question: list[Any], level: str) -> Any:
        await trio.lowlevel.checkpoint()
        self.levels.append(level)
        return self.machines[0].query(decode_value(encode_value(question)))


def replay(machine: Replicated, payload: bytes, index: int, time: float = 0.0) -> bytes:
    """Apply one entry of a log."""
    return machine.apply(
        machine.codec.decode(payload), ApplyContext(7, index, term=1, node_id=1, time=time)
    )


def through_bytes(records: Iterable[Any]) -> Iterator[Any]:
    """Encode and decode snapshot records, as if they were read back from a file."""
    return iter([decode_value(encode_value(record)) for record in records])
