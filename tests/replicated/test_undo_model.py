"""Generated commands mutate every kind of container and record, and raise at a random point. The
state, its order and earlier views must equal those of a `copy.deepcopy` model.
"""

# ruff: noqa: PLW0108  # the readers must be lazy

from __future__ import annotations

import copy
import heapq
import json
import random
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import attrs
import msgspec
import pydantic
import pytest

import trioraft
from tests.support.replicated.kit import replay, through_bytes
from trioraft import ApplyContext, Replicated, command
from trioraft.objects import SortedDict
from trioraft.replicated import Call, CallCodec, begin_journal, calls_of, is_refusal


@dataclass
class Data:
    n: int
    notes: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Frozen:
    notes: list[int]


@dataclass(slots=True)
class Slotted:
    n: int
    notes: list[int]


@attrs.define
class Attrs:
    n: int
    notes: list[int]


class Model(pydantic.BaseModel):
    n: int
    notes: list[int] = []


class Struct(msgspec.Struct):
    n: int
    notes: list[int]


class Pair(NamedTuple):
    first: int
    notes: list[int]


@dataclass(unsafe_hash=True)
class Member:
    """Hashable and mutable."""

    name: int
    n: int = field(default=0, compare=False)


class Registered:
    def __init__(self, notes: list[int]) -> None:
        self.notes = notes


def _notes_of(value: Registered) -> list[int]:
    return value.notes


trioraft.register_type(Registered, list[int], encode=_notes_of, decode=Registered)

Record = Data | Frozen | Slotted | Attrs | Model | Struct | Pair
MAKERS = [
    Data,
    lambda n: Frozen([n]),
    lambda n: Slotted(n, []),
    lambda n: Attrs(n, []),
    lambda n: Model(n=n),
    lambda n: Struct(n, []),
    lambda n: Pair(n, []),
]


class State:
    table: dict[int, Record]
    other: dict[int, Record]
    tree: SortedDict[int, Record]
    ordered: OrderedDict[int, Record]
    nested: dict[str, dict[int, Record]]
    forest: list[SortedDict[int, Record]]
    keyed: dict[Member, int]
    members: set[Member]
    fixed: frozenset[Member]
    counts: Counter[int]
    rows: list[Record]
    line: deque[Record]
    pair: tuple[Record, int]
    one: Record
    custom: Registered

    def __init__(self) -> None:
        self.table, self.other, self.ordered = {}, {}, OrderedDict()
        self.tree = SortedDict((key, Data(key)) for key in range(0, 12, 2))
        self.nested, self.forest = {"a": {}}, [SortedDict()]
        self.keyed, self.members, self.fixed = {}, {Member(1)}, frozenset({Member(2)})
        self.counts, self.numbers, self.heap = Counter(), {}, []
        self.rows, self.line, self.pair, self.one = [], deque(), (Data(0), 0), Data(0)
        self.custom, self.total = Registered([]), 0


def touch(record, rng):
    if hasattr(record, "n") and rng.random() < 0.5:
        record.n += 1
    else:
        record.notes.append(rng.randrange(9))


def make(rng):
    return rng.choice(MAKERS)(rng.randrange(9))


def change_mapping(items, rng):
    key, is_sorted = rng.randrange(12), isinstance(items, SortedDict)
    readers = [
        lambda: [items[key]] if key in items else [],
        lambda: [found] if (found := items.get(key)) else [],
        lambda: [items.setdefault(key, make(rng))],
        items.values,
        lambda: [value for _, value in items.items()],
        lambda: dict(items).values(),
        lambda: {**items}.values(),
        lambda: items.copy().values(),
        lambda: copy.copy(dict(items) if is_sorted else items).values(),
    ]
    writers = [
        lambda: items.__setitem__(key, make(rng)),
        lambda: items.update({key: make(rng), key + 1: make(rng)}),
        lambda: key in items and items.__delitem__(key),
        lambda: items.pop(float(key), None),  # an equal key of another type
        lambda: key in items and items.__setitem__(key + 1, items.pop(key)),
        lambda: items and touch(items.popitem()[1], rng),
        lambda: rng.random() < 0.2 and items.clear(),
    ]
    if is_sorted:
        readers += [
            lambda: [value for _, value in items.items_from(key)],
            lambda: [items.first()[1]] if items else [],
        ]
    else:
        readers += [
            lambda: reversed(items.values()),
            lambda: (items | {}).values(),
            lambda: ({} | items).values(),
            lambda: type(items)(items).values(),
        ]
        writers.append(lambda: items.__ior__({key: make(rng)}))
    if rng.random() < 0.5:
        rng.choice(writers)()
    else:
        for record in rng.choice(readers)():
            touch(record, rng)


