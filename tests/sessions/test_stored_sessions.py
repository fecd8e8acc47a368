"""The session table of a durable state machine."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence

import pytest

from trioraft import StateMachine
from trioraft.sessions import _session_table
from trioraft.sessions._session_table import (
    Result,
    SessionTable,
    StoredSessions,
    encode_call,
    encode_close,
    encode_open,
)


class RefusedError(Exception):
    """An error that the state machine declares."""


class Store(StateMachine):
    """Keeps the records of the last transaction."""

    def __init__(self) -> None:
        self.index = 0
        self.records: list[bytes] = []
        self.replaced = 0

    def store_state(self, index: int, sessions: Sequence[bytes], *, replace: bool) -> None:
        self.index, self.replaced = index, self.replaced + replace
        self.records = [*([] if replace else self.records), *sessions]

    def stored_sessions(self) -> Iterable[bytes]:
        return self.records


def random_entry(generator: random.Random, sessions: Sequence[int]) -> bytes:
    session = generator.choice([*sessions[-6:], 1])
    if generator.random() < 0.05:
        return encode_open(5)
    if generator.random() < 0.02:
        return encode_close(session)
    sequence = generator.randrange(1, 40)
    return encode_call(session, sequence, max(0, sequence - 10), b"command")


def test_the_table_is_the_same_after_a_restart_at_any_entry(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Exactly the commands that were not stored are applied again."""
    monkeypatch.setattr(_session_table, "STEPS_BYTES", 2000)
    generator = random.Random(seed)
    declared, store = (RefusedError,), Store()
    plain, stored = SessionTable(declared), StoredSessions(declared, store)
    log, opened, ran = list[bytes](), list[int](), set[int]()

    def run(index: int) -> Result:
        match index % 4:
            case 0:
                return {"index": index}, None
            case 1:
                return b"%d" % index, None
            case 2:
                return None, RefusedError("no", index)
        return object(), None  # not serializable, so it cannot be cached

    def apply(table: SessionTable, index: int) -> object:
        def call(_: bytes) -> Result:
            if table is stored:
                assert index > store.index
                ran.add(index)
            return run(index)

        value, error = table.apply(index, log[index - 1], call)
        return value if type(value) is not object else None, type(error), getattr(error, "args", 0)

    for index in range(1, 1500):
        log.append(random_entry(generator, opened))
        if len(log[-1]) == 9 and log[-1][0] == 0:
            opened.append(index)
        assert apply(plain, index) == apply(stored, index)
        if generator.random() < 0.2:
            stored.store(index)
        if generator.random() < 0.03:
            stored = StoredSessions(declared, store)
            for again in range(store.index + 1, index + 1):
                apply(stored, again)
            assert list(stored.records()) == list(plain.records())
    assert len(ran) > 100
    assert 3 < store.replaced < 100
    assert sum(map(len, store.records)) < 20_000
