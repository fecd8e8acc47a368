"""A node decodes a client's call once, and walks an exact argument once."""

from collections import Counter
from dataclasses import dataclass
from decimal import Decimal
from uuid import UUID

import pytest

import trioraft
from tests.support.replicated.batches import gather, running
from trioraft import BusyError, ConfigError, WireError
from trioraft.manager.service import _admitter
from trioraft.objects import check_call
from trioraft.replicated import UPGRADE, Call, CallCodec, _body, _fields, _methods, admit, calls_of


@dataclass(frozen=True)
class Order:
    id: UUID
    total: Decimal


class Shop(trioraft.Replicated, strict=True):
    orders: dict[UUID, Order]

    def __init__(self):
        self.orders = {}

    @trioraft.command
    def place(self, order: Order, weight: float = 1.0) -> None:
        self.orders[order.id] = order


ORDER = Order(UUID(int=1), Decimal("19.90"))
WALKS = (
    *((_body, name) for name in ("is_packed_exactly", "check_depth", "unpack", "unpack_argument")),
    (_body, "check_type"),
    (_fields, "first_unlisted"),
    (_methods, "decode_value"),
)


@pytest.fixture
def counts(monkeypatch):
    counts = Counter()

    def counted(name, function):
        def call(*args, **kwargs):
            counts[name] += 1
            return function(*args, **kwargs)

        return call

    for owner, name in (*WALKS, (_admitter, "decode_batch")):
        monkeypatch.setattr(owner, name, counted(name, getattr(owner, name)))
    return counts


def encoded(*args):
    return CallCodec().encode(Call("place", 1, Shop.place.body.pack(args, {})))


def shop_with(*fields):
    shop = Shop()
    calls_of(shop).state.fields = {"Order": [*fields]}
    return shop


@pytest.mark.parametrize("calls", [1, 20])
async def test_the_leader_and_each_replica_decode_and_walk_a_call_once(counts, calls):
    async with running(Shop) as cluster:
        await gather(cluster.object.place, [ORDER] * 5)
        await cluster.settle()
        counts.clear()
        assert await gather(cluster.object.place, [ORDER] * calls) == [None] * calls
        await cluster.settle()
        assert bool(counts.pop("decode_batch", 0)) is (calls > 1)
        assert counts == {
            "decode_value": (1 + 3) * calls,
            "is_packed_exactly": calls,
            "unpack_argument": 3 * calls,
        }


@pytest.mark.parametrize("is_batched", [False, True])
def test_a_call_that_needs_conversion_is_decoded_once(counts, is_batched):
    plain = encoded({"id": str(ORDER.id), "total": "19.90"})
    assert admit(shop_with("id", "total"), plain, is_batched=is_batched) == (None, encoded(ORDER))
    assert counts["decode_value"] == 1


def test_an_exact_argument_does_not_excuse_another():
    _, error = admit(shop_with("id", "total"), encoded(ORDER, "heavy"))
    assert isinstance(error, WireError)
    assert "'weight' takes float" in str(error)


def test_an_exact_argument_is_checked_against_the_current_fields():
    shop, command = shop_with("id", "total"), encoded(ORDER)
    assert admit(shop, command)[1] is command
    calls_of(shop).state.fields = {"Order": ["id"]}
    with pytest.raises(BusyError, match=r"Order\.total is not in use"):
        admit(shop, command)


def test_a_converted_call_is_checked_again():
    plain = encoded({"id": str(ORDER.id), "total": "19.90"})
    assert isinstance(admit(shop_with("id"), plain, is_current=False)[1], BusyError)


def test_a_batch_takes_no_operation():
    upgrade = CallCodec().encode(Call(UPGRADE, 1, {}))
    assert admit(Shop(), upgrade) == ("upgrade", upgrade)
    with pytest.raises(ConfigError, match="send it alone"):
        admit(Shop(), upgrade, is_batched=True)


def test_check_call_runs_no_validator():
    runs = []

    @dataclass
    class Line:
        count: int

        def __post_init__(self):
            runs.append(self.count)

    class Cart(trioraft.Replicated, strict=True):
        @trioraft.command
        def add(self, line: Line) -> None: ...

    calls_of(cart := Cart()).state.fields = {"Line": ["count"]}
    plain = CallCodec().encode(Call("add", 1, {"line": {"count": 2}}))
    assert (check_call(cart, plain), runs) == (None, [])
    admit(cart, plain)
    assert runs == [2]
