"""Random calls of the bank and list-append workloads, and the history of what callers saw."""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

import attrs
import trio

import trioraft

from .account import Account, RefusedError, StrictAccount

NOWHERE: Final = "nowhere"
"""The name of a group that does not exist."""
QUERIES: Final = frozenset({"audit", "read", "read_nearby"})

NO_EFFECT: Final = (
    trioraft.TransactionAbortedError,
    trioraft.BusyError,
    trioraft.NotLeaderError,
    trioraft.GroupStoppedError,
)
"""The errors that faults may cause, and that promise that nothing was changed."""
_CALLS_PER_KEY: Final = 100
"""Keys are replaced after this many calls, to keep their lists short."""


class Step(NamedTuple):
    account: str
    method: str
    args: tuple[Any, ...]
    """The first is the tag: the number of the call, a dot, and the number of the step."""

    def __str__(self) -> str:
        return f"{self.account}.{self.method}{self.args}"


@attrs.define(eq=False)
class Call:
    """A transaction, or an ordinary call if it has one step."""

    number: int
    steps: tuple[Step, ...]
    began: float
    ended: float = math.inf
    """Both count events, so no two are equal."""
    outcome: Literal["done", "refused", "no effect", "unknown"] = "unknown"
    result: Any = None
    """The results of the steps, the arguments of a `RefusedError`, or another error."""

    def __str__(self) -> str:
        steps = ", ".join(map(str, self.steps))
        return f"events {self.began} to {self.ended}: {steps}: {self.outcome}, {self.result!r}"


