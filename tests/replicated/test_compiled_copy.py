"""Strict commands have the same outcome with the compiled copies as with the slow path alone."""

import copy
import dataclasses
import random
from collections import Counter, OrderedDict, deque
from contextlib import contextmanager
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from tests.support.replicated.typed_values import Box, Color, Planet, Right, Size, State, Tree
from trioraft import Replicated, WireError, command
from trioraft.replicated import _journal, _journaled
from trioraft.replicated.values import Copier, SortedDict, _copying
from trioraft.testing import LocalObject

T = TypeVar("T")
DAY = date(2030, 5, 17)
ODD_ZONE = timezone(timedelta(microseconds=1))


@dataclasses.dataclass
class Cell(Generic[T]):
    content: T


@dataclasses.dataclass(unsafe_hash=True)
class MutableKey:
    content: int


@dataclasses.dataclass
class Derived:
    content: Any

    def __post_init__(self):
        self.more = [1]


@attrs.define
class Slotted(Generic[T]):
    content: T


@attrs.frozen(cache_hash=True)
class Hashed(Generic[T]):
    content: T


class Named(NamedTuple, Generic[T]):
    content: T


class Struct(msgspec.Struct, Generic[T]):
    content: T


class Keys(TypedDict, Generic[T]):
    content: T


class Model(pydantic.BaseModel, extra="allow"):
    content: list[Decimal]
    state: State = State.OPEN


NAMESAKE = dataclasses.make_dataclass("MutableKey", ["content"])
LEAVES = [
    (int, [0, True, 2**64 - 1, -(2**64)]),
    (int, [1, 2, 3]),
    (str, ["", "a", "b"]),
    (Any, [None, 1.5, b"x", "é"]),
    (UUID, [UUID(int=1), UUID(int=2)]),
    (Decimal, [Decimal("1.50"), Decimal(7)]),
    (datetime, [datetime(2030, 1, 1, tzinfo=zone) for zone in (None, UTC, timezone.max)]),
    (time | date | timedelta | State, [time(1), DAY, timedelta(1), State.OPEN]),
    (Literal["a", State.PAID], ["a", State.PAID]),
    *[(kind, [*kind]) for kind in (State, Size, Color, Planet, Right)],
]
ODD_CONSTANTS = [
    *(2**64, -(2**64) - 1, "\ud800", 1j, (1, 2), frozenset({1}), Fraction(1, 2), Box(DAY)),
    *(datetime(2030, 1, 1, tzinfo=ODD_ZONE), time(1, tzinfo=ODD_ZONE)),
    *[values[0] for _, values in LEAVES],
]
ODD_VALUES = [
    *([], {}, {1}, {(1, 2): 3}, deque([1], 2), OrderedDict(), bytearray(), Cell(1), Derived(1)),
    *({MutableKey(1): 1}, {MutableKey(1)}, SortedDict([("\ud800", 1)]), Model(content=[], x=[1])),
    *([1] * 20 + [2**64], ["a"] * 20 + ["\ud800"], [None] * 20 + [DAY]),
]


def nested(wrap, depth, value):
    for _ in range(depth):
        value = wrap(value)
    return value


class Values(random.Random):
    """Draws values, of which a share is wrong or an alias."""

    def __init__(self, seed, faults):
        super().__init__(seed)
        self.faults, self.made = faults, []

    def key(self, make):
        return self.choice(ODD_CONSTANTS) if self.random() < self.faults / 2 else make(self)

    def value(self, make):
        if self.random() >= self.faults:
            value = make(self)
        elif self.made and self.random() < 0.5:
            value = self.choice(self.made)
        else:
            value = copy.deepcopy(self.choice(ODD_CONSTANTS + ODD_VALUES))
        if type(value) is Cell and self.random() < self.faults:
            value.more = self.choice([1, 1j, [], value.content])
        self.made.append(value)
        return value

    def few(self):
        return range(20 if self.random() < 0.03 else self.randrange(3))


def draw_key(rng):
    """Return an annotation of hashable values, and a function that draws one from `Values`."""
    if rng.random() < 0.75:
        annotation, values = rng.choice(LEAVES)
        return annotation, lambda draw: draw.choice(values)
    (inner, make), record = draw_key(rng), rng.choice([Box, Hashed, Named, tuple])
    if record is tuple:
        return tuple[int, inner], lambda draw: (1, draw.key(make))
    return record[inner], lambda draw: record(draw.key(make))


