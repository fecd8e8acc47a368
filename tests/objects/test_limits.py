"""Limits on arguments, and that accepted values stay usable."""

from __future__ import annotations

import errno
import hashlib
import math
import random
import time
from datetime import UTC, datetime
from typing import Any, ClassVar

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import Cluster
from tests.support.replicated.kit import OneLog, replay, through_bytes
from trioraft import (
    CommandFailedError,
    ConfigError,
    GroupConfig,
    Replicated,
    ResultError,
    StateMachine,
    TcpTransportConfig,
    WireError,
    command,
    query,
)
from trioraft.objects import (
    Call,
    CallCodec,
    Counter,
    Election,
    Lock,
    Map,
    Queue,
    Semaphore,
    Set,
    ShardedMap,
    SortedDict,
    check_call,
    commands_of,
    pack,
)
from trioraft.objects._collections import KEY_BYTES_MAX
from trioraft.replicated import _state
from trioraft.wire import encode_value


def nested(depth: int) -> Any:
    value: Any = 1
    for level in range(depth):
        value = ([value], (value,), {"k": value})[level % 3]
    return value


def assert_survives_a_snapshot(machine: Any, other: Any) -> None:
    other.restore(through_bytes(machine.snapshot()))
    assert other.digest()() == machine.digest()()


# --- errors ---------------------------------------------------------------------------------------


class Dates(Replicated):
    @command
    def day(self, seconds: int) -> str:
        return datetime.fromtimestamp(seconds, UTC).isoformat()

    @command
    def year(self, seconds: int) -> int:
        return time.gmtime(seconds).tm_year


@pytest.mark.parametrize("method", ["day", "year"])
async def test_a_timestamp_out_of_range_is_a_result(method: str) -> None:
    dates = Dates()
    OneLog(dates, Dates())
    with pytest.raises(CommandFailedError, match="OSError"):
        await getattr(dates, method)(1_700_000_000 * 10**9)


class Plain(StateMachine):
    declared_errors: ClassVar[tuple[type[Exception], ...]] = (OSError, LookupError)


def test_only_codes_for_a_number_out_of_range_are_results() -> None:
    is_result = Plain()._trioraft_is_result
    results = {code for code in errno.errorcode if is_result(OSError(code, "text"))}
    assert results == {errno.EOVERFLOW, errno.ERANGE, errno.EDOM}
    assert not is_result(OSError(errno.EOVERFLOW, "too large", "/some/file"))
    assert is_result(PermissionError("not yours", "ada")), "its errno is the first text"


def test_an_error_with_unusual_attributes_is_a_result() -> None:
    class Fields(LookupError):
        def __getattr__(self, name: str) -> Any:
            raise KeyError(name)

    assert Plain()._trioraft_is_result(Fields())


ODD = [None, True, 0, -1, 5, 2**64 - 1, 2.5, 1e308, math.nan, math.inf, "", "a", "b", "\0", b"a"]
ODD += [(), [1], ("a", 1), [("a", 0, 1)], {math.nan: 1, None: 2}, nested(56)]


@pytest.mark.parametrize("make", [Map, Set, Queue, Counter, Lock, Election, lambda: Semaphore(2)])
def test_no_raw_argument_stops_a_built_in_object_or_makes_it_diverge(make: Any) -> None:
    """One replica resumes from snapshots, and must agree with the one that never restarts."""
    rng, machine, other = random.Random(0), make(), make()
    methods = [*commands_of(type(machine)).values()]
    usual = {"key": "a" if make is Map else 5, "ttl": 9.0, "lease": 9.0, "delay": 0, "overdue": []}
    usual |= {"version": 0, "amount": 1}
    for index in range(1, 400):
        method = rng.choice(methods)
        arguments = {
            name: pack(rng.choice(ODD) if rng.random() < 0.4 else usual.get(name, "a"), "")
            for name in method.body.names
        }
        payload = CallCodec().encode(Call(method.name, 1, arguments))
        try:
            check_call(machine, payload)
        except ConfigError:
            continue
        assert replay(machine, payload, index, index) == replay(other, payload, index, index)
        if index % 10 == 0:
            assert_survives_a_snapshot(machine, other)
    if make is Queue:
        assert {*map(type, machine._taken)} <= {int}, "another key would block all workers"


@pytest.mark.parametrize("key", [5, None, b"a", "\ud800"], ids=ascii)
async def test_a_sharded_map_rejects_a_bad_key_like_a_map(key: Any) -> None:
    store = ShardedMap([Map[int]()])
    OneLog(*store.shards)
    with pytest.raises((ConfigError, WireError)):
        await store.put(key, 1)


# --- depth ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("level", [0, 1])
async def test_the_deepest_value_of_a_map_is_usable(level: int) -> None:
    store, value = Map[Any](), nested(56)
    OneLog(store)
    store._trioraft.state.level = level
    with pytest.raises(WireError, match="argument 'value' of Map.put.*more than 56 deep"):
        await store.put("key", [value])
    await store.put("key", value)
    assert await store.get("key") == value
    assert await ShardedMap([store]).scan() == ([("key", value, 1)], None)
    assert (await anext(store.watch(after=0))).value == value
    assert_survives_a_snapshot(store, Map())


async def test_the_deepest_job_is_usable() -> None:
    queue, value = Queue[Any](attempts=1), nested(56)
    OneLog(queue)
    await queue.put(value, id="job")
    job = await queue.take()
    assert job.body == value
    await queue.fail(job.key, "why")
    assert await queue.dead_letters() == [("job", value, "why")]
    assert_survives_a_snapshot(queue, Queue(attempts=1))