def change_sequence(items, rng):
    if items and rng.random() < 0.3:
        del items[rng.randrange(len(items))]
    elif items and rng.random() < 0.6:
        touch(items[rng.randrange(len(items))], rng)
    else:
        items.append(make(rng))


def change_members(members, rng):
    for member in members:
        member.n += member.name


def change(state, rng):
    key = rng.randrange(6)
    match rng.randrange(22):
        case 0 | 1 | 2 | 3:
            change_mapping(state.table, rng)
        case 4 | 5:
            change_mapping(state.tree, rng)
        case 6:
            change_mapping(rng.choice([state.ordered, state.nested["a"], state.forest[0]]), rng)
        case 7:
            change_sequence(rng.choice([state.rows, state.line]), rng)
        case 8:
            touch(rng.choice([state.pair[0], state.one, state.custom]), rng)
        case 9:
            change_members(rng.choice([state.members, state.fixed, state.keyed]), rng)
        case 10:
            state.members ^= {Member(key)}
        case 11:
            if state.keyed.pop(Member(key % 2), None) is None:
                state.keyed[Member(key % 2)] = key
        case 12:
            state.counts[key] += 1
            heapq.heappush(state.heap, key)
        case 13:
            state.numbers[key] = len(json.dumps(state.numbers))
            state.numbers.pop(key + 1, None)
            assert [*dict.items(state.numbers)] == [*state.numbers.items()]  # as C code sees it
        case 14:
            state.table, state.other = state.other, state.table
        case 15:
            state.nested["a"], state.table = state.table, state.nested["a"]
        case 16:
            state.forest[0], state.tree = state.tree, state.forest[0]
        case 17:
            state.table = {key: value for key, value in state.table.items() if key % 3}
        case 18:
            if key in state.table:
                state.rows.append(state.table.pop(key))
        case 19:
            change_sequence(vars(state)["rows"], rng)
        case 20:
            if hasattr(state, "extra"):
                del state.extra
            else:
                state.extra = [key]
        case _:
            state.total += 1


def mutate(state, seed, fails):
    rng = random.Random(seed)
    for _ in range(rng.randrange(7)):
        change(state, rng)
    if fails:
        raise ValueError(seed)


class Subject(State, Replicated):
    @command
    def run(self, seed: int, fails: bool) -> None:
        mutate(self, seed, fails)


def show(value: Any) -> Any:
    """Describe a value with its types and its order."""
    if isinstance(value, dict | SortedDict):
        return type(value).__name__, [(show(key), show(item)) for key, item in value.items()]
    if isinstance(value, set | frozenset):
        return type(value).__name__, sorted(map(repr, value))
    if type(value) in (list, tuple, deque):
        return type(value).__name__, [*map(show, value)]
    return value.notes if isinstance(value, Registered) else repr(value)


def show_state(state):
    return {name: show(value) for name, value in vars(state).items()}


@pytest.mark.parametrize("is_strict", [True, False], ids=["strict", "plain"])
@pytest.mark.parametrize("part", range(4))
def test_state_order_and_views_equal_a_model(seed, part, is_strict):
    rng, machine, model, views = random.Random(f"{seed} {part}"), Subject(), State(), []
    if is_strict:
        begin_journal(machine)
    transactions = calls_of(machine).replica.begin_exchange().transactions
    for index in range(1, 150):
        steps = [(rng.getrandbits(32), rng.random() < 0.25) for _ in range(rng.randint(1, 3))]
        encoded = [
            CallCodec().encode(Call("run", 1, {"seed": one, "fails": fails}))
            for one, fails in steps
        ]
        if rng.random() < 0.4:
            answers = transactions._try(tuple(encoded), ApplyContext(7, index, 1, 1, 0.0))
            assert show_state(machine) == show_state(model), f"after the trial at {index}"
            assert is_refusal(answers[-1]) == any(fails for _, fails in steps), answers
            if is_refusal(answers[-1]):
                continue
        for (one, fails), payload in zip(steps, encoded, strict=True):
            assert is_refusal(replay(machine, payload, index)) == fails
            if not (fails and is_strict):
                mutate(model, one, fails=False)
            assert show_state(machine) == show_state(model), f"after the command at {index}"
        if index % 10 == 0:
            views.append((machine.snapshot(), show_state(copy.deepcopy(model))))
    assert len(views) > 5
    for view, expected in views:
        restored = Subject()
        restored.restore(through_bytes(view))
        assert show_state(restored) == expected
        assert calls_of(restored).state.is_strict == is_strict
