"""One of two nodes whose timers and messages fail, for any release from d51722c2 on.

    letters.py NODE_ID DIRECTORY ADDRESS ADDRESS

Each line on its standard input is ``[group, method, argument...]`` or empty, and is answered with a
line of JSON. The group is one of this node, or null for a method of the manager.
"""

from __future__ import annotations

import dataclasses
import json
import sys
import warnings
from typing import Any

import trio
from accounts import state_of
from orders import retry
from waiting_node import describe

import trioraft as tr
from trioraft.objects import Queue


@dataclasses.dataclass
class Item:
    name: str


class Desk(tr.Replicated):
    worked: list[str]

    def __init__(self) -> None:
        self.is_open, self.worked = False, []

    @tr.command
    def open(self) -> None:
        self.is_open = True

    @tr.command
    def work(self, item: Item) -> None:
        if not self.is_open:
            raise ValueError(f"closed for {item.name}")
        self.worked.append(item.name)

    @tr.command
    def post(self, target: int, name: str) -> None:
        self.context.send(target, Desk.work, Item(name))

    @tr.command
    def later(self, delay: float, name: str) -> None:
        self.context.call_later(delay, Desk.work, Item(name))

    @tr.command
    def enqueue(self, target: int, count: int) -> None:
        for number in range(count):
            self.context.send(target, Queue.put, number)


class Jobs(Queue):
    def __init__(self) -> None:
        super().__init__(size=2)

    async def finish(self) -> Any:
        async with self.work() as job:
            return job.body


GROUPS = {
    1: (Desk, [1]),
    11: (Jobs, [1]),
    2: (Desk, [2]),
    12: (Jobs, [2]),
    3: (Desk, [1, 2]),
    13: (Jobs, [1, 2]),
}
"""The class and the members of each group."""


def summarize(group: Any) -> dict[str, Any]:
    exchange = state_of(group.machine).exchange
    return describe(group) | {
        "level": group.status().feature_level,
        "worked": getattr(group.machine, "worked", None),
        "failed": exchange.failed if exchange else 0,
        "pending": len(exchange.channels.messages) + len(exchange.timers) if exchange else 0,
    }


async def call(target: Any, method: str, *arguments: Any) -> Any:
    try:
        result = await getattr(target, method)(*arguments)
    except tr.CommandFailedError as error:
        return error.class_name
    if method == "list_dead_letters":
        return [[each.target, each.command, each.args, each.reason[0]] for each in result]
    return result


async def main(node_id: int, directory: str, addresses: dict[int, str]) -> None:
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
    ) as manager:
        groups = {
            id: await manager.add_group(id, kind(), members=members)
            for id, (kind, members) in GROUPS.items()
            if node_id in members
        }
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            result = None
            if line.strip():
                id, *request = json.loads(line)
                result = await call(manager if id is None else groups[id].machine, *request)
            for group in groups.values():
                await retry(group.read_barrier)
            found = {id: summarize(group) for id, group in groups.items()}
            print(json.dumps({"code": tr.__file__, "result": result, "groups": found}), flush=True)


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "retrying dead letter")
    trio.run(main, int(sys.argv[1]), sys.argv[2], dict(enumerate(sys.argv[3:], 1)))
