"""Clients that keep writing to a `Site`, and check each result against what was acknowledged."""

from __future__ import annotations

import itertools
from collections.abc import Collection

import trio

import trioraft
from tests.support.disasters.site import RELEASE_STEP, Journal, Site, StrictJournal, address_of

_NOT_STRICT = "c"
"""The name of the one group that takes no batches."""


def _class_of(name: str) -> type[Journal]:
    return Journal if name == _NOT_STRICT else StrictJournal


class History:
    """A write returns the whole journal, so every acknowledgement is also a check."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.required: dict[str, dict[int, float]] = {}
        """Per group that must serve, the lines that it must have, and when each was written."""
        self._sent: dict[int, str] = {}
        self._lines = itertools.count(1)

    async def create(self, name: str, replicas: int) -> None:
        group = await self.site.any().create_group(name, _class_of(name), replicas=replicas)
        self.site.note(f"group {name} is created on {group.nodes}")
        self.required[name] = {}
        await self.write(name)

    def excuse(self, name: str, since: float) -> None:
        """Allow a group to lose the writes from `since` until now."""
        self.required[name] = {line: at for line, at in self.required[name].items() if at < since}

    async def write(self, name: str, through: Collection[int] = ()) -> None:
        """Add lines through a new client, which tries the processes in a random order."""
        site, required = self.site, self.required[name]
        numbers = site.rng.sample(sorted(through or site.up), len(through or site.up))
        errors: list[trioraft.RaftError] = []

        async def add() -> None:
            try:
                await self._add(name, journal, required)
            except trioraft.RaftError as error:
                errors.append(error)

        with trio.fail_after(60):
            async with site.connect([*map(address_of, numbers)]) as cluster:
                journal = await cluster.find_group(name, _class_of(name))
                async with trio.open_nursery() as nursery:
                    for _ in range(1 if name == _NOT_STRICT else 4):
                        nursery.start_soon(add)
        if errors:
            raise errors[0]

    async def _add(self, name: str, journal: Journal, required: dict[int, float]) -> None:
        line, before = next(self._lines), [*required]
        self._sent[line] = name
        found = await journal.add(line)
        if self.required.get(name) is not required:
            return  # a disaster has struck meanwhile
        assert not (lost := {*before}.difference(found)), f"{name} has lost the lines {lost}"
        lines = [each % RELEASE_STEP for each in found]
        assert len({*lines}) == len(lines), f"{name} has a line twice: {found}"
        assert {self._sent[each] for each in lines} == {name}, f"{name} has foreign lines: {found}"
        required[found[lines.index(line)]] = trio.current_time()

    async def write_all(self, names: Collection[str]) -> None:
        for name in names:
            try:
                await self.write(name)
            except (trio.TooSlowError, trioraft.RaftError) as error:
                raise AssertionError(f"group {name} does not serve") from error

    async def keep_writing(self) -> None:
        """Write to random groups through any process, whether or not they can serve."""
        while True:
            await trio.sleep(self.site.rng.uniform(0.5, 4))
            if self.site.up and self.required:
                with trio.move_on_after(4):
                    try:
                        await self.write(self.site.rng.choice([*self.required]))
                    except trioraft.RaftError:
                        continue
