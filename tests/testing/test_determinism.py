"""`check` names the cause of nondeterminism, and accepts a deterministic class."""

from __future__ import annotations

import itertools
import random
import time
import warnings
from collections.abc import Iterable, Iterator
from typing import Any, ClassVar, Literal

import pytest

from trioraft import ConfigError, Replicated, command, query
from trioraft.objects import ReplicatedDatabase
from trioraft.testing import PropertyViolation, check


class Good(Replicated):
    """Uses everything that is allowed."""

    def __init__(self) -> None:
        self.rows: dict[str, list[int]] = {}
        self.newest = 0.0

    @command(version=2)
    def put(self, key: str, values: list[int], how: Literal["end", "begin"] = "end") -> int:
        row = self.rows.setdefault(key, [])
        row[len(row) if how == "end" else 0 :] = values
        self.newest = self.context.time
        return len(row)

    @put.version(1)
    def _put_1(self, key: str, values: list[int]) -> int:
        self.rows[key] = [*values]
        return len(values)

    @command
    def drop(self, key: str | None, also: tuple[int, bool], notes: dict[str, float]) -> int:
        self.rows.pop(key or "a", None)
        return len(notes) + also[0]


class Timed(Replicated):
    def __init__(self) -> None:
        self.seen: list[float] = []

    @command
    def note(self, text: str) -> int:
        self.seen.append(time.time())
        return len(text)


class Drawn(Replicated):
    def __init__(self) -> None:
        self.winner = ""

    @command
    def draw(self, names: list[str]) -> str:
        return random.choice([*names, "a", "b", "c"])


class Table(ReplicatedDatabase):
    schema: ClassVar = {1: "CREATE TABLE jobs (id INTEGER PRIMARY KEY, name TEXT)"}

    @command
    def put(self, name: str) -> int | None:
        return self.db.execute("INSERT INTO jobs (name) VALUES (?)", (name,)).lastrowid

    @command
    def take(self) -> Any:
        """Take the oldest job."""
        return self.db.execute(
            "DELETE FROM jobs WHERE id = (SELECT id FROM jobs ORDER BY id LIMIT 1) RETURNING name"
        ).fetchall()


class Unordered(Table):
    @command
    def take(self) -> Any:
        found = self.db.execute("SELECT id FROM jobs LIMIT 1").fetchone()
        return self.db.execute("DELETE FROM jobs WHERE id = ?", found or (0,)).rowcount


class Shuffled(Replicated):
    def __init__(self) -> None:
        self.order: list[str] = []

    @command
    def sort(self) -> None:
        self.order = list({"ant", "bee", "cat", "dog", "eel", "fox"})


class Addressed(Replicated):
    def __init__(self) -> None:
        self.text = ""

    @command
    def show(self) -> None:
        self.text = repr(object())


class Forgetful(Replicated):
    def __init__(self) -> None:
        self.total = self.calls = 0

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        self.calls += 1
        return self.total

    def save(self) -> Iterable[Any]:
        return [self.total]

    def load(self, records: Iterator[Any]) -> None:
        self.total = next(records)


SENT: list[str] = []


class Mailer(Replicated):
    @command
    def send(self, text: str) -> None:
        SENT.append(text)


class Writer(Replicated):
    @command
    def write(self, text: str) -> None:
        with open("/dev/null", "a") as file:  # noqa: PTH123  # as users do
            file.write(text)


class Shared(Replicated):
    ITEMS: ClassVar[list[int]] = []

    @command
    def add(self, item: int) -> None:
        self.ITEMS.append(item)


class Asked(Replicated):
    def __init__(self) -> None:
        self.reads = 0

    @command
    def reset(self) -> None:
        self.reads = 0

    @query
    def read(self) -> int:
        self.reads += 1
        return self.reads


NUMBERS = itertools.count()


class Numbered(Replicated):
    """Its command calls a helper that mutates a global."""

    @command
    def draw(self) -> int:
        return _next_number()


def _next_number() -> int:
    return next(NUMBERS)


class Remembering(Replicated):
    @command
    def number(self, name: str) -> int:
        return self._number(name)

    def _number(self, name: str, known: dict[str, int] = {}) -> int:  # noqa: B006  # as users do
        return known.setdefault(name, len(known))


class Local(Replicated):
    def __init__(self) -> None:
        self.places: list[int] = []

    @command
    def note(self) -> None:
        self.places.append(self.context.node_id)


class Tickets(Replicated):
    """The bug is reachable only with a ticket that `open` returned."""

    def __init__(self) -> None:
        self.tickets: dict[str, int] = {}

    @command
    def open(self) -> str:
        ticket = f"ticket-{len(self.tickets)}"
        self.tickets[ticket] = 0
        return ticket

    @command
    def delay(self, ticket: str) -> None:
        if ticket in self.tickets:
            self.tickets[ticket] = hash(ticket)


