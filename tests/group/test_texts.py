"""Errors are still reported, and nothing hangs, when `str` or `repr` of a user object raises."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from trioraft import (
    ApplyContext,
    ConfigError,
    GroupConfig,
    GroupStoppedError,
    Instrument,
    MemoryNetwork,
    MemoryStorage,
    MemoryTransport,
    MultiRaftManager,
    OutcomeUnknownError,
    QueryFailedError,
    RaftGroup,
    SnapshotError,
    StateMachine,
    StorageConfig,
    WireError,
    open_manager,
)
from trioraft._errors import class_of, explain, full_name, repr_of, text_of
from trioraft.observe import Event, GroupFailed, SnapshotFailed

NO_TEXT = "(its text cannot be made)"


class _NoName(type):
    @property
    def __name__(cls) -> str:  # type: ignore[override]  # deliberate
        raise RuntimeError("no name")


class Mute:
    """An object whose string conversions and truth test all raise."""

    def _refuse(self, *_: object) -> Any:
        raise SystemExit("no text")

    __str__ = __repr__ = __format__ = __bool__ = _refuse


class MuteError(Mute, Exception):
    pass


class Stated(Exception):
    """A declared error."""


class Machine(StateMachine):
    """A state machine whose methods misbehave on request."""

    declared_errors = (Stated,)

    def __init__(self) -> None:
        self.view: Callable[[], Iterable[Any]] = list

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if command == "mute":
            return Mute()
        if command == "stated":
            raise Stated(Mute(), 1)
        if command == "bug":
            raise MuteError
        return command

    def query(self, query: Any) -> Any:
        return self.apply(query, ApplyContext(0, 0, 0, 0))

    def snapshot(self) -> Iterable[Any]:
        return self.view()

    def restore(self, records: Iterator[Any]) -> None:
        """There is no state."""


class Seen(Instrument):
    def __init__(self) -> None:
        self.events: list[Event] = []

    def on_event(self, event: Event) -> None:
        self.events.append(event)


@asynccontextmanager
async def one_node(seen: Seen | None = None) -> AsyncIterator[tuple[MultiRaftManager, RaftGroup]]:
    with trio.fail_after(30):
        async with open_manager(
            node_id=1,
            cluster_id="texts",
            storage=MemoryStorage(),
            transport=MemoryTransport(MemoryNetwork()),
            instruments=[seen] if seen else [],
        ) as manager:
            group = await manager.add_group(1, Machine(), members={1})
            await group.wait_leader()
            yield manager, group


def raises() -> Iterable[Any]:
    raise MuteError


def raises_later() -> Iterable[Any]:
    yield 1
    raise MuteError


def raises_because_of_another() -> Iterable[Any]:
    raise ValueError("no view") from MuteError()


def holds_what_has_no_text() -> Iterable[Any]:
    return [Mute()]


@pytest.mark.parametrize(
    ("view", "text"),
    [
        (raises, f"MuteError: {NO_TEXT}"),
        (raises_later, f"MuteError: {NO_TEXT}"),
        (raises_because_of_another, "no view"),
        (holds_what_has_no_text, "Mute"),
    ],
    ids=["at once", "later", "as a cause", "as a record"],
)
@pytest.mark.parametrize("blocking", [False, True])
async def test_a_caller_that_waits_for_a_snapshot_is_told(
    view: Callable[[], Iterable[Any]],
    text: str,
    blocking: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(Machine, "blocking", blocking)
    seen = Seen()
    async with one_node(seen) as (_, group):
        await group.propose("something to take a snapshot of")
        group.machine.view = view
        with pytest.raises(SnapshotError) as caught:
            await group.snapshot()
        assert text in str(caught.value)
        # The group keeps running, and the event and the status can still be formatted.
        assert await group.propose("more") == "more"
        (event,) = (event for event in seen.events if isinstance(event, SnapshotFailed))
        assert text in str(event)
        assert "SnapshotFailed" in repr(event)
        assert "snapshot_failure=" in repr(group.status())
        assert any(text in record.getMessage() for record in caplog.records)


async def test_an_unprintable_error_that_stops_the_group_is_reported(
    caplog: pytest.LogCaptureFixture,
) -> None:
    seen = Seen()
    async with one_node(seen) as (_, group):
        for error in (OutcomeUnknownError, GroupStoppedError):  # while it stops, and afterwards
            with pytest.raises(error, match=rf"MuteError: {re.escape(NO_TEXT)}"):
                await group.propose("bug")
        (event,) = (event for event in seen.events if isinstance(event, GroupFailed))
        assert NO_TEXT in str(event)
        assert NO_TEXT in repr(event)
        assert NO_TEXT in repr(group.status())


async def test_unprintable_results_and_errors() -> None:
    async with one_node() as (_, group):
        assert type(await group.propose("mute")) is Mute, "it does not travel here"
        with pytest.raises(QueryFailedError, match="MuteError") as failed:
            await group.read("bug")
        assert failed.value.text == NO_TEXT
        with pytest.raises(Stated):
            await group.propose("stated")
        with pytest.raises(WireError, match=r"test_texts\.Mute"):
            await group.propose(Mute())


async def test_unprintable_arguments_raise_config_errors() -> None:
    mute: Any = Mute()
    async with one_node() as (manager, group):
        for call in (
            lambda: manager.add_group(mute, Machine(), members={1}),
            lambda: manager.add_group(2, mute, members={1}),
            lambda: manager.add_group(2, Machine(), members={1}, config=mute),
            lambda: manager.add_group(2, Machine(), members={mute}),
            lambda: manager.add_group(2, Machine(), members={1}, incarnation=mute),
            lambda: manager.set_address(mute, "127.0.0.1:1"),
            lambda: manager.set_address(1, mute),
            lambda: manager.forget_store(mute),
            lambda: group.read("x", level=mute),
            lambda: group.transfer_leadership(mute),
            lambda: group.change_membership(voters={mute}),
        ):
            with pytest.raises(ConfigError) as caught:
                await call()
            assert NO_TEXT in str(caught.value)
        assert await group.propose("on") == "on"
    for make in (
        lambda: GroupConfig(entry_bytes_max=mute),
        lambda: GroupConfig(lease_reads=mute),
        lambda: StorageConfig(base_dir=mute),
    ):
        with pytest.raises(ConfigError, match="its text cannot be made"):
            make()


def test_formatting_helpers_never_raise() -> None:
    nameless = _NoName("Nameless", (Exception,), {})()
    foreign = type("Foreign", (), {"__module__": Mute()})
    assert {text_of(Mute()), repr_of(Mute()), class_of(nameless), full_name(foreign)} == {NO_TEXT}
    assert explain(nameless) == NO_TEXT
    assert explain(MuteError()) == f"MuteError: {NO_TEXT}"
    assert repr_of("a \ud800") == r"'a \ud800'"
    assert text_of("a \ud800") == "a ?"
    assert full_name(MuteError) == f"{__name__}.MuteError"


def test_keyboard_interrupt_propagates_from_formatting() -> None:
    def interrupt(_: object) -> str:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        text_of(1, interrupt)
