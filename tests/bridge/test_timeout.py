"""`trioraft.blocking.timeout` limits every wait of blocking code."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import trioraft
from tests.support.bridge.kit import node
from tests.support.bridge.things import Things
from trioraft.blocking import timeout
from trioraft.bridge import Portal
from trioraft.objects import Map, ShardedMap

pytestmark = pytest.mark.real


@pytest.fixture
def things():
    with Portal(Things.opened(), is_node=False) as things:
        yield things


def test_a_call_is_cancelled_and_later_ones_are_not_sent(things):
    with timeout(0.2):
        with pytest.raises(TimeoutError, match="timed out after .* may still be executed"):
            things.sleep()
        assert things.log == ["asleep", "woken"]
        with timeout(60), pytest.raises(TimeoutError, match="nothing was sent"):
            things.sleep()
        with pytest.raises(TimeoutError, match="nothing was sent"), things.hold():
            pass
        assert things.name_of(int) == "int", "a synchronous method does not wait"
    assert things.log == ["asleep", "woken"]
    with timeout(None):
        assert things.double(1) == 2


def test_other_threads_are_not_affected(things):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()  # some builds of Python copy the context to a new thread
        with timeout(0):
            assert pool.submit(things.double, 2).result() == 4


def test_an_iterator_loses_no_item(things):
    items = things.slow()
    with pytest.raises(TimeoutError), timeout(0.02):
        for _ in items:
            pytest.fail("there is no item yet")
    items.push()
    assert next(iter(items)) == 1


def test_leaving_a_block_is_limited(things):
    block = things.stay()
    block.__enter__()
    with pytest.raises(TimeoutError, match="before the `with` block had exited"), timeout(0.02):
        block.__exit__(None, None, None)
    assert things.log == ["stays", "ended"]


def test_a_block_that_is_left_late_keeps_its_exception(things):
    held = things.hold()
    held.__enter__()
    with timeout(0):
        assert held.__exit__(ValueError, ValueError("mine"), None) is False
    assert things.log == ["held", "ValueError", "left"]


def test_closing_is_not_interrupted(things):
    with timeout(0):
        things.close()
    assert things.log == ["closed"]


def test_connecting_is_limited():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(TimeoutError), timeout(0.05):
            trioraft.blocking.connect([address], cluster_id="demo", wait=60)
    assert "trioraft" not in {thread.name for thread in threading.enumerate()}


def test_calls_to_a_cluster_without_a_quorum_are_limited():
    arguments = node() | {"addresses": {1: "node-1:1", 2: "node-2:1"}, "server": None}
    arguments["transport"] = trioraft.MemoryTransport(trioraft.MemoryNetwork())
    placement = trioraft.PlacementConfig(objects=[Map], directory=[1, 2])
    with trioraft.blocking.open_manager(**arguments, placement=placement) as manager:
        group = manager.add_group(7, Map(), members={1, 2})
        for call in (
            lambda: manager.create_group("users", Map),
            lambda: manager.find_group("users"),
            lambda: manager.open("users", Map).get("ada"),
            lambda: ShardedMap([manager.open(7, Map)]).scan(),
            manager.list_groups,
            group.wait_leader,
        ):
            with pytest.raises(TimeoutError), timeout(0.02):
                call()
        with pytest.raises(TimeoutError):
            ShardedMap([manager.open(7, Map, timeout=0.02)]).put("ada", 1)


@pytest.mark.parametrize("seconds", ["5", True, float("nan")])
def test_seconds_must_be_a_number(seconds):
    with pytest.raises(trioraft.ConfigError, match="a number of seconds"), timeout(seconds):
        pass
