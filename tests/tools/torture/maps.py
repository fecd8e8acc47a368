"""Two maps with typed values. Each key must be a linearizable register.

A *mirrored* key is in both maps, and only transactions write it. It counts as one register, so a
read of either map that misses half of a transaction is a violation.
"""

from __future__ import annotations

import datetime as dt
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

import attrs

from tests.tools.lifecycle.kinds import scan_all
from tests.tools.models.world import require
from trioraft.objects import Map

from .clients import Attempt, Backup, Client, as_of, now
from .history import Call, find_violation

NAMES: Final = ("prices-0", "prices-1")
MIRRORED: Final = "mirrored"
CALLS_PER_KEY: Final = 100
"""The keys are replaced after this many calls, because long histories are slow to check."""


@dataclass(frozen=True)
class Price:
    number: int
    amount: Decimal
    day: dt.date


def price_of(number: int) -> Price:
    return Price(number, Decimal(number) / 100, dt.date.fromordinal(1 + number % 10**6))


def number_of(price: Price | None) -> int | None:
    """Return the value of the register, after checking that the price has kept its types."""
    if price is None:
        return None
    require(isinstance(price, Price) and price == price_of(price.number), "typed values", price)
    return price.number


@attrs.define
class Access(Attempt):
    """A `Call` of a register. The result is the number that was read, or whether it was written."""

    key: str
    kind: str
    value: int | None = None
    expected: int | None = None


class Maps:
    def __init__(self) -> None:
        self.groups = dict.fromkeys(NAMES, Map[Price])
        self.actions = (self._use_one_map, self._use_one_map, self._use_both_maps)
        self._history: list[Access] = []
        self._seen: dict[str, tuple[int | None, int]] = {}
        """A recent value of each key, with its version."""

    async def _use_one_map(self, client: Client, rng: random.Random) -> None:
        name, kind = rng.choice(NAMES), rng.choice(("read", "read", "write", "change"))
        prices, key = client.open(name, Map[Price]), self._key(name)
        expected, version = self._seen.get(key, (None, 0))
        self._history.append(access := Access(key, kind, number := now(), expected))

        async def send() -> Any:
            if kind == "write":
                return await prices.put(key, price_of(number)) > 0
            if kind == "change":
                return await prices.put_if(key, price_of(number), version) is not None
            price, found = await prices.find(key) or (None, 0)
            self._seen[key] = number_of(price), found
            return number_of(price)

        await client.call(access, rng, send)

    async def _use_both_maps(self, client: Client, rng: random.Random) -> None:
        both, key = [client.open(name, Map[Price]) for name in NAMES], self._key(MIRRORED)
        kind = rng.choice(("read", "read", "write"))
        self._history.append(access := Access(key, kind, number := now()))

        async def send() -> Any:
            if kind == "write":
                return all(await client.atomically(*((m.put, key, price_of(number)) for m in both)))
            if rng.random() < 0.6:
                return number_of(await rng.choice(both).get(key))
            one, other = await client.atomically(*((each.get, key) for each in both))
            require(one == other, "atomicity", f"a transaction read {key} as {one} and {other}")
            return number_of(one)

        await client.call(access, rng, send)

    def _key(self, prefix: str) -> str:
        return f"{prefix}/{len(self._history) // CALLS_PER_KEY}"

    async def check(self, client: Client, backup: Backup | None) -> Counter[str]:
        # A restored transaction may commit between the scans of the two maps.
        earlier = None
        while (contents := [await _scan(client, name) for name in NAMES]) != earlier:
            earlier = contents
        return check_maps(as_of(self._history, backup), contents, now())


async def _scan(client: Client, name: str) -> dict[str, int | None]:
    rows = await scan_all(client.open(name, Map[Price]))
    return {key: number_of(price) for key, price, _ in rows}


def check_maps(
    history: Sequence[Access], contents: Sequence[Mapping[str, int | None]], end: float
) -> Counter[str]:
    """Check a history, and the contents that the maps had at the event `end`."""
    one, other = ({k: v for k, v in each.items() if k.startswith(MIRRORED)} for each in contents)
    require(one == other, "atomicity", f"the maps differ in {one.items() ^ other.items()}")
    final = {**contents[0], **contents[1]}
    calls = [_as_call(each) for each in history if each.outcome != "no effect"]
    keys = {*final, *(each.key for each in history)}
    calls += (Call(0, 0, key, "read", "scan", end, final.get(key), ended=end + 1) for key in keys)
    wrong = find_violation(calls) or []
    require(not wrong, "linearizability", "\n".join(f"{call.key}: {call}" for call in wrong))
    done = [each for each in history if each.outcome == "done"]
    return Counter(
        {
            "map results": len(done),
            "map writes by transaction": sum(
                each.kind == "write" and each.key.startswith(MIRRORED) for each in done
            ),
        }
    )


def _as_call(access: Access) -> Call:
    is_read = access.kind == "read"
    value, done = (access.result, True) if is_read else (access.value, access.result)
    return Call(
        0,
        0,
        access.key,
        access.kind,
        "map",
        access.began,
        value,
        access.expected,
        done,
        access.ended,
    )
