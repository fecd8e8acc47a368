"""Accounts in several groups, whose total a backup must preserve."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

import trioraft
from tests.support.cli.cluster_backups import Nodes, restored, running
from trioraft import command, query
from trioraft.cli._backup import _cut

START = 100


class Account(trioraft.Replicated):
    def __init__(self) -> None:
        self.balance = START

    @command
    def add(self, amount: int) -> None:
        self.balance += amount

    @command
    def pay(self, to: int | str, amount: int) -> None:
        self.balance -= amount
        self.context.send(to, Account.add, amount).on_error(Account.add, amount)

    @command
    def add_later(self, delay: float, amount: int) -> None:
        self.context.call_later(delay, Account.add, amount)

    @query
    def get(self) -> int:
        return self.balance


def account(nodes: Nodes, target: int | str) -> Account:
    return nodes.any.open(target, Account)


async def add(nodes: Nodes, target: int | str, members: Iterable[int] | None = None) -> None:
    if isinstance(target, str):
        await nodes.any.create_group(target, Account, replicas=len(nodes.ids))
    else:
        for node_id in (voters := {*(members or nodes.ids)}):
            await nodes.managers[node_id].add_group(target, Account(), members=voters)
    await account(nodes, target).add(0)


@asynccontextmanager
async def bank(*targets: int | str, ids: Iterable[int] = (1,)) -> AsyncIterator[Nodes]:
    async with running(ids, machine=Account) as nodes:
        for target in targets:
            await add(nodes, target)
        await trio.sleep(1)
        yield nodes


async def balances(
    path: Path, *targets: int | str, ids: Iterable[int] = (7,), **more: Any
) -> list[int]:
    """Restore a backup, and return the balances once all that was in flight has ended."""
    await trio.sleep(_cut.HOLD_SECONDS)  # the snapshots include their holds
    async with restored([path], ids, Account, floor=1 << 50, **more) as nodes:
        await trio.sleep(8)
        return [await account(nodes, each).get() for each in targets]