class Workload:
    """All callers share one, so their calls form one history."""

    def __init__(self, names: Sequence[str], strict: Sequence[str] = ()) -> None:
        self.names: Final = tuple(names)
        self.strict: Final = tuple(strict)
        """The names of the strict accounts."""
        self.calls: Final[list[Call]] = []
        self.is_stopping = False
        self._events = itertools.count()

    def now(self) -> int:
        """Return a value above `began` and `ended` of all calls so far."""
        return next(self._events)

    async def run(self, caller: Any, rng: random.Random, pause: float, impatience: float) -> None:
        """Make calls until `is_stopping`.

        Args:
            caller: a `Cluster` or a `MultiRaftManager`.
            pause: the longest pause between two calls, in seconds.
            impatience: a fifth of the calls are cancelled within this many seconds.
        """
        accounts = self.open(caller)
        while not self.is_stopping:
            with trio.move_on_after(rng.uniform(0, impatience) if rng.random() < 0.2 else math.inf):
                await self.call(caller, accounts, plan := self._draw(rng))
                if len(plan) > 1:  # a participant may not have learned the decision yet
                    await self.call(caller, accounts, [self._draw_query(rng, rng.choice(plan)[0])])
            await trio.sleep(rng.uniform(0, pause))

    async def run_bursts(self, caller: Any, rng: random.Random) -> None:
        """Make concurrent calls of strict accounts, which form batches, until `is_stopping`."""
        accounts = self.open(caller)

        async def call(step: tuple[Any, ...], seconds: float) -> None:
            with trio.move_on_after(seconds):
                await self.call(caller, accounts, [step])

        while not self.is_stopping:
            name = rng.choice(self.strict)
            async with trio.open_nursery() as nursery:
                for draw in [self._draw_command] * 4 + [self._draw_query] * rng.choice((0, 3)):
                    seconds = rng.random() if rng.random() < 0.2 else math.inf
                    nursery.start_soon(call, draw(rng, name), seconds)
            await trio.sleep(rng.uniform(0, 3))

    async def audit(self, caller: Any) -> Call:
        """Read all accounts in one transaction."""
        accounts = self.open(caller)
        return await self.call(caller, accounts, [(name, "audit") for name in self.names])

    def open(self, caller: Any) -> dict[str, Any]:
        kinds = dict.fromkeys(self.strict, StrictAccount)
        return {name: caller.open(name, kinds.get(name, Account)) for name in self.names}

    async def call(self, caller: Any, accounts: dict[str, Any], plan: list[Any]) -> Call:
        """Make a call, and add it to the history. For the plan, see `_draw`."""
        number = len(self.calls)
        steps = tuple(
            Step(account, method, (f"{number}.{place}", *args))
            for place, (account, method, *args) in enumerate(plan)
        )
        self.calls.append(call := Call(number, steps, self.now()))
        bound = [(getattr(accounts[name], method), *args) for name, method, args in steps]
        try:
            if len(steps) == 1:
                results = [await bound[0][0](*steps[0].args)]
            else:
                results = await caller.atomically(*(trioraft.step(*each) for each in bound))
        except trioraft.OutcomeUnknownError as error:
            call.result = error
            return call
        except RefusedError as error:
            call.outcome, call.result = "refused", error.args
        except NO_EFFECT as error:
            call.outcome, call.result = "no effect", error
        else:
            call.outcome, call.result = "done", [*results]
        call.ended = self.now()
        return call

    def _draw(self, rng: random.Random) -> list[Any]:
        """Return the steps of a call, each as an account, a method, and arguments without a tag."""
        kind = rng.random()
        if kind < 0.15:
            return [self._draw_query(rng, rng.choice(self.names))]
        if kind < 0.45:
            return [self._draw_command(rng, rng.choice(self.names))]
        if kind < 0.52:
            return [(name, "audit") for name in rng.sample(self.names, len(self.names))]
        names = rng.sample(self.names, rng.choice((2, 2, 2, 3, 3, 4)))
        if kind < 0.76:
            amount = rng.randint(1, 60)
            steps = [(names[0], "withdraw", amount * (len(names) - 1))]
            steps += [(name, "deposit", amount) for name in names[1:]]
        else:
            steps = [
                (name, rng.choice(("append", "append", "read")), self._key(rng)) for name in names
            ]
        for _ in range(rng.choice((0, 1, 2, 3))):
            draw = self._draw_command if rng.random() < 0.75 else self._draw_query
            steps.append(draw(rng, rng.choice(names[:2])))
        if rng.random() < 0.1:
            steps.append((rng.choice(names), "fail", rng.choice(self.names)))
        rng.shuffle(steps)
        return steps

    def _draw_query(self, rng: random.Random, name: str) -> tuple[Any, ...]:
        method = rng.choice(sorted(QUERIES))
        return (name, method) if method == "audit" else (name, method, self._key(rng))

    def _draw_command(self, rng: random.Random, name: str) -> tuple[Any, ...]:
        kind = rng.random()
        if kind < 0.2:
            return name, "append", self._key(rng)
        if kind < 0.55:
            # Most go to the next account, so that a channel has several messages to keep in order.
            following = self.names[(self.names.index(name) + 1) % len(self.names)]
            target = following if rng.random() < 0.6 else rng.choice((*self.names, NOWHERE))
            return name, "wire", rng.randint(1, 30), name, target, rng.random() < 0.75
        if kind < 0.88:
            return name, "remind", rng.choice(("a", "a", None)), rng.choice((0.0, 1.0, 4.0, 12.0))
        return name, "forget", "a"

    def _key(self, rng: random.Random) -> str:
        return f"{rng.choice('xy')}{len(self.calls) // _CALLS_PER_KEY}"

    def totals(self) -> Counter[str]:
        """Count the calls by kind and outcome."""
        totals = Counter[str]()
        for call in self.calls:
            kind = "transactions" if len(call.steps) > 1 else "ordinary calls"
            match call.outcome:
                case "done":
                    totals[f"{kind} that succeeded"] += 1
                case "refused":
                    totals[f"{kind} in which a method raised"] += 1
                case "no effect":
                    totals[f"{kind} that ended with {type(call.result).__name__}"] += 1
                case "unknown":
                    totals[f"{kind} with an unknown outcome"] += 1
        return totals