class Holds(Replicated):
    """Expires holds before raising an error, and keeps a set that `save` sorts."""

    declared_errors = (KeyError,)

    def __init__(self) -> None:
        self.ends: dict[str, float] = {}
        self.seen: set[str] = set()

    @command
    def hold(self, seat: str, seconds: float) -> int:
        now = self.context.time
        self.ends = {each: end for each, end in self.ends.items() if end > now}
        if seat in self.ends:
            raise KeyError(seat)
        self.seen.add(seat)
        self.ends[seat] = now + seconds
        return len(self.seen)

    def save(self) -> Iterable[Any]:
        return [dict(self.ends), sorted(self.seen)]

    def load(self, records: Iterator[Any]) -> None:
        self.ends, self.seen = next(records), set(next(records))


class Accounts(Replicated):
    """Debits one account before checking that the other exists."""

    def __init__(self) -> None:
        self.accounts: dict[str, int] = {}

    @command
    def pay(self, giver: str, taker: str, amount: int) -> None:
        self.accounts[giver] = self.accounts.get(giver, 0) - amount
        self.accounts[taker] += amount


class Door(Replicated):
    """Returns strings that are not valid arguments."""

    def __init__(self) -> None:
        self.moves, self.state = 0, "shut"

    @command
    def move(self, way: Literal["open", "close"] | None) -> str:
        self.moves += 1
        self.state = {"open": "it is open", "close": "it is shut", None: self.state}[way]
        return self.state


@pytest.mark.processes
@pytest.mark.parametrize("examples", [40, pytest.param(200, marks=pytest.mark.slow)])
def test_a_good_class_passes(capsys: pytest.CaptureFixture[str], examples: int) -> None:
    check(Good, examples=examples)
    assert not capsys.readouterr().err
    check(Good, [("drop", {"key": "x", "also": (1, True), "notes": {}})])
    assert "no command changed 'newest', 'rows': pass `commands`" in capsys.readouterr().err
    check(Holds, examples=examples)
    with warnings.catch_warnings(action="error"):
        check(Door, examples=examples)


@pytest.mark.processes
def test_a_state_change_before_an_error_causes_a_warning() -> None:
    with pytest.warns(UserWarning, match=r"pay\(.*raises KeyError after changing 'accounts'"):
        check(Accounts)


@pytest.mark.processes
@pytest.mark.parametrize(
    "kind, text",
    [
        (Timed, r"Timed.note\(text=.*attribute 'seen'.*on the clock.*calls time.time\(\)"),
        (Drawn, "its result would differ.*clock, randomness"),
        (Shuffled, "attribute 'order' would differ.*on the order of a set"),
        (Addressed, "attribute 'text' would differ.*addresses in memory"),
        (Forgetful, "attribute 'calls' would differ.*not in the snapshot"),
        (Mailer, "changes the global SENT, which.* Every replica would do this, and again on log"),
        (Writer, "writes to the file '/dev/null'.*side effects in the caller"),
        (Shared, r"Shared.add.* changes Shared.ITEMS, which all.* attributes that __init__ sets"),
        (Numbered, "changes the global NUMBERS"),
        (Remembering, r"changes the default of 'known' in Remembering._number\(\)"),
        (Local, "attribute 'places' would differ.*context.node_id"),
        (Tickets, r"delay\(ticket='ticket-\d+'\).*the order of a set.*`hash`"),
        (Asked, r"calls the query read\(\), which changes attribute 'reads'.*make it a command"),
    ],
)
def test_what_makes_replicas_differ_is_named(kind: type[Replicated], text: str) -> None:
    with pytest.raises(PropertyViolation, match=text) as found:
        check(kind, examples=20)
    assert [entry.name for entry in found.traceback] == [
        "test_what_makes_replicas_differ_is_named",
        "check",
    ]


class Odd(Replicated):
    @command
    def take(self, thing: Good) -> None: ...


def test_classes_that_cannot_be_checked_are_rejected() -> None:
    class Inner(Replicated):
        @command
        def do(self) -> None: ...

    class Script(Good):
        __module__ = "__main__"
        __qualname__ = "Script"

    for bad, text in (
        (Inner, "inside a function"),
        (Script, "in __main__.* from another file"),
        (Odd, "argument 'thing' of Odd.take"),
        (int, "a Replicated class"),
    ):
        with pytest.raises(ConfigError, match=text):
            check(bad)  # type: ignore[arg-type]  # on purpose
    with pytest.raises(ConfigError, match="no command 'get'"):
        check(Good, [("get", {})])


@pytest.mark.processes
def test_a_database_whose_commands_depend_on_the_order_of_rows() -> None:
    check(Table, examples=60)
    with pytest.raises(PropertyViolation, match=r"take\(\).*'jobs'.*rows without ORDER BY"):
        check(Unordered, examples=60)
    with pytest.raises(ConfigError, match="a command is a name and its arguments"):
        check(Good, [("put", "x")])  # type: ignore[list-item]  # on purpose
