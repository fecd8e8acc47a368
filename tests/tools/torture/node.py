"""The node process of the torture test. Clients reach it through a Unix socket.

Requests and responses are JSON lines, one request at a time per connection. Odd groups use a plain
state machine, and even groups a `Replicated` object.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import trio

import trioraft
from trioraft import ApplyContext, RaftGroup, Replicated, StateMachine, command, query
from trioraft.storage._disk import NoSpaceError, RealDisk, _RingDisk

LINE_MAX = 4096
MAYBE_APPLIED = (
    trioraft.OutcomeUnknownError,
    trioraft.SessionExpiredError,
    trioraft.ResultError,
    trioraft.CommandFailedError,
)
"""Any other library error guarantees that the command was not appended, and never will be."""


class Registers(StateMachine):
    """Registers by name."""

    def __init__(self) -> None:
        self.values: dict[str, int] = {}

    def apply(self, command: Any, _context: ApplyContext) -> Any:
        name, value, *expected = command
        if expected and self.values.get(name) != expected[0]:
            return False
        self.values[name] = value
        return True

    def query(self, name: Any) -> int | None:
        return self.values.get(name)

    def snapshot(self) -> Iterable[Any]:
        return iter(list(self.values.items()))

    def restore(self, records: Iterator[Any]) -> None:
        self.values = dict(records)


class Cells(Replicated):
    """The same registers as a `Replicated` object."""

    def __init__(self) -> None:
        self.values: dict[str, int] = {}

    @command
    def write(self, name: str, value: int) -> bool:
        self.values[name] = value
        return True

    @command
    def change(self, name: str, value: int, expected: int | None) -> bool:
        if self.values.get(name) != expected:
            return False
        self.values[name] = value
        return True

    @query
    def linearizable(self, name: str) -> int | None:
        return self.values.get(name)

    @query(level="follower")
    def follower(self, name: str) -> int | None:
        return self.values.get(name)

    @query(level="lease")
    def lease(self, name: str) -> int | None:
        return self.values.get(name)


class DiskFaults:
    """Injects temporary failures into all disks of this process."""

    def __init__(self) -> None:
        self.kind = ""
        for disk in (RealDisk, _RingDisk):
            disk.append = self._failing(disk.append)  # type: ignore[method-assign]  # on purpose

    def _failing(self, original: Any) -> Any:
        async def append(*args: Any, **options: Any) -> None:
            if self.kind == "full":
                raise NoSpaceError(errno.ENOSPC, "no space, on purpose")
            if self.kind == "broken":
                raise OSError(errno.EIO, "a failed disk, on purpose")
            await original(*args, **options)

        return append


class Server:
    """Serves client requests."""

    def __init__(self, manager: trioraft.MultiRaftManager, disks: DiskFaults) -> None:
        self._manager, self._disks = manager, disks
        self.cells: dict[int, Cells] = {}

    async def serve(self, stream: trio.SocketStream) -> None:
        async with stream:
            with contextlib.suppress(trio.BrokenResourceError):  # the client timed out
                await self._serve(stream)

    async def _serve(self, stream: trio.SocketStream) -> None:
        buffer = bytearray()
        sessions: dict[int, trioraft.Session] = {}
        while True:
            while b"\n" not in buffer:
                data = await stream.receive_some(LINE_MAX)
                if not data:
                    return
                buffer += data
            line, _, rest = bytes(buffer).partition(b"\n")
            buffer = bytearray(rest)
            answer = await self._answer(json.loads(line), sessions)
            await stream.send_all(json.dumps(answer).encode() + b"\n")

    async def _answer(self, request: dict[str, Any], sessions: dict[int, Any]) -> dict[str, Any]:
        try:
            with trio.fail_after(15):
                return {"value": await self._carry_out(request, sessions)}
        except MAYBE_APPLIED as error:
            return {"unknown": f"{type(error).__name__}: {error}"}
        except trio.TooSlowError:
            return {"unknown": "no answer for 15 s"}
        except trioraft.RaftError as error:
            return {"refused": f"{type(error).__name__}: {error}"}

    async def _carry_out(self, request: dict[str, Any], sessions: dict[int, Any]) -> Any:
        kind = request["kind"]
        if kind == "disk":
            self._disks.kind = request["fault"]
            return None
        if kind == "status":
            return {
                number: [group.status().term, group.status().leader]
                for number, group in self._manager.groups.items()
            }
        number = request["group"]
        group = self._manager.get_group(number)
        if kind == "transfer":
            return await group.transfer_leadership()
        if kind == "members":
            return await group.change_membership(voters=set(request["voters"]))
        name, value = request["name"], request.get("value")
        if number in self.cells:
            cells = self.cells[number]
            if kind == "read":
                return await getattr(cells, request["how"])(name)
            if kind == "write":
                return await cells.write(name, value)
            return await cells.change(name, value, request["expected"])
        if kind == "read":
            return await group.read(name, level=request["how"])
        wanted = [name, value] if kind == "write" else [name, value, request["expected"]]
        if request["how"] == "session":
            if number not in sessions:
                sessions[number] = await group.open_session()
            return await sessions[number].propose(wanted)
        return await group.propose(wanted)


async def run(options: dict[str, Any]) -> None:
    disks = DiskFaults()
    storage = trioraft.WalStorage(
        trioraft.StorageConfig(base_dir=options["directory"], max_log_file_size=1 << 20)
    )
    async with trioraft.open_manager(
        node_id=options["node"],
        cluster_id="torture",
        storage=storage,
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr=options["listen"]),
        addresses={int(node): address for node, address in options["addresses"].items()},
        config=trioraft.MultiRaftConfig(election_timeout=options["election_timeout"]),
    ) as manager:
        server = Server(manager, disks)
        config = trioraft.GroupConfig(lease_reads=True, snapshot_entries=300, keep_entries=50)
        members = set(range(1, len(options["addresses"]) + 1))
        groups: list[RaftGroup] = []
        for number in range(1, options["groups"] + 1):
            machine: Any = Registers() if number % 2 else Cells()
            groups.append(await manager.add_group(number, machine, members=members, config=config))
            if isinstance(machine, Cells):
                server.cells[number] = machine
        listener = trio.SocketListener(await _listen(options["clients"]))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(trio.serve_listeners, server.serve, [listener]))
            print("ready", flush=True)
            async with trio.lowlevel.FdStream(0) as parent:
                while await parent.receive_some(1):
                    pass  # the parent has exited
            nursery.cancel_scope.cancel()


async def _listen(path: str) -> trio.socket.SocketType:
    listening = trio.socket.socket(trio.socket.AF_UNIX)
    await trio.Path(path).unlink(missing_ok=True)
    await listening.bind(path)
    listening.listen(64)
    return listening


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(message)s")
    trio.run(run, json.loads(sys.argv[1]))
