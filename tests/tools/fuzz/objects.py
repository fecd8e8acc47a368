"""Targets for replicated objects: typed values, calls, results, messages and snapshot state.

A node checks a command or a message before it proposes it. Whatever passes that check must be
applied without an exception, equally by a replica that was restored from a snapshot.
"""

from __future__ import annotations

import dataclasses
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from tests.support.exchange.kit import Account, Group, encode, restored
from tests.support.replicated import typed_values as types
from trioraft import (
    ApplyContext,
    BusyError,
    CommandFailedError,
    ConfigError,
    EntryTooLargeError,
    RaftError,
    Replicated,
    ResultError,
    VersionError,
    WireError,
    command,
    query,
)
from trioraft.group import Numbering
from trioraft.manager.courier import _receiving
from trioraft.manager.service import _plans
from trioraft.objects import Counter, Lock, Map, Queue, Set
from trioraft.replicated import (
    UPGRADE,
    Call,
    CallCodec,
    admit,
    check_call,
    check_step,
    open_answer,
)
from trioraft.replicated._by_name import PREPARE
from trioraft.replicated._methods import fields_in_code
from trioraft.replicated._results import is_refusal
from trioraft.replicated.exchange import (
    PREFIX,
    Exchange,
    MessageFailure,
    ReturnAddress,
    address_of,
    resolve,
)
from trioraft.replicated.exchange._summary import summarize
from trioraft.replicated.values._conversion import converter_for
from trioraft.replicated.values._values import SortedDict, pack
from trioraft.sessions import (
    BATCH_LEVEL,
    SessionTable,
    decode_batch,
    encode_batch,
    encode_level,
    encode_open,
)
from trioraft.sessions._session_table import encode_call, split_entry
from trioraft.wire import decode_value, encode_value

from .mutations import mutate, mutate_encoded
from .runner import RejectedError, Target

ID: Final = UUID(int=5)
NOON: Final = datetime(2030, 5, 17, 12, tzinfo=ZoneInfo("Europe/Paris"))
ORDER: Final = types.Order(Decimal("1.50"), NOON, types.State.PAID, (types.Item("pen"),), ID)


@dataclasses.dataclass
class Parcel:
    """Has the families of converters that `Order` lacks."""

    customer: types.Customer
    point: types.Point
    address: types.Address
    change: types.Deposit | types.Withdrawal
    rights: dict[types.Color, types.Right]
    shares: deque[Fraction]
    days: OrderedDict[date, frozenset[int]]


PARCEL: Final = Parcel(
    types.Customer(customerId=ID, tags={types.Color.RED}),
    types.Point(1),
    {"since": NOON.date()},
    types.Deposit(3),
    {types.Color.BLUE: types.Right.READ},
    deque([Fraction(1, 3)]),
    OrderedDict({NOON.date(): frozenset({1, 2})}),
)


class Shop(Account):
    orders: dict[UUID, types.Order]
    parcel: Parcel | None

    def __init__(self) -> None:
        super().__init__()
        self.orders, self.parcel = {}, None
        self.names = SortedDict([("a", (1, 2)), ("b", (3, 4))])

    @command
    def add(self, amount: int) -> int:
        if not 0 <= self.balance + amount < 1000:
            raise ValueError("out of range")
        self.balance += amount
        return self.balance

    @command
    def place(self, order: types.Order) -> types.Order:
        self.orders[ID] = ORDER  # storing an unchecked argument would be the application's fault
        return order

    @command
    def ship(self, parcel: Parcel) -> Parcel:
        self.parcel = PARCEL
        return parcel

    @command
    def forward(self, to: int, order: types.Order, note: str) -> None:
        self.context.send(to, Shop.remind, order, note).on_error(Shop.remind, order, note)
        self.context.set_timer("reminder", 5, Shop.remind, order, note)

    @command
    def notify(self, to: int, order: types.Order, note: str) -> None:
        """Leave a dead letter of a message, and one of a timer."""
        self.context.send(to, Shop.decline, order, note)
        self.context.call_later(-1, Shop.decline, order, note)

    @command
    def decline(self, order: types.Order, note: str) -> None:
        raise ValueError("declined")

    @command
    def remind(self, order: types.Order, note: str) -> None:
        pass

    @query
    def has(self, order: types.Order) -> bool:
        return order in self.orders.values()


