"""Uses types that feature level 5 added or changed, as d51722c2 and later releases can.

finished.py write DIRECTORY KEY     put a record with a validator into a typed map
finished.py read DIRECTORY          print all records, typed and untyped
finished.py register DIRECTORY      keep an address, with a conversion that the program registers
finished.py address DIRECTORY       print the addresses, without that registration
finished.py level4                  print what commands with the new types do at feature level 4
finished.py roots LEVEL             print the digests, results and stored forms of root models
finished.py open STORED             print the values that `roots` has printed the forms of
"""

import dataclasses
import json
import sys
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID

import numpy as np
import pydantic
import trio

import trioraft as tr
from trioraft.objects import Call, Map, Queue
from trioraft.replicated import open_answer
from trioraft.wire import decode_value, encode_value


def state_of(machine: Any) -> Any:
    """Return the library's replicated state, which up to 2c3eebc6 was not a separate object."""
    return getattr(machine._trioraft, "state", machine._trioraft)


@dataclasses.dataclass
class User:
    name: str
    level: int = 0

    def __post_init__(self) -> None:
        self.name = self.name.title()
        self.initial = self.name[0]


@dataclasses.dataclass
class Sample:
    value: float
    path: Path | None = None


class Hosts(tr.Replicated):
    known: list[IPv4Address]

    def __init__(self) -> None:
        self.known = []

    @tr.command
    def add(self, address: IPv4Address) -> None:
        self.known.append(address)

    @tr.query
    def show(self) -> str:
        return repr(self.known)


CHOICES = [Path("a"), UUID(int=1), np.float32(1), Sample(1.0), Sample(np.float64(1)), User("ada")]


class Sender(tr.Replicated):
    @tr.command
    def give(self, number: int) -> Path | UUID | Sample | float:
        return CHOICES[number]

    @tr.command
    def give_unannotated(self, number: int):
        return CHOICES[number]

    @tr.command
    def take(self, value: Path | UUID | Sample | User) -> None: ...

    @tr.command
    def later(self, number: int) -> None:
        self.context.call_later(1, Sender.take, CHOICES[number])

    @tr.command
    def send(self, number: int) -> None:
        self.context.send(2, Queue[type(CHOICES[number])].put, CHOICES[number])


def at_level_4() -> list[str]:
    sender, found = Sender(), []
    state_of(sender).level = 4
    for name in ("give", "give_unannotated", "later", "send"):
        for number in range(len(CHOICES)):
            context = tr.ApplyContext(1, len(found) + 1, 1, 1, 0.0)
            found.append(sender.apply(Call(name, 1, {"number": number}), context))
    return [*map(repr, [*found, *map(encode_value, sender.snapshot())])]


class Amount(pydantic.RootModel[Annotated[int, pydantic.Field(gt=0)]]):
    pass


class Users(pydantic.RootModel[list[User]]):
    _count: int

    def model_post_init(self, _context: Any) -> None:
        self._count = len(self.root)


@dataclasses.dataclass
class Account:
    users: Users
    balance: Amount
    limit: Amount = dataclasses.field(default_factory=lambda: Amount(5))


class Bank(tr.Replicated):
    accounts: list[Account | Amount]

    def __init__(self) -> None:
        self.accounts = []

    @tr.command
    def open(self) -> list[Account | Amount]:
        self.accounts = [Account(Users([User("ada")]), Amount(1000)), Amount(7)]
        return self.accounts


def write_roots(level: str) -> dict[str, Any]:
    bank = Bank()
    state_of(bank).level = int(level)
    result = bank.apply(Call("open", 1, {}), tr.ApplyContext(1, 1, 1, 1, 0.0))
    return {
        "digest": bank.digest()()["accounts"].hex(),
        "result": result.hex(),
        "snapshot": encode_value([*bank.snapshot()]).hex(),
        "stored": Map[list[Account | Amount]]._trioraft_values.encode(bank.accounts, "value"),
    }


def open_roots(text: str) -> list[Any]:
    forms, bank, values = json.loads(text), Bank(), Map[list[Account | Amount]]._trioraft_values
    found = [
        open_answer(bytes.fromhex(forms["result"]), (), "open", 1, Bank.open.body),
        values.decode(forms["stored"], "key", 1, ""),
    ]
    if "snapshot" in forms:
        bank.restore(iter(decode_value(bytes.fromhex(forms["snapshot"]))))
        found.append(bank.accounts)
    return [[one.users._count, one.balance.root, other.root] for one, other in found]


async def main(mode: str, directory: str, key: str = "") -> Any:
    async with tr.open_manager(
        node_id=1,
        cluster_id="finished",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.MemoryTransport(tr.MemoryNetwork()),
        addresses={1: "node:1"},
    ) as manager:
        if mode in ("register", "address"):
            group = await manager.add_group(1, hosts := Hosts(), members={1})
            if mode == "register":
                await hosts.add(IPv4Address("192.0.2.1"))
                await group.snapshot()
                await hosts.add(IPv4Address("192.0.2.2"))
            return await hosts.show()
        # The group stays at a level that both releases can open.
        await manager.add_group(1, users := Map[User](), members={1})
        if mode == "write":
            await users.put(key, User(key))
        bare, _ = await manager.open(1, Map).scan()
        typed, _ = await users.scan()
        return [[plain["name"] for _, plain, _ in bare], [vars(user) for _, user, _ in typed]]


if __name__ == "__main__":
    if sys.argv[1] == "register":
        tr.register_type(IPv4Address, str, encode=str, decode=IPv4Address)
    if sys.argv[1] in ("write", "read"):
        tr._features.FEATURE_LEVEL = 4
    modes: dict[str, Any] = {"level4": at_level_4, "roots": write_roots, "open": open_roots}
    mode, *rest = sys.argv[1:]
    print(json.dumps(modes[mode](*rest) if mode in modes else trio.run(main, mode, *rest)))
