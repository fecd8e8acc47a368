"""Calls, context managers and iterators through the bridge, in blocking code."""

from __future__ import annotations

import asyncio
import pickle
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.bridge.kit import until
from tests.support.bridge.things import Lost, Things
from trioraft import OutcomeUnknownError, TransportError
from trioraft.blocking import Blocking
from trioraft.bridge import Portal
from trioraft.objects import Counter

pytestmark = pytest.mark.real


@pytest.fixture
def things() -> Iterator[Any]:
    with Portal(Things.opened(), is_node=False) as things:
        yield things
    assert "closed" in things._target.log
    assert "trioraft" not in {thread.name for thread in threading.enumerate()}
    things.close()  # closing is idempotent


def test_methods(things: Any) -> None:
    assert things.double(2) == 4
    assert things.other().double(3) == 6
    assert things.name == "things"
    with pytest.raises(Lost, match="in the loop"):
        things.fail()
    assert repr(things) == "<Things, for blocking code>"
    with pytest.raises(AttributeError):
        things._private  # noqa: B018  # it raises
    held = things.hold()
    with held, pytest.raises(RuntimeError, match="in use by another `with`"):
        held.__enter__()


def test_a_blocking_subclass_maps_to_its_base_class(things: Any) -> None:
    class Marked(Blocking, Counter):
        pass

    assert things.name_of(Marked) == things.name_of(kind=Marked) == "Counter"


def test_blocking_calls_work_inside_an_event_loop(things: Any) -> None:
    async def cell() -> int:
        return int(things.double(2))

    assert asyncio.run(cell()) == 4


def test_blocks(things: Any) -> None:
    log = things.log
    with things.hold() as held:
        assert held == "it"
    with pytest.raises(ValueError, match="mine") as caught, things.hold():
        raise ValueError("mine")
    assert {entry.path for entry in caught.traceback} == {Path(__file__)}, "nothing of the library"
    with things.hold():
        raise LookupError  # the context manager suppresses this one
    assert log == ["held", "left", "held", "ValueError", "left", "held", "LookupError", "left"]


def test_a_lost_resource_is_logged_and_raised_on_exit(
    things: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """A thread cannot be cancelled, so the loss is logged at once and raised on exit."""
    with pytest.raises(Lost, match="while it was held"), things.hold():
        things.let_go()
        until(lambda: caplog.records)
        assert (
            "a block is still running although its context manager has exited: Lost: while"
            in caplog.text
        )


def test_iterations(things: Any) -> None:
    assert [*things.count(3)] == [0, 1, 2]
    for number in things.count(3):
        assert number == 0
        break
    until(lambda: things.log == ["counted", "counted"])


def test_waiting_threads_fail_when_the_connection_closes(things: Any) -> None:
    caught: list[BaseException] = []

    def sleep() -> None:
        try:
            things.sleep()
        except OutcomeUnknownError as error:
            caught.append(error)

    thread = threading.Thread(target=sleep)
    thread.start()
    until(lambda: things._target.log == ["asleep"])
    things.close()
    thread.join(20)
    assert "the connection was closed" in str(caught[0])
    assert pickle.loads(pickle.dumps(caught[0])).fate() == "unknown"
    with pytest.raises(TransportError, match="closed before this call: open another one"):
        things.double(1)