LONG: Final = "x" * 1100
"""The size of a deferred call is computed from its arguments only if it exceeds 1 KiB."""


def mutate_last(rng: Random, good: tuple[Any, ...]) -> tuple[Any, ...]:
    """Mutate the input in a tuple whose other elements are its context."""
    return *good[:-1], (mutate_encoded if type(good[-1]) is bytes else mutate)(rng, good[-1])


# --- typed values ---------------------------------------------------------------------------------


def _plain(*values: Any) -> list[tuple[Any, Any]]:
    converters = [converter_for(type(value)) for value in values]
    return [(c, c.to_plain(value, "value")) for c, value in zip(converters, values, strict=True)]


def read_plain(given: tuple[Any, Any]) -> None:
    converter, plain = given
    converter.from_plain(plain, "value")


TEXTS: Final = _plain(
    *(ID, Decimal("-1.50E+3"), NOON.date(), timedelta(days=3, microseconds=5), time(9, 30, 1, 5)),
    NOON,
    NOON.replace(fold=1, tzinfo=timezone(timedelta(hours=1), "CET")),
)
TEXTS.append((converter_for(datetime), "2030-05-17T12:00:00+02:00[Europe/Paris]"))


# --- commands -------------------------------------------------------------------------------------


class Replicas:
    """An object, and its twin that starts from a snapshot."""

    def __init__(self, original: Replicated, group_id: int = 1) -> None:
        self.machine, self._twin = restored(original), restored(original)
        self._id, self._index = group_id, 100

    def apply(self, payload: bytes) -> bytes:
        self._index += 1
        context = ApplyContext(self._id, self._index, 1, 1, 1000.0 + self._index)
        answer = self.machine.apply(CallCodec().decode(payload), context)
        other = self._twin.apply(CallCodec().decode(payload), context)
        # The text of a declared error may have a memory address. It is not part of the state.
        assert other == answer or (is_refusal(answer) and other[1] == answer[1]), "results differ"
        return answer

    def entry(self, name: str, **arguments: Any) -> None:
        self.apply(encode(Call(PREFIX + name, 1, arguments)))

    def finish(self) -> None:
        """Restore the twin, do a courier's and an operator's work, and compare the replicas."""
        self._twin = restored(self.machine)
        if (exchange := self.machine._trioraft.state.exchange) is not None:
            if (lock := exchange.transactions.locked()) is not None:
                self.entry("time-out", key=lock.key, reason="late", group=lock.awaited)
            self._end_pending(exchange)
            for action in ("retry", "drop") if exchange.letters else ():
                self.entry(action, ids=[0, *(id for id, _ in exchange.letters.oldest())] * 2)
                self._end_pending(exchange)
        assert self._twin.digest()() == self.machine.digest()(), "the replicas have diverged"

    def _end_pending(self, exchange: Exchange) -> None:
        for id, timer in [*exchange.timers.earliest()]:
            if isinstance(call := _resolve(self.machine, timer.call), MessageFailure):
                self.entry("fire", id=id, call=None, failure=[*call])
            else:
                self.entry("fire", id=id, call=call, failure=None)
        for channel in summarize(exchange, ()).channels:
            self.entry("close", key=channel.key, birth=channel.birth, failure=["Error", "gone"])


def _admit(machine: Replicated, build: Callable[[], Any]) -> bytes | MessageFailure:
    """Check a call as the courier's `Checker` does, which needs a running group."""
    try:
        if isinstance(call := build(), MessageFailure):
            return call
        check_step(machine, encoded := encode(call))
    except Exception as error:  # noqa: BLE001  # as in `Checker`
        return MessageFailure.of(error)
    return encoded


def _resolve(machine: Replicated, deferred: bytes) -> bytes | MessageFailure:
    return _admit(machine, lambda: resolve(machine, deferred))


Case = tuple[Replicated, list[bytes], bytes]
"""An object, valid commands to apply afterwards, and a command."""


def apply_command(given: Case) -> None:
    original, later, payload = given
    try:
        _plans.rights_for(payload)
        check_call(original, payload)
    except (VersionError, BusyError, WireError, ConfigError, EntryTooLargeError):
        raise RejectedError from None
    replicas = Replicas(original)
    replicas.apply(_plans.own_command("app", payload))
    for each in later:
        with suppress(RaftError, *original.declared_errors):
            try:
                open_answer(replicas.apply(each), original.declared_errors, "method", 1)
            except CommandFailedError as error:
                raise AssertionError(f"the command has corrupted the state: {error}") from None
    replicas.finish()