class Wrapping(Replicated):
    def __init__(self) -> None:
        self.data: Any = None

    @command
    def keep(self, value: Any, levels: int = 0) -> Any:
        for _ in range(levels):
            value = [value]
        self.data = value
        return value

    @query
    def get(self) -> Any:
        return self.data


async def test_a_class_has_six_levels_for_its_own_containers() -> None:
    machine = Wrapping()
    OneLog(machine)
    assert await machine.keep(nested(56), 6) == await machine.get() == [[[[[[nested(56)]]]]]]
    assert_survives_a_snapshot(machine, Wrapping())
    with pytest.raises(ResultError, match="more than 62 deep"):
        await machine.keep(nested(56), 7)


def test_the_node_checks_the_depth_for_a_client() -> None:
    def call(depth: int) -> bytes:
        value = pack(nested(depth), "", depth)
        return CallCodec().encode(Call("keep", 1, {"value": value, "levels": 0}))

    check_call(Wrapping(), call(56))
    with pytest.raises(WireError, match="argument 'value' of Wrapping.keep.*more than 56 deep"):
        check_call(Wrapping(), call(57))


# --- size -----------------------------------------------------------------------------------------


async def test_a_key_that_could_not_be_scanned_is_rejected() -> None:
    store, items, key = Map[int](), Set(), "ü" * (KEY_BYTES_MAX // 2)
    logs = OneLog(store), OneLog(items)
    for call in (
        lambda: store.put(key, 1),
        lambda: store.put_if(key, 1, 0),
        lambda: items.add(key),
    ):
        with pytest.raises(ConfigError, match="use a hash"):
            await call()
    assert [log.log for log in logs] == [[], []]


async def test_pages_fit_into_the_smallest_frame() -> None:
    values = {f"key{number}": "😀" * 170_000 for number in range(3)}
    with trio.fail_after(300):
        async with trio.open_nursery() as nursery:
            config = GroupConfig(entry_bytes_max=900_000)
            cluster = Cluster(nursery, machine=Map, group_config=config)  # type: ignore[arg-type]
            cluster.transport_config = TcpTransportConfig(frame_bytes_max=1 << 20)
            await cluster.start()
            leader = await cluster.leader()
            store: Any = next(node for node in cluster.running() if node is not leader).machines[1]
            for key, value in values.items():
                await store.put(key, value)
            found, after = {}, ""
            while after is not None:
                page, after = await store.scan(after=after)
                found |= {key: value for key, value, _ in page}
            assert found == values
            watch = store.watch(after=0)
            assert [(await anext(watch)).key for _ in values] == [*values]
            assert len(store.query(["_changes_after", {"version": 0, "prefix": ""}])) < 1 << 20
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("value", ["ü" * 3000, [1, bytes(6000), 2], {"a": 1, "b": [bytes(6000)]}])
async def test_an_item_larger_than_a_record_is_split(
    value: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_state, "SNAPSHOT_RECORD_BYTES_MAX", 4096)
    monkeypatch.setattr(_state, "_PART_BYTES", 1000)
    machine = Wrapping()
    OneLog(machine)
    await machine.keep(value)
    records = list(machine.snapshot())
    assert max(len(encode_value(record)) for record in records) <= 4096
    assert_survives_a_snapshot(machine, Wrapping())
    with pytest.raises(WireError, match="lacks its last part"):
        Wrapping().restore(iter(records[:-1]))
    machine._trioraft.state.level = 0
    assert len(list(machine.snapshot())) == 2, "an old replica could not read the parts"


# --- feature level 0 ------------------------------------------------------------------------------


def fingerprint(make: Any) -> str:
    """Hash the answers, the snapshot and the digests of a fixed series of commands at level 0."""
    rng, machine, hashed = random.Random(0), make(), hashlib.sha256()
    machine._trioraft.state.level = 0
    values = [1, "ü" * 9, {"a": [b"x"]}, SortedDict([("k", "v" * 99)]), nested(50)]
    choices: dict[str, list[Any]] = {
        "key": ["a", "b", "c"] if make is Map else [1, 2],
        "value": values,
        "body": values,
        "ttl": [None, 3.0],
        "version": [0, 2],
        "delay": [0.0],
        "lease": [3.0],
    }
    methods = sorted(commands_of(make).items())
    for index in range(1, 300):
        name, method = rng.choice(methods)
        arguments = {
            each: pack(rng.choice(choices.get(each, ["x", "y", ""])), "")
            for each in method.body.names
        }
        hashed.update(replay(machine, CallCodec().encode(Call(name, 1, arguments)), index, index))
    hashed.update(encode_value([list(machine.snapshot()), machine.digest()()]))
    return hashed.hexdigest()[:16]


@pytest.mark.parametrize(
    ("make", "expected"),
    [(Map, "d9413a8b0f842d7a"), (Set, "a4969f84bc16f9db"), (Queue, "e6647e5f352d4cec")],
)
def test_level_0_computes_what_the_previous_release_did(make: Any, expected: str) -> None:
    """The expected values come from running `fingerprint` on commit 39edcf2."""
    assert fingerprint(make) == expected


async def test_level_0_keeps_the_depth_of_the_results_of_commands() -> None:
    machine = Wrapping()
    OneLog(machine)
    machine._trioraft.state.level = 0
    with pytest.raises(ResultError, match="more than 56 deep"):
        await machine.keep(nested(56), 1)
    assert await machine.get() == [nested(56)]
