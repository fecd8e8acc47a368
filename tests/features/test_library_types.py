"""Paths, IP addresses, pydantic's secrets and numpy's scalars."""

import dataclasses
import random
import sys
import traceback
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
)
from pathlib import Path, PurePath, PurePosixPath, PureWindowsPath
from uuid import UUID

import numpy as np
import pydantic
import pytest
from pydantic import IPvAnyAddress, IPvAnyInterface, IPvAnyNetwork, SecretBytes, SecretStr

from tests.support import progress
from tests.support.replicated.kit import OneLog, replay, through_bytes
from trioraft import RaftError, Replicated, VersionError, WireError, command, query, register_type
from trioraft.objects import Counter, Map, _values
from trioraft.replicated import Call, call_by_name, calls_of, check_call, converter_for
from trioraft.replicated.values._conversion import _annotations
from trioraft.testing._arguments import show_arguments
from trioraft.testing._examples import draw
from trioraft.testing.cluster._history import describe
from trioraft.wire import encode_value

VALUES = [
    (Path, Path("/a/b.txt"), "/a/b.txt"),
    (PurePath, PurePath("../a"), "../a"),
    (PurePosixPath, PurePosixPath("a\\b"), "a\\b"),
    (PureWindowsPath, PureWindowsPath("C:\\a\\b"), "C:/a/b"),
    (IPv4Address, IPv4Address("192.0.2.1"), "192.0.2.1"),
    (IPv4Interface, IPv4Interface("192.0.2.1/24"), "192.0.2.1/24"),
    (IPv4Network, IPv4Network("192.0.2.0/24"), "192.0.2.0/24"),
    (IPv6Address, IPv6Address("fe80::1%eth0"), "fe80::1%eth0"),
    (IPv6Address, IPv6Address("::ffff:102:304"), "::ffff:1.2.3.4"),
    (IPv6Address, IPv6Address("::ffff:1:2:3"), "::ffff:1:2:3"),
    (IPv6Interface, IPv6Interface("2001:db8::1/32"), "2001:db8::1/32"),
    (IPv6Network, IPv6Network("::ffff:0:0/96"), "::ffff:0.0.0.0/96"),
    (IPvAnyAddress, IPv6Address("::1"), "::1"),
    (IPvAnyInterface, IPv4Interface("192.0.2.1/32"), "192.0.2.1/32"),
    (IPvAnyNetwork, IPv4Network("10.0.0.0/8"), "10.0.0.0/8"),
    (IPv4Address | IPv4Network, IPv4Address("10.0.0.1"), "10.0.0.1"),
    (SecretStr, SecretStr("hunter2"), "hunter2"),
    (SecretBytes, SecretBytes(b"hunter2"), b"hunter2"),
    (np.bool_, np.bool_(1), True),
    (np.int8, np.int8(-128), -128),
    (np.uint64, np.uint64(2**64 - 1), 2**64 - 1),
    (np.longlong, np.longlong(1), 1),
    (np.float16, np.float16(65504), 65504.0),
    (np.float32, np.float32(0.1), 0.10000000149011612),
    (np.float64, np.float64("inf"), float("inf")),
    (np.str_, np.str_("a"), "a"),
]


@pytest.fixture(autouse=True)
def own_registry(monkeypatch):
    """Other test modules register some of these classes."""
    monkeypatch.setattr(_annotations, "_registered", {})
    monkeypatch.setattr(_values, "_made", {})
    caches = (_annotations._cached, _annotations._for_class)
    for cache in caches:
        cache.cache_clear()
    yield
    for cache in caches:
        cache.cache_clear()


def keeper_of(kind, strict=False):
    @dataclasses.dataclass(frozen=True)
    class Box:
        item: kind

    class Keeper(Replicated, strict=strict):
        last: kind
        boxes: dict[kind, Box]

        @command
        def keep(self, item: kind) -> kind:
            self.last = item
            return item

        @command
        def file(self, boxes: dict[kind, Box]) -> None:
            self.boxes = boxes

    return Keeper, Box


def restored(machine):
    twin = type(machine)()
    twin.restore(through_bytes(machine.snapshot()))
    assert twin.digest()() == machine.digest()()
    return twin


def assert_exact(one, other):
    assert (type(one), one) == (type(other), other)


@pytest.mark.parametrize(("kind", "value", "plain"), VALUES, ids=repr)
async def test_a_value_comes_back_exactly_from_every_place(kind, value, plain):
    keeper_class, box = keeper_of(kind)
    OneLog(keeper := keeper_class(), keeper_class())
    assert_exact(await call_by_name(keeper, "keep", [plain], {}), plain)
    assert_exact(keeper.last, value)
    assert_exact(await keeper.keep(value), value)
    await keeper.file({value: box(value)})
    twin = restored(keeper)
    ((key, filed),) = twin.boxes.items()
    for each in (twin.last, key, filed.item):
        assert_exact(each, value)

    OneLog(typed := Map[kind](), bare := Map())
    await typed.put("a", value)
    assert_exact(await bare.get("a"), plain)
    assert_exact(await typed.get("a"), value)