def apply_batch(given: Case) -> None:
    original, _, payload = given
    if (batch := decode_batch(payload)) is None:
        raise RejectedError
    machine, table, admitted = restored(original), SessionTable(()), {}
    for sequence, call in batch.items():
        with suppress(VersionError, BusyError, WireError, ConfigError):
            _, own = admit(machine, call, is_batched=True)
            admitted[sequence] = own if isinstance(own, bytes) else call

    def run(call: bytes) -> tuple[bytes, None]:
        index = 1000 + len(ran)
        ran.append(call)
        return machine.apply(CallCodec().decode(call), ApplyContext(1, index, 1, 1, 0)), None

    ran: list[bytes] = []
    table.apply(1, encode_level(BATCH_LEVEL), run)
    table.apply(2, encode_open(1), run)
    entry = encode_call(2, 0, 0, encode_batch(admitted))
    first = table.apply(1000, entry, run)[0], len(ran)
    assert (table.apply(1001, entry, run)[0], len(ran)) == first, "it ran twice"
    if admitted:
        for index, part in enumerate(split_entry(entry).values(), 1002):
            table.apply(index, part, run)
        assert len(ran) == first[1], "it ran again after a split"


def _batches_of_calls(cases: list[Case]) -> list[Case]:
    return [
        (each, [], encode_batch({1: call, 2: call, 7: later[0]})) for each, later, call in cases
    ]


def _commands(kind: type[Replicated], *calls: tuple[Any, ...]) -> list[Case]:
    """Return each call, with an object to which those before it have been applied."""
    group, found = Group(1, kind, compare_every=1000), []
    payloads = [encode(group.pack(*call)) for call in calls]
    for call, payload in zip(calls, payloads, strict=True):
        found.append((restored(group.machine), [] if kind is Shop else payloads, payload))
        group.call(*call)
    return found


def _shop_commands() -> list[Case]:
    calls = ("place", ORDER), ("ship", PARCEL), ("forward", 2, ORDER, LONG), ("add", 1)
    deferring = ("notify", 2, ORDER, LONG), ("add_later", "fee", 1.5, 1)
    found = _commands(Shop, *calls, ("pay", 2, 1), *deferring)
    shop, pack_call = found[-1][0], Group(1, Shop).pack
    steps = [encode(pack_call(*call)) for call in (("add", 1), ("get",), ("pay", 2, 1))]
    others = [
        Call(f"{PREFIX}begin", 1, {"key": 7, "plan": plan, "is_atomic": len(plan[0][1]) > 1})
        for plan in ([[1, steps], [2, steps[:1]]], [[1, steps]], [[1, steps[:1]]])
    ]
    fields = {"fields": pack(fields_in_code(Shop), "fields"), "extend": False}
    others += [Call(UPGRADE, 1, {}), Call(UPGRADE, 1, fields)]
    return found + [(shop, [], encode(call)) for call in others]


BUILT_IN: Final = [
    *_commands(
        Map,
        ("put", "a", {"b": [1, (2,)]}, 5.0),
        ("put_if", "b", 1, 0, 5.0),
        ("_trioraft_write", {"c": 0}, {"c": 1}, ["b"], 5.0),
        ("delete", "a", 1),
        ("set_quota", 1 << 20),
    ),
    *_commands(
        Queue,
        ("put", "job", 0.0, "a"),
        ("put_new", [1], 0.0, "b"),
        ("_trioraft_take", 7, 500.0),
        ("extend", 7, 500.0),
        ("fail", 7, "reason", 1.0),
        ("_trioraft_take", 8, 500.0),
        ("reject", 8, "reason"),
        ("set_size", 5),
        ("remove", "a"),
    ),
    *_commands(
        Lock,
        ("_take", "a", "owner", 7, 5.0, []),
        ("_trioraft_acquire", "a", "other", 8, 5.0, True, None),
        ("_trioraft_answer", "a", [8]),
        ("_renew", "a", 7),
        ("revoke", "a", 9),
        ("_trioraft_leave", "a", 8),
        ("_leave", "a", 7),
        ("_trioraft_withdraw", "a", [8]),
    ),
    *_commands(Set, ("add", "a"), ("add", "b"), ("discard", "a")),
    *_commands(Counter, ("add", 1), ("add", 2)),
]
COMMANDS: Final = _shop_commands()
SHOP: Final = COMMANDS[-1][0]


