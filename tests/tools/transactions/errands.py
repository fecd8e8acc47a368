"""Work that has no error handler: timers and messages that may fail, and jobs for a small queue.

An operator retries and drops the dead letters, and a slow worker takes the jobs. Each piece of work
that a journal has must end up applied once, as one dead letter, or dropped by the operator.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import trio

import trioraft
from tests.tools.models.world import require
from trioraft.replicated.exchange import DeadLetter
from trioraft.wire import decode_value

from .account import JOBS, Jobs
from .checks import Journals
from .nodes import NODES, Nodes
from .workload import NOWHERE, Workload

_LEASE: Final = 6.0

Letters = Mapping[str, Sequence[DeadLetter]]
"""The dead letters of each account."""


class _Piece(NamedTuple):
    """A call of `Account.work` that a journal has asked for."""

    source: str
    target: str | None
    """None for a timer."""


def _tag_of(letter: DeadLetter) -> str:
    _, positional, named = decode_value(letter.call)
    return str(positional[0] if positional else named["tag"])


class Errands(Workload):
    """Adds this work to the calls, and ordinary commands that raise after changes."""

    def __init__(self, names: Sequence[str], strict: Sequence[str], nodes: Nodes) -> None:
        super().__init__(names, strict)
        self._nodes = nodes
        self._retried = set[tuple[str, int]]()
        """The tag and the id of each letter that the operator has tried to retry."""
        self._dropped: dict[str, bool] = {}
        """The tags that it has tried to drop, and whether that is known to have succeeded."""
        self._jobs = defaultdict[str, set[int]](set)
        """For each body that the worker has seen, the log indexes at which it was put."""

    def _draw_command(self, rng: random.Random, name: str) -> tuple[Any, ...]:
        if rng.random() < 0.15:
            return self._draw_errand(rng, name)
        return super()._draw_command(rng, name)

    def _draw_errand(self, rng: random.Random, name: str) -> tuple[Any, ...]:
        kind = rng.random()
        if kind < 0.15 and name in self.strict:
            return name, "fail", rng.choice(self.names)
        if kind < 0.55:
            return name, "post", rng.choice((*self.names, *self.names, NOWHERE))
        if kind < 0.85:
            return name, "defer", rng.choice((-5.0, 0.0, 1.0, 4.0))
        return name, "enqueue", rng.randint(2, 4)

    async def begin(self, rng: random.Random, caller: Any) -> None:
        """Start some work, so that the faults find dead letters and waiting messages."""
        plan = [(rng.choice(self.names), "enqueue", 5)]
        for name in self.names:
            plan += [(name, "defer", 0.0), (name, "post", rng.choice(self.names))] * 2
        await self.call(caller, self.open(caller), plan)

    async def request(self, rng: random.Random) -> None:
        """Make only these calls, until `is_stopping`."""
        async with self._nodes.connect() as cluster:
            accounts = self.open(cluster)
            while not self.is_stopping:
                with trio.move_on_after(1):
                    plan = [self._draw_errand(rng, rng.choice(self.names))]
                    await self.call(cluster, accounts, plan)
                await trio.sleep(rng.uniform(0, 0.5))

    # --- the operator and the worker --------------------------------------------------------------

    async def operate(self, rng: random.Random, name: str) -> None:
        """Retry and drop an account's dead letters, as a client or on nodes, until cancelled."""
        resolve = partial(self._resolve, rng, name)
        while True:
            await trio.sleep(rng.uniform(0, 1))
            if not self._nodes.letters().get(name):
                continue  # most listings would be empty, and cost CPU time
            if rng.random() < 0.3:
                async with self._nodes.connect() as cluster:
                    await resolve(cluster)
            else:
                await self._nodes.run_on(rng.choice(NODES), resolve)

    async def _resolve(self, rng: random.Random, name: str, caller: Any) -> None:
        totals = self._nodes.totals
        with suppress(trioraft.RaftError), trio.move_on_after(rng.choice((0.5, 5))):
            tags = {
                letter.id: next(iter(letter.args or letter.kwargs.values()))
                for letter in await caller.list_dead_letters(name)
                if rng.random() < 0.7
            }
            if self.is_stopping:  # a node's process outlives the operator
                return
            if rng.random() < 0.75:
                self._retried.update((tag, id) for id, tag in tags.items())
                outcomes = await caller.retry_dead_letters(name, [*tags])
            else:
                self._dropped = dict.fromkeys(tags.values(), False) | self._dropped
                outcomes = await caller.drop_dead_letters(name, [*tags])
            for id, outcome in outcomes.items():
                totals[f"dead letters reported as {outcome}"] += 1
                # After a lost response, a letter that an abandoned retry took counts as dropped.
                if outcome == "dropped" and (tags[id], id) not in self._retried:
                    self._dropped[tags[id]] = True

    async def serve_jobs(self, rng: random.Random) -> None:
        """Take jobs slowly, until cancelled."""
        async with self._nodes.connect() as cluster:
            queue = cluster.open(JOBS, Jobs)
            while True:
                with suppress(trioraft.RaftError):
                    async with queue.work(_LEASE, backoff=0) as job:
                        self._jobs[job.body].add(int(job.id[1:]))
                        await trio.sleep(0 if self.is_stopping else rng.uniform(0.5, 3))
                        self._nodes.totals["jobs that a message waited for"] += self._is_awaited()
                await trio.sleep(0.1)

    def _is_awaited(self) -> bool:
        groups = [group for name in self.names for _, group in self._nodes.replicas(name)]
        exchanges = [group.machine._trioraft.state.exchange for group in groups]
        return any(each and each.channels.unconfirmed(f"u:{JOBS}") for each in exchanges)

    # --- checks -----------------------------------------------------------------------------------

    def unfinished(self, journals: Journals, letters: Letters) -> list[str]:
        """Return the work that is not accounted for yet."""
        found = {tag for tag, _, succeeds in _attempts(journals) if succeeds} | {*self._dropped}
        for name, each in letters.items():
            for letter in each:
                require(letter.target != JOBS, "jobs", f"a job of {name} did not wait: {letter}")
                found.add(_tag_of(letter))
        jobs = [body for journal in journals.values() for body in _bodies(journal)]
        return [
            *(f"work {tag}, {one}" for tag, one in _pieces(journals).items() if tag not in found),
            *(f"job {body}" for body in jobs if body not in self._jobs),
        ]

    def check(self, journals: Journals, letters: Letters) -> Counter[str]:
        """Check the work once none is `unfinished`, and return how often notable events occurred.

        Raises:
            PropertyViolation: a check failed.
        """
        pieces, fates = _pieces(journals), defaultdict[str, list[str]](list)
        self._check_jobs(journals)
        attempts = Counter[str]()
        for tag, name, succeeds in _attempts(journals):
            piece = pieces.get(tag)
            is_right = piece is not None and name == (piece.target or piece.source)
            require(is_right, "dead letters", f"{name} ran work {tag}, which is {piece}")
            attempts[tag] += 1
            fates[tag] += ["was applied"] * succeeds
        for name, each in letters.items():
            for letter in each:
                piece, tag = _Piece(name, letter.target), _tag_of(letter)
                is_lost = piece.target == NOWHERE
                has_started = not is_lost and (piece.target or name) not in self.strict
                error = "GroupNotFoundError" if is_lost else "RefusedError"
                expected = pieces.get(tag), has_started, error
                is_right = (piece, letter.has_started, letter.reason[0]) == expected
                require(is_right, "dead letters", f"{name} has {letter}, instead of {expected}")
                fates[tag].append("is a dead letter")
        retries, totals = Counter(tag for tag, _ in self._retried), Counter[str]()
        for tag in pieces:
            fate = fates[tag] + ["was dropped"] * self._dropped.get(tag, False)
            require(len(fate) <= 1, "dead letters", f"work {tag} {' and '.join(fate)}")
            text = f"work {tag} ran {attempts[tag]} times, with {retries[tag]} retries"
            require(attempts[tag] <= 1 + retries[tag], "dead letters", text)
            totals[f"work that {fate[0] if fate else 'may have been dropped'}"] += 1
        totals["jobs taken"] = len(self._jobs)
        return totals

    def _check_jobs(self, journals: Journals) -> None:
        sent = {name: [*_bodies(journal)] for name, journal in journals.items()}
        extra = self._jobs.keys() - {*itertools.chain(*sent.values())}
        require(not extra, "jobs", f"no journal has the jobs {sorted(extra)}")
        for name, bodies in sent.items():
            puts = [(index, body) for body in bodies for index in self._jobs[body]]
            is_right = [body for _, body in sorted(puts)] == bodies
            require(is_right, "jobs", f"{name} sent {bodies}, but the queue got {sorted(puts)}")


def _pieces(journals: Journals) -> dict[str, _Piece]:
    return {
        entry.tag: _Piece(name, entry.args[1] if entry.method == "post" else None)
        for name, journal in journals.items()
        for entry in journal
        if entry.method in ("post", "defer")
    }


def _attempts(journals: Journals) -> Iterator[tuple[str, str, bool]]:
    """Yield the tag, the account and the success of each run of `Account.work` that was kept."""
    for name, journal in journals.items():
        yield from ((each.tag, name, each.args[1]) for each in journal if each.method == "work")


def _bodies(journal: Sequence[Any]) -> Iterator[str]:
    for entry in journal:
        if entry.method == "enqueue":
            yield from (f"{entry.tag}/{number}" for number in range(entry.args[1]))
