"""A blocking client reconnects in a forked child, and leaves the parent's leases alone."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any

import pytest

import trioraft
from tests.support.bridge.deployed import Site, open_site
from tests.support.children import fork
from trioraft.objects import Counter, Lock, Map, ShardedMap

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork"),
]


@pytest.fixture
def site() -> Iterator[Site]:
    with open_site() as site:
        yield site


@pytest.fixture
def cluster(site: Site) -> Iterator[Any]:
    with trioraft.blocking.connect(iter([site.address]), patience=20) as cluster:
        yield cluster


def in_child(work: Callable[[], object]) -> None:
    assert os.waitpid(fork(work), 0)[1] == 0


def test_each_process_has_its_own_session(cluster: Any) -> None:
    add = cluster.open(5, Counter).add
    add(1)

    def work() -> None:
        with ThreadPoolExecutor(8) as pool:
            assert len({*pool.map(add, [1] * 8)}) == 8
        in_child(lambda: add(1))
        cluster.close()
        with pytest.raises(trioraft.TransportError, match="closed"):
            add(1)

    in_child(work)
    in_child(work)
    assert add(1) == 20


def test_objects_keep_their_types_and_timeouts(cluster: Any) -> None:
    prices, hasty = cluster.open(4, Map[Decimal]), cluster.open(4, Map, timeout=1e-6)
    counter, sharded = cluster.open(5, Counter), ShardedMap([cluster.open(4, Map[Decimal])])
    proxied = cluster._like(ShardedMap([prices._target]))  # as `open_sharded_map` returns it
    prices.put("a", Decimal(1))

    def work() -> None:
        assert cluster.atomically(trioraft.step(counter.add, 2)) == (2,)
        assert repr(prices.get("a")) == repr(sharded.get("a")) == "Decimal('1')"
        assert proxied.get("a") == proxied.shards[0].get("a") == Decimal(1)
        with pytest.raises(TimeoutError):
            hasty.get("a")

    in_child(work)


def test_a_child_starts_from_what_the_parent_has_learned(site: Site, cluster: Any) -> None:
    store = cluster.open(4, Map)
    seen = store.wait_change(0)

    def work() -> None:
        pool = cluster._target._pool
        pool._seeds.clear()  # as if those nodes had been replaced
        pool.learn({1: site.address})
        store._follow_fork()
        assert store._target._trioraft.group._seen >= seen > 0
        store.put("a", 1)

    in_child(work)


def test_iterators_nodes_and_closed_clients_do_not_reconnect(site: Site, cluster: Any) -> None:
    store = cluster.open(4, Map)
    watch = store.watch()

    def work() -> None:
        for call in (lambda: next(watch), lambda: site.store.get("a")):
            with pytest.raises(RuntimeError, match="before it forked: open it again"):
                call()
        cluster.close()
        with pytest.raises(trioraft.TransportError, match="closed"):
            store.get("a")

    in_child(work)


def test_a_child_leaves_the_parents_handle_and_key_alone(site: Site, cluster: Any) -> None:
    lock, block = cluster.open(1, Lock), cluster.open(4, Map).ephemeral("key", 1, ttl=600)
    lease = lock.acquire("parent", ttl=600)

    def work() -> None:
        assert lock.acquire("child", ttl=600).release()
        assert (lease.is_lost, lease.release()) == (True, False)
        block.__exit__(None, None, None)
        cluster.close()

    with block:
        in_child(work)
        assert (site.store.get("key"), site.is_held("parent")) == (1, True)
    assert lease.release()


@pytest.mark.parametrize(("ending", "status"), [("sys.exit(7)", 7), ("terminate()", -15)])
def test_a_child_releases_only_its_own_blocks(site: Site, ending: str, status: int) -> None:
    program = f"""
    with connect():
        jobs.put("job")
        with lock.hold("parent", ttl=600), jobs.work(600):
            if not (child := os.fork()):
                assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
                with lock.hold("child", ttl=600):
                    {ending}
            say(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            say(bool(lock.holders("parent")), lock.holders("child") or None)
    """
    assert site.run(program) == (0, [str(status), "True None"])