# --- queries and results --------------------------------------------------------------------------


def answer_question(question: Any) -> None:
    """A node reports any exception of a query to the caller, so only the limits apply."""
    question = _plans.own_question("app", question)
    try:
        open_answer(SHOP.query(question), (), "query", 1)
    except (RaftError, TypeError, ValueError):
        raise RejectedError from None


_HAS: Final = Group(1, Shop).pack("has", ORDER)
_BY_NAME: Final = pack([converter_for(types.Order).to_plain(ORDER, "order")], "args")
QUESTIONS: Final = (
    [_HAS.name, _HAS.arguments],
    [PREPARE, {"method": "place", "args": _BY_NAME, "kwargs": {}}],
    [f"{PREFIX}outcome", {"key": 7}],
    [f"{PREFIX}after", {"lock": 3, "name": "get", "arguments": {}}],
)


class DeclinedError(Exception):
    pass


def open_result(given: tuple[Any, bytes]) -> None:
    body, answer = given
    with suppress(DeclinedError, CommandFailedError, VersionError):
        open_answer(answer, (DeclinedError,), "method", 1, body)


def _results() -> list[tuple[Any, bytes]]:
    found: list[tuple[Any, bytes]] = []
    for machine, _, payload in COMMANDS[:2]:
        body = machine._trioraft_methods[CallCodec().decode(payload).name].body
        answer = Replicas(machine).apply(payload)
        found += [(body, answer), (None, answer)]
    plain = (
        [0, pack({"a": [(1, 2), SHOP.names]}, "result")],
        [1, "DeclinedError", pack(["text", 1], "args"), {"code": 5}],
        [3, "not in use yet"],
        [4, "KeyError", "text", 7],
    )
    return found + [(None, encode_value(each)) for each in plain]


# --- messages between groups ----------------------------------------------------------------------


class Checker:
    def __init__(self, machine: Replicated) -> None:
        self._machine = machine

    async def resolve(self, deferred: bytes) -> bytes | MessageFailure:
        return _resolve(self._machine, deferred)

    async def check_step(self, step: bytes) -> bytes | MessageFailure:
        return _admit(self._machine, lambda: CallCodec().decode(step))


Batch = tuple[Replicated, int, dict[str, Any], list[Any]]
"""The target as it was before the delivery, its id, the channel, and ``[its key, the rows]``."""


async def deliver(given: Batch, *, is_returnable: bool = False) -> None:
    original, group_id, place, request = given
    try:
        match request:
            case [str(key), rows]:
                messages, place = _receiving._read_messages(rows, key), place | {"key": key}
            case _:
                raise RejectedError
    except WireError:
        raise RejectedError from None
    replicas = Replicas(original, group_id)
    target: Any = SimpleNamespace(machine=replicas.machine)
    for position, sent in messages:
        message, failure = await _receiving._resolve(Checker(replicas.machine), sent)
        if is_returnable and message[0] == "call" and message[2] is None:
            address = ReturnAddress(address_of(key))
            message[2] = _receiving._return_address(target, address, sent[1], failure)
        failed = failure and [*failure]
        replicas.entry("deliver", **place, position=position, message=message, failure=failed)
        place = place | {"previous": position}
    replicas.finish()


def _exchanged(one: Group, two: Group) -> list[Batch]:
    """Deliver the messages of two groups, and return them."""
    found = []
    for source, target in [(one, two), (two, one)] * 2:
        for each in source.deliveries(target):
            sent = next(source.exchange.channels.pending(each["key"]))
            place = {name: each[name] for name in ("source", "birth", "previous")}
            request = [each["key"], [[*sent[:2], sent.payload]]]
            found.append((restored(target.machine), target.id, place, request))
            source.confirm(target, each, target.entry("deliver", **each))
    return found