def draw_kind(rng, depth, *, is_common):
    """Like `draw_key`, for any values."""
    if not depth:
        return draw_key(rng)
    (key, make_key), (inner, make) = draw_key(rng), draw_kind(rng, depth - 1, is_common=is_common)
    record = rng.choice([Cell, Cell, Box, Slotted, Hashed, Named, Struct, Keys])
    sequence, members = rng.choice([list, list, deque]), rng.choice([set, frozenset])
    mapping = rng.choice([dict, dict, OrderedDict])

    def items(draw):
        return [draw.value(make) for _ in draw.few()]

    def keys(draw):
        return [draw.key(make_key) for _ in draw.few()]

    common = [
        *[(record[inner], lambda draw: record(content=draw.value(make)))] * 4,
        (sequence[inner], lambda draw: sequence(items(draw))),
        (tuple[inner, ...], lambda draw: tuple(items(draw))),
        (tuple[key, inner], lambda draw: (draw.key(make_key), draw.value(make))),
        (inner | None, lambda draw: draw.value(make) if draw.random() < 0.7 else None),
        (members[key], lambda draw: members(keys(draw))),
        (Counter[key], lambda draw: Counter(keys(draw))),
        (mapping[key, inner], lambda draw: mapping((k, draw.value(make)) for k in keys(draw))),
        (SortedDict[int, inner], lambda draw: SortedDict(enumerate(items(draw)))),
        (Model, lambda draw: Model.model_construct(content=draw.value(lambda _: [Decimal(1)]))),
        (Tree | Cell[inner], lambda draw: draw.choice([tree(2), Cell(draw.value(make))])),
        (Any, lambda draw: {"a": draw.value(lambda _: [1, (2, ["b"])])}),
    ]
    unusual = [
        (Any, make),
        (Any, lambda draw: nested(lambda each: [each], draw.choice([22, 24, 61, 62, 63]), 1)),
        (Tree, lambda draw: tree(draw.choice([11, 12, 19, 20, 21]))),
        (Derived, lambda draw: Derived(draw.value(lambda _: [1]))),
        (Fraction | inner, make),
        (MutableKey | NAMESAKE, lambda _: MutableKey(1)),
        (dict[MutableKey, inner], lambda draw: {MutableKey(1): draw.value(make)}),
        (deque[inner], lambda draw: deque(items(draw), 5)),
        (Model, lambda draw: Model(content=[], extra=draw.value(make))),
    ]
    return rng.choice(common if is_common or rng.random() < 0.8 else unusual)


def tree(depth):
    return nested(lambda each: Tree(DAY, [each]), depth, Tree(DAY))


def describe(value, known):
    """Return all that a program can observe. `known` numbers the objects, to show identities."""
    kind = type(value)
    if kind in (int, str, float, bytes):
        return kind, value
    number, _ = known.setdefault(id(value), (len(known), value))
    if isinstance(value, dict | SortedDict):
        parts = [part for pair in value.items() for part in pair]
    elif isinstance(value, list | tuple | deque | set | frozenset):
        parts = [*value, getattr(value, "maxlen", None)]
    elif kind in (Box, Slotted, Hashed, Struct):
        parts = [value.content]
    elif kind is Model:
        parts = [vars(value), value.model_extra, *sorted(value.model_fields_set)]
    else:
        parts = [vars(value) if dataclasses.is_dataclass(value) else repr(value)]
    return kind, number, [describe(part, known) for part in parts]


def holder(**annotations):
    """Return a strict object, and a function that runs any function as its command."""
    actions = []

    class Holder(Replicated, strict=True):
        __annotations__ = annotations

        def __init__(self):
            self.one, self.table, self.tree = None, {}, SortedDict()
            self.plain, self.loose, self.two = None, {}, None

        @command
        def do(self):
            actions.pop()(self)

    def run(action):
        actions.append(action)
        local.call(local.object.do)

    local = LocalObject(Holder())
    return local.object, run


