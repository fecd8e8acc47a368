"""One node with a bank whose commands rely on what feature level 4 does not undo or convert.

    untidy.py DIRECTORY write|read|strict

It prints the state. ``strict`` adds the keyword, which only the current code has, and upgrades.
"""

import json
import sys
from contextlib import suppress
from dataclasses import dataclass

import trio

import trioraft
from trioraft import step
from trioraft.objects import Counter, SortedDict

DIRECTORY, MODE = sys.argv[1:]


@dataclass
class Account:
    balance: int

    def __post_init__(self):
        self.balance = max(self.balance, 1)


class Bank(trioraft.Replicated, **({"strict": True} if MODE == "strict" else {})):
    accounts: SortedDict[str, Account]

    def __init__(self):
        self.accounts = SortedDict()

    @trioraft.command
    def open(self, name: str, account: Account):
        self.accounts[name] = account

    @trioraft.command
    def add(self, name: str, amount: int):
        self.accounts[name].balance += amount
        if amount < 0:
            raise ValueError(amount)

    @trioraft.migration(version=2)
    def _double(self):
        self.accounts["ada"].balance *= 2

    @trioraft.query
    def show(self):
        return {name: repr(account) for name, account in self.accounts.items()}


async def main():
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="untidy",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=DIRECTORY)),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
    ) as node:
        bank, counter = Bank(), Counter()
        await node.add_group(1, bank, members={1})
        await node.add_group(2, counter, members={1})
        if MODE == "write":
            await bank.open("ada", Account(100))
            await bank.open("bob", {"balance": 0})
            await node.atomically(step(bank.add, "ada", 10), step(counter.add, 1))
            with suppress(trioraft.CommandFailedError):
                await node.atomically(step(bank.add, "ada", -1), step(counter.add, 1))
        if MODE != "read":
            await bank.upgrade()
            with suppress(trioraft.CommandFailedError):
                await bank.add("ada", -3)
        print(json.dumps(await bank.show()))


trio.run(main)