@pytest.mark.parametrize(("kind", "value", "plain"), VALUES, ids=repr)
async def test_a_strict_class_converts_the_plain_form(kind, value, plain):
    OneLog(keeper := keeper_of(kind, strict=True)[0]())
    for given in (plain, value):
        assert_exact(await keeper.keep(given), value)


@pytest.mark.parametrize("kind", dict.fromkeys(kind for kind, _, _ in VALUES), ids=repr)
def test_check_has_examples(kind):
    converter, rng = converter_for(kind), random.Random(1)
    assert len({converter.to_plain(draw(converter, rng), "") for _ in range(40)}) > 1


@pytest.mark.parametrize(
    ("kind", "plain"),
    [
        (Path, 5),
        (IPv4Address, "192.0.2.256"),
        (IPv4Address, 5),
        (IPv4Network, "192.0.2.1/24"),
        (IPvAnyAddress, "localhost"),
        (np.int8, 128),
        (np.uint8, -1),
        (np.int64, 1.5),
        (np.float16, 1e6),
        (np.bool_, 1),
    ],
)
async def test_a_wrong_plain_form_is_rejected(kind, plain):
    log = OneLog(keeper := keeper_of(kind)[0](), typed := Map[kind]())
    with pytest.raises(WireError, match=r"item: expected .*(Path|IPv|numpy)"):
        await call_by_name(keeper, "keep", [plain], {})
    with pytest.raises(WireError, match="value: expected"):
        await typed.put("a", plain)
    assert log.log == []


@pytest.mark.parametrize(
    ("kind", "value"),
    [(PurePath, Path("a")), (IPv4Address, IPv4Interface("10.0.0.1/8")), (np.int8, np.int16(1))],
)
async def test_a_value_that_would_change_its_class_is_rejected(kind, value):
    OneLog(keeper := keeper_of(kind)[0]())
    with pytest.raises(WireError, match=f"not {type(value).__name__}"):
        await keeper.keep(value)


@dataclasses.dataclass
class Careless:
    id: UUID
    path: Path = None
    scale: np.float32 = 0.1

    def __post_init__(self):
        pass


async def test_a_field_keeps_a_serializable_value_of_another_type():
    """Such a class worked before these types had converters."""
    value = Careless(UUID(int=1))
    OneLog(keeper := keeper_of(Careless)[0]())
    assert await keeper.keep(value) == value
    OneLog(typed := Map[Careless](), bare := Map())
    await typed.put("new", value)
    await bare.put("old", {"id": str(value.id), "path": None, "scale": 0.5})
    assert [each.path for each in (await typed.get_many(["new", "old"])).values()] == [None, None]


async def test_a_registered_conversion_comes_first_at_every_level():
    register_type(IPv4Address, int, encode=int, decode=IPv4Address)
    OneLog(keeper := keeper_of(IPv4Address)[0]())
    for level in (4, 5):
        calls_of(keeper).state.level = level
        assert await call_by_name(keeper, "keep", [1], {}) == 1
        assert restored(keeper).last == IPv4Address(1)


@pytest.mark.processes
def test_the_converters_import_neither_pydantic_nor_numpy():
    code = (
        "import pathlib, sys; from trioraft.replicated import converter_for;"
        "converter_for(list[pathlib.Path | float]).to_plain([pathlib.Path(), 1.0], '');"
        "print(sorted({'numpy', 'pydantic'} & sys.modules.keys()))"
    )
    done = progress.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.stdout.strip() == "[]", done.stderr


# --- numpy in place of Python's scalars -----------------------------------------------------------


@dataclasses.dataclass
class Reading:
    value: float
    extra: object = None


class Meter(Replicated):
    total: float

    @command
    def add(self, amount: float, anything=None) -> str:
        self.total, self.unannotated = np.float32(amount), {"sum": [np.int8(1)]}
        return repr((amount, anything))

    @command
    def record(self, reading: Reading) -> str:
        return repr(reading)

    @query
    def read(self) -> float:
        return self.total

    @command
    def compute(self):
        return {np.int64(1): (np.bool_(0), np.str_("a"))}

    @command
    def measure(self) -> Reading:
        return Reading(np.float64(2))


