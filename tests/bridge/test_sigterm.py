"""SIGTERM unwinds the main thread's `hold`, `lead` and `work` blocks, and then ends the process."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from tests.support.bridge.deployed import Site, open_site
from tests.support.bridge.kit import NODE

pytestmark = pytest.mark.processes

KILLED = -signal.SIGTERM


@pytest.fixture
def site() -> Iterator[Site]:
    with open_site() as site:
        yield site


def test_nested_blocks_unwind_and_other_threads_keep_what_they_hold(site: Site) -> None:
    program = """
    connect()
    jobs.put("job")
    inside = threading.Event()
    def hold():
        with lock.hold("other", ttl=600):
            inside.set()
            time.sleep(600)
    def idle():
        with jobs.work(600):
            say("took the job")
    threading.Thread(target=hold).start()
    inside.wait()
    with contextlib.suppress(BaseException), election.lead("me", ttl=600), lock.hold("a", ttl=600):
        try:
            with jobs.work(600):
                (waiter := threading.Thread(target=idle)).start()
                terminate()
                time.sleep(600)
        finally:
            terminate()  # a duplicate
            waiter.join()
            with lock.hold("cleanup"):
                print(bool(lock.holders("a")))
    say("survived")
    """
    assert site.run(program) == (KILLED, ["True"])
    assert (site.is_held("a"), site.is_held("other")) == (False, True)
    assert not site.election.holders("me")
    assert site.next_attempt() == 1


@pytest.mark.parametrize("parent", ["gathered", "grouped", "nested"])
def test_each_asyncio_task_finishes_its_cleanup(site: Site, parent: str) -> None:
    program = f"""
    inside = []
    async def worker():
        async with jobs.work(600) as job:
            try:
                inside.append(job)
                calls = 10 * len(inside)
                if len(inside) == 3:
                    terminate()
                await asyncio.sleep(600)
            finally:
                for _ in range(calls):
                    await counter.add(1)
                say("clean")
    async def gathered():
        await asyncio.gather(*(worker() for _ in range(5)))
    async def grouped():
        async with lock.hold("a", ttl=600), asyncio.TaskGroup() as group:
            for _ in range(5):
                group.create_task(worker())
            await asyncio.sleep(600)
    async def level(depth):
        async with asyncio.TaskGroup() as group:
            group.create_task(level(depth - 1) if depth else gathered())
    async def nested():
        async with lock.hold("a", ttl=600):
            await level(4)
    run({parent})
    """
    for number in range(3):
        site.jobs.put(number)
    assert site.run(program) == (KILLED, ["clean"] * 3)
    assert [site.next_attempt() for _ in range(3)] == [1, 1, 1]
    assert not site.is_held("a")


@pytest.mark.parametrize("owner", ["store", "store._like(ShardedMap([store._target]))"])
def test_an_ephemeral_key_is_deleted_but_a_handle_is_not_released(site: Site, owner: str) -> None:
    program = f"""
    from trioraft.objects import ShardedMap
    connect()
    lock.acquire("a", ttl=600)
    with {owner}.ephemeral("key", 1, ttl=600):
        terminate()
    """
    assert site.run(program) == (KILLED, [])
    assert (site.store.get("key"), site.is_held("a")) == (None, True)


SWALLOWS = {
    "blocking": """
    connect()
    with lock.hold("a", ttl=600):
        with contextlib.suppress(SystemExit):
            terminate()
            time.sleep(600)
        say(bool(lock.holders("a")))
        time.sleep(REST)
    say("survived")
    """,
    "asyncio": """
    @run
    async def main():
        async with lock.hold("a", ttl=600):
            with contextlib.suppress(asyncio.CancelledError):
                terminate()
                await asyncio.sleep(600)
            say(bool(await lock.holders("a")))
            await asyncio.sleep(REST)
        say("survived")
    """,
}


@pytest.mark.parametrize("style", SWALLOWS)
def test_a_block_that_swallows_the_exception_keeps_its_lock_to_its_end(
    site: Site, style: str
) -> None:
    assert site.run(SWALLOWS[style].replace("REST", "0")) == (KILLED, ["True"])
    assert not site.is_held("a")


@pytest.mark.parametrize("style", SWALLOWS)
def test_a_block_that_never_ends_dies_with_its_lock(site: Site, style: str) -> None:
    hurry = """
    from trioraft.bridge import _unwinding
    _unwinding._UNWIND_SECONDS, _unwinding._REPEAT_SECONDS = 0.2, 0.1
    """
    assert site.run(hurry + SWALLOWS[style].replace("REST", "600"))[0] == KILLED
    assert site.is_held("a")


@pytest.mark.parametrize("stage", ["enter", "wait_end"])
def test_a_signal_at_the_edge_of_an_inner_block_is_not_lost(site: Site, stage: str) -> None:
    program = f"""
    from trioraft.bridge._thread import HostedContext
    connect()
    original = HostedContext.{stage}
    async def signalling(*arguments):
        result = await original(*arguments)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        HostedContext.{stage} = original
        return result
    with lock.hold("a", ttl=600):
        HostedContext.{stage} = signalling
        with lock.hold("b", ttl=600):
            pass
        say("survived")
    """
    assert site.run(program) == (KILLED, [])
    assert (site.is_held("a"), site.is_held("b")) == (False, False)


def test_an_error_in_the_cleanup_is_logged(site: Site) -> None:
    program = """
    connect()
    with lock.hold("a"):
        try:
            terminate()
        finally:
            raise KeyError("cleanup")
    """
    status, lines = site.run(program)
    assert (status, lines[-1:]) == (KILLED, ["KeyError: 'cleanup'"])


def test_the_programs_handler_is_left_alone(site: Site) -> None:
    program = """
    connect()
    with lock.hold("a"):
        pass
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    with lock.hold("a"):
        signal.signal(signal.SIGTERM, lambda *_: say("own"))
    with lock.hold("a"):
        terminate()
    terminate()
    """
    assert site.run(program) == (0, ["own", "own"])


def test_a_process_that_the_signal_cannot_kill_exits(site: Site) -> None:
    program = """
    signal.raise_signal = lambda number: None  # as for PID 1
    connect()
    with contextlib.suppress(SystemExit), lock.hold("a", ttl=600):
        terminate()
    """
    assert site.run(program) == (128 + signal.SIGTERM, [])
    assert not site.is_held("a")


@pytest.mark.parametrize("body", ["block", "hold", "beside", "awaited", "stubborn"])
def test_an_embedded_node_stops_cleanly_after_the_blocks(site: Site, body: str) -> None:
    start = "block()" if body == "block" else f"asyncio.run(main({body}))"
    assert site.run(f"{NODE}    {start}") == (128 + signal.SIGTERM, ["None", "closed"])


@pytest.mark.parametrize("ending", ["cluster.close()", "sys.exit()"])
def test_the_end_of_a_client_releases_no_block_that_still_runs(site: Site, ending: str) -> None:
    program = f"""
    cluster = connect()
    blocks = [lock.hold(str(number), ttl=600) for number in range(20)]
    for block in blocks:
        block.__enter__()
    {ending}
    """
    assert site.run(program)[0] == 0
    assert all(site.is_held(str(number)) for number in range(20))