def _batch(target: Replicated, key: str, *messages: list[Any]) -> Batch:
    rows = [[number, 1, encode_value(each)] for number, each in enumerate(messages, 1)]
    return target, 1, {"source": 2, "birth": "1@1", "previous": [0, 0]}, [key, rows]


def _shops() -> tuple[Group, Group]:
    return Group(1, Shop, compare_every=1000), Group(2, Shop, compare_every=1000)


def _batches() -> list[Batch]:
    """Return each kind of message."""
    one, two = _shops()
    one.call("forward", 2, ORDER, LONG)
    one.call("pay", 2, -11)
    one.begin(7, (one, "add", 1), (two, "add", 20), (two, "get"))
    found = _exchanged(one, two)
    # The failure of the first message, whose error handler has typed arguments.
    handler = next(p for *_, [_, [[_, _, p]]] in found if len(p) > len(LONG))
    failed = ["failed", "remind", decode_value(handler)[2], "Error", "text"]
    return [*found, _batch(SHOP, "l#1", failed)]


def _returnable_batches() -> tuple[list[Batch], Replicated]:
    """Return messages without a handler and their failures, and an object that has dead letters and
    an unavailable participant.
    """
    one, two = _shops()
    one.call("notify", 2, ORDER, LONG)
    deferred = decode_value(next(one.exchange.channels.pending("u#2")).payload)[1]
    found = _exchanged(one, two)
    one.fire()
    one.begin(7, (one, "add", 1), (two, "add", 1))
    one.tick()
    one.entry("time-out", key=7, reason="late", group=2)
    assert (len(one.exchange.letters), [*one.exchange.transactions.unavailable]) == (2, [2])
    address, put = ReturnAddress("shop", deferred).encode(), encode_value(["put", ["job"], {}])
    return [
        *found,
        _batch(SHOP, "u:shop", ["call", deferred, address]),  # as it is packed for an older node
        _batch(one.machine, "l#1", ["failed", "decline", address, "Error", "text"]),
        _batch(Small(), "u:jobs", *[["call", put, None]] * 2),
    ], one.machine


class Small(Queue):
    def __init__(self) -> None:
        super().__init__(size=1)


RETURNABLE, TROUBLED = _returnable_batches()
BATCHES: Final = _batches()


# --- snapshots ------------------------------------------------------------------------------------


def restore(given: tuple[type[Replicated], Any]) -> None:
    kind, records = given
    kind().restore(iter(records if type(records) is list else [records]))


def load(given: tuple[type[Replicated], Any]) -> None:
    kind, records = given
    kind().load(iter(records[1:] if type(records) is list else [records]))


def _snapshots(*machines: Replicated) -> list[tuple[type[Replicated], Any]]:
    return [(type(each), decode_value(encode_value([*each.snapshot()]))) for each in machines]


def read_numbers(record: Any) -> None:
    numbers = Numbering.from_record(record)
    index = numbers.horizon + 7
    assert numbers.index_of(numbers.last_of(index)) == index


TARGETS: Final = {
    "typed-value": Target(_plain(ORDER, PARCEL), read_plain, (WireError,), mutate_last),
    "typed-text": Target(TEXTS, read_plain, (WireError,), mutate_last),
    "command": Target(COMMANDS, apply_command, (), mutate_last),
    "built-in-command": Target(BUILT_IN, apply_command, (), mutate_last),
    "call-batch": Target(_batches_of_calls(BUILT_IN), apply_batch, (), mutate_last),
    "call-numbers": Target([[9, {0: 0, 4: 3, 8: 130}, {2: 5}]], read_numbers, (WireError,), mutate),
    "query": Target(QUESTIONS, answer_question, (), mutate),
    "result": Target(_results(), open_result, (WireError, ResultError), mutate_last),
    "message-batch": Target(BATCHES, deliver, (), mutate_last),
    "returnable-batch": Target(RETURNABLE, partial(deliver, is_returnable=True), (), mutate_last),
    "object-state": Target(
        _snapshots(COMMANDS[2][0], *{type(each): each for each, *_ in BUILT_IN}.values()),
        load,
        (WireError, VersionError),
        mutate_last,
    ),
    "exchange-state": Target(
        _snapshots(TROUBLED, *(each[0] for each in BATCHES if each[0]._trioraft.state.exchange)),
        restore,
        (WireError, VersionError),
        mutate_last,
    ),
}