def history(seed, *, is_common=False, prepare=lambda: None):
    """Run random commands. Return what each has seen, its error, and the state after it."""
    rng, known, events = random.Random(seed), {}, []
    key, make_key = draw_key(rng)
    kind, make = draw_kind(rng, rng.randrange(4), is_common=is_common)
    machine, run = holder(one=kind, two=kind, table=dict[key, kind], tree=SortedDict[int, kind])
    draw = Values(seed, 0 if is_common else rng.choice([0.03, 0.1, 0.3]))
    prepare()

    def act(self):
        draw.made.clear()
        for _ in range(3):
            match draw.randrange(6 if draw.random() >= draw.faults else 9):
                case 0 | 1:
                    setattr(self, draw.choice(["one", "two"]), draw.value(make))
                case 2:
                    self.table[draw.key(make_key)] = draw.value(make)
                case 3:
                    self.tree[draw.randrange(3)] = draw.value(make)
                case 4:
                    self.plain = draw.value(lambda _: [{"a": (1, [])}])
                    self.loose[draw.key(lambda _: "a")] = draw.value(lambda _: [1])
                case 5:
                    draw.made += [self.one, self.plain, *self.table.values(), *self.tree.values()]
                case 6:
                    self.table, self.loose = self.loose, self.table
                case 7:
                    self.plain = draw.choice([self.tree, [self.tree], [self.loose]])
                case 8:
                    self.two = Derived(self.one)
        events.append(describe([*draw.made], known))

    for _ in range(8):
        try:
            run(act)
            events.append("kept")
        except WireError as error:
            events.append(str(error))
        events.append(describe([*vars(machine).values()], known))
    return events


@contextmanager
def slow_path():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_copying.AttributeCopier, "copy", lambda *_: _copying.UNDECIDED)
        patch.setattr(_copying.AttributeCopier, "copy_items", lambda *_: False)
        patch.setattr(_journal, "is_known_to_fit", lambda *_: False)
        for module in (_journal, _journaled):
            patch.setattr(module, "separate", _copying.SEPARATING.copy)
        yield


@pytest.mark.parametrize("count", [300, pytest.param(1500, marks=pytest.mark.slow)])
def test_generated_commands_have_the_same_outcome_on_both_paths(seed, count):
    outcomes = []
    for number in range(count):
        with slow_path():
            expected = history(f"{seed} {number}")
        assert history(f"{seed} {number}") == expected, number
        outcomes += expected[1::3]
    assert len(outcomes) / 3 < outcomes.count("kept") < len(outcomes) * 0.9
    for text in ("twice", "64 bits", "surrogate", "nested more", "expected", "cannot hold"):
        assert any(text in outcome for outcome in outcomes), text


def test_common_annotations_never_take_the_slow_path(seed, monkeypatch):
    def forbid():
        monkeypatch.setattr(Copier, "copy", lambda *args: pytest.fail(f"copied {args}"))
        monkeypatch.setattr(_journal, "check_storable", lambda *_: pytest.fail("checked"))

    for number in range(150):
        assert history(f"{seed} {number}", is_common=True, prepare=forbid)[1::3] == ["kept"] * 8
        monkeypatch.undo()


def test_an_annotation_is_read_only_once_a_value_needs_it(monkeypatch):
    machine, run = holder(table="dict[int, DefinedLater]")
    run(lambda self: self.table.update({1: [1]}))
    run(lambda self: self.table[1].append(2))
    monkeypatch.setitem(globals(), "DefinedLater", Tree)
    run(lambda self: self.table.update({2: Tree(DAY)}))
    assert machine.table == {1: [1, 2], 2: Tree(DAY)}


def test_an_alias_is_rejected_before_it_multiplies_the_work():
    _, run = holder()
    with pytest.raises(WireError, match="twice"):
        run(lambda self: setattr(self, "plain", nested(lambda each: (each,) * 9, 20, [])))


@pytest.mark.parametrize("is_compiled_first", [False, True])
def test_an_alias_between_both_paths_is_rejected(is_compiled_first):
    def share(self):
        shared = [1]
        self.one, self.two = [Derived(shared), shared][:: -1 if is_compiled_first else 1]

    _, run = holder(one=Derived, two=Derived)
    with pytest.raises(WireError, match=r"'two'.*twice"):
        run(share)
