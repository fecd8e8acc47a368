"""An application that uses only what b8069af offered: four nodes in one process.

    cluster.py BASE STORAGE write    fills new directories, and dies without closing them
    cluster.py BASE STORAGE resume   reports the state on each node, writes more, and dies too
    cluster.py BASE STORAGE open     starts and stops node 1 without opening its groups

Group 1 has a state machine and a client session. Group 2 has a replicated object, and moves from
nodes 1, 2, 3 to nodes 1, 2, 4. Both have a snapshot with entries after it.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import AsyncExitStack
from typing import Any

import trio

import trioraft as tr


class RefusedError(Exception):
    pass


class Journal(tr.StateMachine):
    declared_errors = (RefusedError,)

    def __init__(self) -> None:
        self.lines: list[Any] = []

    def apply(self, command: Any, context: tr.ApplyContext) -> Any:
        if command == "refuse":
            raise RefusedError("no", context.index)
        self.lines.append([command, context.index])
        return b"raw" if command == "bytes" else len(self.lines)

    def query(self, query: Any) -> Any:
        return list(self.lines)

    def snapshot(self) -> Any:
        return list(self.lines)

    def restore(self, records: Any) -> None:
        self.lines = list(records)


class Account(tr.Replicated):
    def __init__(self) -> None:
        self.balance, self.notes = 0, {"z": (1, b"\xff"), "a": [None]}

    @tr.command(version=2)
    def add(self, amount: int, note: str = "") -> int:
        self.notes[note] = amount
        return self._add_1(amount)

    @add.version(1)
    def _add_1(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @tr.query(level="stale")
    def state(self) -> Any:
        return self.balance, self.notes


async def retry(call: Any, *arguments: Any, **keywords: Any) -> Any:
    while True:
        try:
            return await call(*arguments, **keywords)
        except (tr.NotLeaderError, tr.BusyError, tr.ChangeRefusedError):
            await trio.sleep(0.02)


async def result_of(session: tr.Session, command: str) -> str:
    try:
        return repr(await session.propose(command))
    except RefusedError as error:
        return repr(error)


async def caught_up(node: Any, group_id: int) -> Any:
    group = node.get_group(group_id)
    await group.wait_leader()
    await retry(group.read_barrier)
    return group


async def report(nodes: dict[int, Any], accounts: dict[int, Account]) -> dict[str, Any]:
    found = {}
    for number in (1, 2, 3):
        group = await caught_up(nodes[number], 1)
        found[f"journal {number}"] = repr((await group.read(None, level="stale")).value)
    for number in (1, 2, 4):
        status = (await caught_up(nodes[number], 2)).status()
        account = accounts[number]
        found[f"account {number}"] = repr(
            (await account.state(), account.version_in_use, sorted(status.voters))
        )
    return found


async def write(nodes: dict[int, Any], accounts: dict[int, Account]) -> dict[str, Any]:
    journal = await caught_up(nodes[1], 1)
    await accounts[1].add(1)
    await accounts[1].upgrade()
    sessions = []
    for command in ("number", "bytes", "refuse", "after the snapshot"):
        if command == "after the snapshot":
            for number in (1, 2, 3):
                for group_id in (1, 2):
                    await (await caught_up(nodes[number], group_id)).snapshot()
        session = await retry(journal.open_session)
        sessions.append([session.id, command, await result_of(session, command)])
    await retry(nodes[1].get_group(2).change_membership, voters={1, 2, 3, 4})
    await retry(nodes[1].get_group(2).change_membership, voters={1, 2, 4})
    await nodes[3].remove_group(2, force=True)
    await caught_up(nodes[1], 2)
    await accounts[1].add(10, "é")
    return {"sessions": sessions, "before": None, "after": await report(nodes, accounts)}


async def resume(nodes: dict[int, Any], accounts: dict[int, Account], sessions: Any) -> Any:
    before, journal = await report(nodes, accounts), nodes[2].get_group(1)
    again = [
        [session_id, command, await result_of(journal.resume_session(session_id, 1), command)]
        for session_id, command, _ in sessions
    ]
    assert await report(nodes, accounts) == before, "a retried command was applied again"
    try:
        await nodes[3].add_group(2, Account(), members={1, 2, 3})
    except tr.GroupExistsError:
        pass
    else:
        raise AssertionError("the tombstone is gone")
    # The removed node joins again, and gets the snapshot and the entries from the leader.
    joined = await nodes[3].add_group(2, newcomer := Account(), join=True)
    await retry(nodes[1].get_group(2).change_membership, voters={1, 2, 4}, learners={3})
    balance = await accounts[4].add(100, "later")
    await joined.wait_applied(nodes[4].get_group(2).status().applied_index)
    assert (await newcomer.state())[0] == balance
    return {"sessions": again, "before": before, "after": await report(nodes, accounts)}


async def main(base: str, kind: str, action: str, sessions: str = "[]") -> None:
    network, nodes, accounts = tr.MemoryNetwork(), {}, {}
    async with AsyncExitStack() as stack:
        for number in (1, 2, 3, 4):
            nodes[number] = await stack.enter_async_context(
                tr.open_manager(
                    node_id=number,
                    cluster_id="compat",
                    storage=getattr(tr, kind)(tr.StorageConfig(base_dir=f"{base}/{number}")),
                    transport=tr.MemoryTransport(network),
                    addresses={each: f"node-{each}:1" for each in (1, 2, 3, 4)},
                    config=tr.MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5),
                    group_config=tr.GroupConfig(keep_entries=2),
                )
            )
            if action == "open":
                print("null")
                return
        for number, node in nodes.items():
            begin = {"members": {1, 2, 3}} if number < 4 else {"join": True}
            if number < 4:
                await node.add_group(1, Journal(), **begin)
            if number != 3 or action == "write":
                accounts[number] = Account()
                await node.add_group(2, accounts[number], **begin)
        if action == "write":
            found = await write(nodes, accounts)
        else:
            found = await resume(nodes, accounts, json.loads(sessions))
        print(json.dumps(found), flush=True)
        os._exit(0)


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
