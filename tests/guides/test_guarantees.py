"""What docs/guarantees.md says about a client's call that does not return."""

import pytest
import trio

import trioraft
from trioraft.testing import raft_cluster


class Notes(trioraft.Replicated, strict=True):
    def __init__(self) -> None:
        self.notes: list[str] = []

    @trioraft.command
    def add(self, note: str) -> None:
        self.notes.append(note)
        if note == "bad":
            raise ValueError(note)

    @trioraft.query
    def read(self) -> list[str]:
        return self.notes


async def test_an_error_tells_whether_the_command_was_applied():
    async with raft_cluster({"notes": Notes}) as cluster:
        with trio.fail_after(3600):
            notes = cluster.open("notes", Notes)
            await notes.add("returned")
            with pytest.raises(trioraft.CommandFailedError):
                await notes.add("bad")
            with pytest.raises(trioraft.WireError):
                await notes.add(7)

            for node in (1, 2, 3):
                cluster.pause(node)
            with pytest.raises(trioraft.OutcomeUnknownError):
                await notes.add("sent")
            with pytest.raises(trioraft.NotLeaderError):
                await notes.add("not sent")
            for node in (1, 2, 3):
                cluster.resume(node)

            await cluster.settle()
            await cluster.restart()
            assert await notes.read() in (["returned"], ["returned", "sent"])
