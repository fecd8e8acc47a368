"""Ways to enter a block that programs bring along from other libraries."""

from __future__ import annotations

import signal

import pytest

from tests.support.bridge.deployed import open_site
from tests.support.bridge.kit import NODE

pytestmark = pytest.mark.processes

# Before Python 3.12, `asyncio.wait_for` makes such a task too.
ORPHAN = """
    async def orphan(lock):
        async with contextlib.AsyncExitStack() as stack:
            await asyncio.create_task(stack.enter_async_context(lock.hold("a", ttl=600)))
            terminate()
            await asyncio.sleep(600)
"""


def test_sigterm_does_not_wait_for_a_block_whose_task_has_ended() -> None:
    with open_site() as site:
        assert site.run(f"{ORPHAN}    run(lambda: orphan(lock))") == (-signal.SIGTERM, [])
        assert site.is_held("a")  # its work was never interrupted


def test_a_node_stops_despite_a_block_whose_task_has_ended() -> None:
    start = "    Loud = Lock; asyncio.run(main(lambda node: orphan(node.open(1, Lock))))"
    with open_site() as site:
        assert site.run(NODE + ORPHAN + start) == (128 + signal.SIGTERM, ["closed"])


def test_a_lease_is_rejected_as_a_block_and_released() -> None:
    program = """
    @run
    async def main():
        try:
            async with await lock.acquire("a", ttl=600):
                pass
        except TypeError as error:
            say("hold(" in str(error))
    """
    with open_site() as site:
        assert site.run(program) == (0, ["True"])
        with pytest.raises(TypeError, match=r"hold\("), site.lock.acquire("b", ttl=600):
            pass
        assert (site.is_held("a"), site.is_held("b")) == (False, False)
