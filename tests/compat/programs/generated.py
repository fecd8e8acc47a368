"""A node with a generated strict class, and its client, for any release from 2c3eebc6 on.

    generated.py SEED NODE_ID DIRECTORY ADDRESS...

It answers each line on its standard input with a report on its own replica. Before that, ``lead``
makes it the leader, ``snapshot`` compacts its log, and ``lone``, ``batched`` and ``revisit`` make
calls. Their outcomes do not depend on the order in which tasks run.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import logging
import re
import sys
import types
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import attrs
import pydantic
import trio
from orders import retry
from shapes import Draw, Shape, generate

import trioraft as tr
from trioraft.sessions import SessionTable

SEED = int(sys.argv[1])
SHAPES = generate(SEED)
MODES = ("valid", "aliased", "flawed", "flawed", "flawed")
LONE_STRIDE = 13
"""Lone calls are slow, so only a sample of the cases runs that way."""


@dataclasses.dataclass
class Document:
    title: str
    tags: list[str]


@attrs.define
class Sample:
    values: list[int]

    @functools.cached_property
    def mean(self) -> float:
        return sum(self.values) / len(self.values)


@attrs.define
class Rule:
    pattern: str

    @functools.cached_property
    def compiled(self) -> re.Pattern[str]:
        return re.compile(self.pattern)


class Event(pydantic.BaseModel):
    payload: Any


class Quirks(tr.Replicated, strict=True):
    """Commands whose outcome at feature level 5 is surprising, and must stay as it is."""

    documents: dict[str, Document]
    samples: dict[int, Sample]
    rules: list[Rule]

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self.documents, self.samples, self.rules = {"template": Document("", [])}, {}, []
        self.carts = {"ada": ["tea"]}
        for number in range(len(SHAPES)):
            setattr(self, f"table{number}", {})
            setattr(self, f"last{number}", [])

    @tr.command
    def reset(self) -> None:
        self._reset()

    @tr.command
    def share_list(self) -> None:
        self.documents["copy"] = dataclasses.replace(self.documents["template"], title="copy")

    @tr.command
    def add_sample(self, size: int) -> None:
        self.samples[size] = Sample([*range(size)])

    @tr.command
    def grow_sample(self, size: int) -> float:
        self.samples[size].values.append(100)
        return self.samples[size].mean

    @tr.command
    def return_sample(self, size: int) -> Sample:
        return Sample([*range(size)])

    @tr.command
    def add_rule(self) -> None:
        self.rules.append(Rule("a+"))

    @tr.command
    def dump(self, mode: str, as_text: bool) -> list[str]:
        dumped = Event(payload=self.carts).model_dump(mode=mode)
        if as_text:
            dumped = json.loads(json.dumps(dumped, default=str))
        return [f"{key}: {type(value).__name__}" for key, value in dumped["payload"].items()]


QUIRKS = [
    [("share_list",)],
    [("add_sample", 0)],  # as a result, it would stop the replicas of 2c3eebc6
    [("add_sample", 2), ("grow_sample", 2), ("grow_sample", 2), ("return_sample", 2)],
    [("add_rule",)],
    [("dump", "python", False), ("dump", "python", True), ("dump", "json", False)],
]


def commands(number: int, shape: Shape, is_typed: bool) -> Iterator[Callable[..., Any]]:
    table = f"table{number}"

    def put(self: Any, key: int, value: Any) -> Any:
        return getattr(self, table).setdefault(key, value)

    def build(self: Any, key: int, mode: str, action: str) -> Any:
        """Creates the value on each replica, where no caller or leader can reject it."""
        values, value = getattr(self, table), Draw(key, mode)(shape)
        if action == "return":
            return value
        if action in ("assign", "share"):
            setattr(self, f"last{number}", [value])
        if action != "assign":
            values[key] = value
        if action == "raise":
            raise LookupError(key)
        return None

    def touch(self: Any, key: int, action: str) -> Any:
        """Changes a stored value in place."""
        value = (values := getattr(self, table))[key]
        if action == "share":
            values[-key] = value
        elif action == "move":
            values[-key] = values.pop(key)
        elif isinstance(value, list):
            value += value[:1] if action == "alias" else [2**64]
        elif isinstance(value, dict):
            value["a"] = value.get("b") if action == "alias" else "\ud800"
        else:
            setattr(value, "extra" if action == "extend" else "a", value.b)
        if action == "raise":
            raise LookupError(key)
        return value

    def revisit(self: Any) -> Any:
        return [value for _, value in sorted(getattr(self, table).items())]

    annotation = shape.annotation
    put.__annotations__["value"] = annotation if is_typed else Any
    for function in (put, build, touch, revisit):
        function.__annotations__["return"] = list[annotation] if function is revisit else annotation
        function.__name__ = function.__qualname__ = f"{function.__name__}{number}"
        yield function


def define(*, is_typed: bool) -> Any:
    namespace: dict[str, Any] = {"__module__": __name__, "__annotations__": {}}
    for number, shape in enumerate(SHAPES):
        annotation = shape.annotation
        namespace["__annotations__"][f"table{number}"] = dict[int, annotation]
        namespace["__annotations__"][f"last{number}"] = list[annotation]
        for function in commands(number, shape, is_typed):
            namespace[function.__name__] = tr.command(function)
    return types.new_class("Store", (Quirks,), exec_body=lambda body: body.update(namespace))


Store = define(is_typed=True)
Untyped = define(is_typed=False)
"""A caller with this class leaves it to the leader to convert or reject arguments."""


def cases(store: Any, untyped: Any) -> Iterator[tuple[Any, list[tuple[Any, ...]]]]:
    """Yield an object, and calls to make on it in order."""
    random = Random(SEED)
    for number, shape in enumerate(SHAPES):
        put, build, touch = (f"{name}{number}" for name in ("put", "build", "touch"))
        for mode in MODES:
            typed, plain, stored, other = random.sample(range(1, 2**48), 4)
            change = random.choice(["share", "move", "alias", "extend", "raise"])
            action = random.choice(["return", "assign", "share", "raise"])
            yield store, [(put, typed, Draw(typed, mode)(shape)), (touch, typed, change)]
            yield untyped, [(put, plain, Draw(plain, mode, is_plain=True)(shape))]
            yield store, [(build, stored, mode, "store"), (build, other, mode, action)]


async def make_calls(request: str, store: Any, untyped: Any) -> dict[str, list[str]]:
    """Return the outcomes of each case, as the caller sees them."""
    outcomes: dict[str, list[str]] = {}

    async def run(target: Any, calls: list[tuple[Any, ...]]) -> None:
        seen = outcomes[ascii(calls)] = []
        for name, *arguments in calls:
            try:
                seen.append(f"ok: {await getattr(target, name)(*arguments)!a}")
            except (tr.WireError, tr.CommandFailedError, tr.ResultError) as error:
                text = re.sub(r" at index \d+", "", str(error))
                seen.append(f"{type(error).__name__}: {text!a}")

    if request == "revisit":
        chosen = [(store, [(f"revisit{number}",)]) for number in range(len(SHAPES))]
        chosen.append((store, [("grow_sample", 2)]))
    else:
        await store.reset()
        chosen = [*cases(store, untyped)][:: LONE_STRIDE if request == "lone" else 1]
        chosen += [(store, calls) for calls in QUIRKS]
    async with trio.open_nursery() as nursery:
        for case in chosen:
            if request == "lone":
                await run(*case)
            else:
                nursery.start_soon(run, *case)
    return outcomes


def record_applies() -> tuple[dict[str, str], list[int]]:
    """Return the encoded outcome of each call on this replica, and the sizes of the batches."""
    applied, batches = {}, []
    apply, apply_batch = tr.Replicated.apply, SessionTable._apply_batch

    def record(self: Any, call: Any, context: Any) -> bytes:
        key = f"{context.index} {call!a}"
        applied[key] = repr(outcome := apply(self, call, context))
        return outcome

    def count(self: Any, id: int, session: Any, batch: Any, run: Any) -> Any:
        batches.append(len(batch))
        return apply_batch(self, id, session, batch, run)

    tr.Replicated.apply, SessionTable._apply_batch = record, count
    return applied, batches


async def main(node_id: int, directory: str, addresses: dict[int, str]) -> None:
    applied, batches = record_applies()
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
    ) as manager:
        config = tr.GroupConfig(keep_entries=0, keep_bytes=0)
        group = await manager.add_group(1, Store(), members=addresses, config=config)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            report: dict[str, Any] = {"code": tr.__file__}
            if (request := line.strip()) == "lead":
                while await group.wait_leader() != node_id:
                    await retry(group.transfer_leadership, node_id)
            elif request == "snapshot":
                await group.snapshot()
            elif request:
                async with tr.connect([addresses[node_id]], cluster_id="upgrade") as cluster:
                    objects = cluster.open(1, Store), cluster.open(1, Untyped)
                    report["outcomes"] = await make_calls(request, *objects)
            await retry(group.read_barrier)
            status = group.status()
            report |= {
                "level": status.feature_level,
                "diverged": [*status.astray],
                "received": manager.counters.snapshots_received,
            }
            if not request:
                digests = {name: each.hex() for name, each in group.machine.digest()().items()}
                report |= {"digests": digests, "applied": {**applied}, "batched": sum(batches)}
                applied.clear()
                batches.clear()
            print(json.dumps(report), flush=True)


if __name__ == "__main__":
    # The leader would log hundreds of expected tracebacks.
    (handler := logging.StreamHandler()).addFilter(
        lambda line: "() raised" not in line.getMessage()
    )
    logging.basicConfig(level=logging.ERROR, handlers=[handler])
    trio.run(main, int(sys.argv[2]), sys.argv[3], dict(enumerate(sys.argv[4:], 1)))
