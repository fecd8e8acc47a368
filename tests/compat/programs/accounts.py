"""A node with two accounts, or a client of them, for any release from 39edcf2 on.

    accounts.py NODE_ID DIRECTORY ADDRESS...    a node; with the id 0, a client

Each line on its standard input names a method of `Program`, and is answered with a line of JSON.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import trio
from orders import retry
from waiting_node import describe

import trioraft as tr


def state_of(machine: Any) -> Any:
    """Return the library's replicated state, which up to 2c3eebc6 was not a separate object."""
    return getattr(machine._trioraft, "state", machine._trioraft)


class Account(tr.Replicated):
    def __init__(self) -> None:
        self.balance = 0

    @tr.command
    def add(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @tr.command
    def add_later(self, amount: int) -> None:
        self.balance += 100
        self.context.call_later(0, Account.add, amount)

    @tr.query
    def get(self) -> int:
        return self.balance


class Program:
    def __init__(self, host: Any, accounts: list[Any], nursery: trio.Nursery) -> None:
        self.host, self.nursery = host, nursery
        self.first, self.second = accounts

    async def add(self) -> Any:
        return await self.first.add(1)

    async def get(self) -> Any:
        return await self.first.get()

    async def later(self) -> Any:
        return await self.first.add_later(1)

    async def both(self) -> Any:
        return await self.host.atomically(tr.step(self.first.add, 1), tr.step(self.second.add, 1))

    async def lock(self) -> None:
        """Lock the first account, by a transaction that the second holds up until `unlock`."""
        await self._hold(600.0)
        self.nursery.start_soon(self.both)
        state = state_of(self.first)
        while state.exchange is None or state.exchange.transactions.lock is None:
            await self.first.wait_change(self.host.get_group(1).status().applied_index)

    async def unlock(self) -> None:
        await self._hold(0.0)
        await self.get()

    async def _hold(self, seconds: float, target: Any = None) -> None:
        calls, arguments = (target or self.second)._trioraft, {"id": 1, "seconds": seconds}
        submit = getattr(calls, "carry_out", None) or calls.caller.submit  # the first in d51722c2
        await submit(calls.group, tr.replicated.Call("trioraft/hold", 1, arguments))


async def serve(host: Any, accounts: list[Any], groups: list[Any], requests: Any = Program) -> None:
    async with trio.open_nursery() as nursery:
        program = requests(host, accounts, nursery)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            try:
                result = await getattr(program, line.strip())() if line.strip() else None
            except tr.VersionError as error:
                result = f"VersionError: {error}"
            for group in groups:
                await retry(group._requests.wait_barrier)  # the public one waits for a lock
            report = {
                "code": tr.__file__,
                "result": result,
                "levels": [getattr(group.status(), "feature_level", 0) for group in groups],
                "replicas": [describe(group) for group in groups],
            }
            print(json.dumps(report), flush=True)


async def main(
    node_id: int,
    directory: str,
    addresses: dict[int, str],
    kind: Any = Account,
    requests: Any = Program,
    more_groups: dict[int, Any] | None = None,
) -> None:
    if not node_id:
        async with tr.connect([*addresses.values()], cluster_id="upgrade") as cluster:
            return await serve(cluster, [cluster.open(id, kind) for id in (1, 2)], [], requests)
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
    ) as manager:
        kinds = {1: kind, 2: kind} | (more_groups or {})
        groups = [await manager.add_group(id, kinds[id](), members=addresses) for id in kinds]
        return await serve(manager, [group.machine for group in groups[:2]], groups, requests)


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), sys.argv[2], dict(enumerate(sys.argv[3:], 1)))