async def test_arguments_and_results_get_python_scalars():
    OneLog(meter := Meter(), Meter())
    assert await meter.add(np.float32(0.5), {np.int64(1): [np.bool_(1)]}) == "(0.5, {1: [True]})"
    assert await meter.record(Reading(np.int64(2), [np.float64(1)])) == repr(Reading(2, [1.0]))
    assert_exact(await meter.read(), 0.5)
    assert repr(await meter.compute()) == "{1: (False, 'a')}"
    assert repr(await meter.measure()) == repr(Reading(2.0))
    with pytest.raises(WireError, match=r"reading\.value: expected float"):
        await meter.record(Reading(np.str_("2")))
    with pytest.raises(WireError, match="ndarray"):
        await meter.add(np.zeros(2))


async def test_built_in_types_take_numpy_scalars():
    OneLog(counter := Counter())
    assert_exact(await counter.add(np.int64(2)), 2)
    OneLog(store := Map[float](), readings := Map[Reading]())
    await store.put("a", np.float64(1))
    await store.put_many({"b": np.float32(2)})
    await readings.put("c", Reading(np.float64(3)))
    assert repr([*(await store.get_many([*"abc"])).values()][:2]) == "[1.0, 2.0]"
    assert repr(await readings.get("c")) == repr(Reading(3.0))


def test_a_list_that_contains_itself_and_a_numpy_scalar_is_rejected():
    loop = [np.int64(1)]
    loop += [loop, loop]
    with pytest.raises(WireError):
        Meter.add.body.pack((1.0, loop), {})


# --- secrets --------------------------------------------------------------------------------------


class Login(pydantic.BaseModel):
    password: SecretStr = pydantic.Field(min_length=10)


@pytest.mark.parametrize(
    ("kind", "make"),
    [
        (Login, lambda secret: {"password": secret}),
        (SecretBytes, lambda secret: secret),
        (SecretStr, lambda secret: secret.encode()),
        (SecretStr | Path, lambda secret: secret),
        (SecretBytes | UUID, lambda secret: secret),
        (dict[SecretStr, int], lambda secret: {secret: "wrong"}),
        (dict[SecretBytes, int], lambda secret: {secret: 1}),
    ],
)
@pytest.mark.parametrize("strict", [False, True])
async def test_an_error_does_not_show_a_secret(kind, make, strict):
    secret = "hunter2"
    OneLog(keeper := keeper_of(kind, strict)[0]())
    with pytest.raises(WireError) as by_name:
        await call_by_name(keeper, "keep", [make(secret)], {})
    with pytest.raises(WireError) as in_map:
        await Map[kind]().put("a", make(secret))
    for caught in (by_name, in_map):
        assert secret not in "".join(traceback.format_exception(caught.value))


def test_the_testing_tools_do_not_show_a_secret():
    login = Login(password="hunter2-hunter2")
    arguments = keeper_of(Login)[0].keep.body.pack((login,), {})
    assert show_arguments(arguments) == "item={'password': '**********'}"
    plan = [[1, [encode_value(arguments)]]]
    assert "hunter2" not in describe("trioraft/begin", {"plan": plan}, set())


# --- feature levels -------------------------------------------------------------------------------


@dataclasses.dataclass
class Located:
    """The constructor has to set `lock` again, so this is not packed as a finished value."""

    path: Path

    def __post_init__(self):
        self.lock = len


@pytest.mark.parametrize(("kind", "value"), [(Path, Path("a")), (Located, Located(Path("a")))])
async def test_an_argument_needs_level_5(kind, value):
    log = OneLog(keeper := keeper_of(kind)[0]())
    calls_of(keeper).state.level = 4
    with pytest.raises(WireError, match=r"level 5.*paths"):
        await keeper.keep(value)
    assert log.log == []
    call = Call("keep", 1, type(keeper).keep.body.pack((value,), {}))
    with pytest.raises(RaftError, match=r"level 5|PosixPath|'Path'"):
        check_call(keeper, keeper.codec.encode(call))
    calls_of(keeper).state.level = 5
    replay(keeper, keeper.codec.encode(call), 1)
    assert keeper.last == value


def test_a_snapshot_needs_level_5():
    keeper = keeper_of(Path)[0]()
    keeper.last, calls_of(keeper).state.level = Path("a"), 4
    with pytest.raises(WireError, match=r"'last'.*PosixPath"):
        list(keeper.snapshot())


async def test_state_keeps_numpy_scalars_whatever_the_annotation_says(monkeypatch):
    OneLog(meter := Meter())
    await meter.add(0.1)
    twin = restored(meter)
    assert_exact(twin.total, np.float32(0.1))
    assert_exact(twin.unannotated["sum"][0], np.int8(1))
    records = list(meter.snapshot())
    monkeypatch.delitem(sys.modules, "numpy")
    with pytest.raises(VersionError, match="import numpy"):
        Meter().restore(through_bytes(records))
