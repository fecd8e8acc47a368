"""The shortcuts of the call path give the same results and errors as the general code."""

import inspect
import itertools
import math
from dataclasses import dataclass
from decimal import Decimal

import pytest
import trio

import trioraft
from trioraft import NotYet, ResultError, command, query
from trioraft.replicated import STORED_DEPTH_MAX, Body, SortedDict, open_answer, unpack
from trioraft.replicated._results import Copied, copy_or_encode, encode_result, encoded
from trioraft.testing import raft_cluster

SIGNATURES = [
    lambda self: None,
    lambda self, a, b: None,
    lambda self, a, b=(2,), c=None: None,
    lambda self=None, a=1: None,
    lambda self, a, /, b=2: None,
    lambda self, a=1, *, b, c=3: None,
    lambda self, a, *b, **c: None,
]


@pytest.mark.parametrize("function", SIGNATURES)
def test_arguments_are_bound_as_python_binds_them(function):
    body, signature = Body(function), inspect.signature(function)
    names = ("a", "b", "c", "d", "self")
    keywords = [each for count in range(4) for each in itertools.permutations(names, count)]
    for count, keys in itertools.product(range(5), keywords):
        args, kwargs = tuple(range(10, 10 + count)), {key: [key] for key in keys}
        try:
            bound = signature.bind(None, *args, **kwargs)
        except TypeError as error:
            expected = f"{body.name}(): {error}"
        else:
            body.check(args, kwargs)
            bound.apply_defaults()
            packed = body.pack(args, kwargs)
            assert [*unpack(packed).items()] == [*bound.arguments.items()][1:]
            continue
        with pytest.raises(TypeError) as caught:
            body.check(args, kwargs)
        assert str(caught.value) == expected
        with pytest.raises(TypeError):
            body.pack(args, kwargs)


def nested(depth):
    return [nested(depth - 1)] if depth else 0


class Text(str):
    __slots__ = ()


COPIED = [None, True, -(2**64), 2**64 - 1, -0.0, math.inf, "é", b"", (), {}, nested(50)]
COPIED += [({"a": [1, (2, [])], 3: None, b"k": {}, 1.5: True, None: ()}, [(), "x"])]
ENCODED = [2**64, "\ud800", {"\ud800": 1}, {(1,): 2}, {2**64: 1}, {1}, Text("a"), Decimal(1)]
ENCODED += [bytearray(1), nested(STORED_DEPTH_MAX), nested(STORED_DEPTH_MAX + 1), [[object()]]]


@pytest.mark.parametrize("number", range(len(COPIED + ENCODED)))
def test_a_local_result_equals_an_encoded_one(number):
    body, value = Body(SIGNATURES[0]), (COPIED + ENCODED)[number]
    answer, expected = copy_or_encode(value, body), encode_result(value, body.name, body=body)
    assert encoded(answer) == expected
    assert isinstance(answer, Copied) == (number < len(COPIED))
    if number < len(COPIED):
        assert repr(open_answer(answer, (), "", 1)) == repr(open_answer(expected, (), "", 1))


@dataclass
class Point:
    x: int


class Shelf(trioraft.Replicated):
    def __init__(self):
        self.rows = {"a": ([1], {"b": [2]})}
        self.sorted = SortedDict([("a", [1])])

    @command
    def add(self, name: str) -> None:
        self.rows[name] = ([], {})
        self.context.notify(name)

    @query
    def row(self, name: str):
        if name not in self.rows:
            raise NotYet(name)
        return self.rows[name]

    @query
    def all_sorted(self):
        return self.sorted

    @query
    def point(self) -> Point:
        return Point(1)

    @query
    def invalid(self):
        return ["\ud800"]


async def test_queries_on_the_leader_behave_as_on_followers():
    async def wait(shelf, name):
        waited.append(await shelf.row(name))

    waited = []
    async with raft_cluster(Shelf) as cluster:
        for node_id in (1, 2, 3):
            shelf = cluster.on(node_id)
            numbers, named = await shelf.row("a")
            numbers.clear()
            named["b"].clear()
            (await shelf.all_sorted())["a"].clear()
            assert await shelf.row("a") == ([1], {"b": [2]})
            assert dict(await shelf.all_sorted()) == {"a": [1]}
            assert await shelf.point() == Point(1)
            with pytest.raises(ResultError, match="lone surrogate"):
                await shelf.invalid()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait, shelf, str(node_id))
                await trio.sleep(1)
                assert len(waited) == node_id - 1
                await shelf.add(str(node_id))
    assert waited == [([], {})] * 3
