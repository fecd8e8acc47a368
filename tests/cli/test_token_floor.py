"""Fencing tokens, versions and log positions after ``trioraft recover`` and ``restore``."""

from __future__ import annotations

import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import trio

import trioraft
from tests.support.cli.kit import run
from trioraft import Replicated, StorageConfig, WalStorage, command, query
from trioraft.objects import ChangesLostError, Election, Lock, Map, Queue, Semaphore
from trioraft.sessions import encode_level
from trioraft.storage.offline import _copies
from trioraft.wire import RAISE_LEVEL

pytestmark = pytest.mark.usefixtures("crashes")

FAST = trioraft.MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2)

Work = Callable[[trioraft.MultiRaftManager], Awaitable[Any]]


class Tickets(Replicated):
    def __init__(self) -> None:
        self.taken: list[int] = []

    @command
    def take(self) -> int:
        self.taken.append(self.context.index)
        return self.context.index

    @query
    def read(self) -> list[int]:
        return self.taken


class StoredTickets(trioraft.objects.ReplicatedDatabase):
    schema = {1: "CREATE TABLE taken (number INTEGER)"}  # noqa: RUF012  # as users write it

    @command
    def take(self) -> int:
        self.db.execute("INSERT INTO taken VALUES (?)", (self.context.index,))
        return self.context.index

    @query
    def read(self) -> list[int]:
        return [number for (number,) in self.db.execute("SELECT number FROM taken ORDER BY rowid")]


def node(home: Path, node_id: int, network: trioraft.MemoryNetwork) -> Any:
    return trioraft.open_manager(
        node_id=node_id,
        cluster_id="demo",
        storage=WalStorage(StorageConfig(base_dir=home)),
        transport=trioraft.MemoryTransport(network),
        config=FAST,
        # `recover` probes these.
        addresses={each: f"unix:{home.parent}/{each}" for each in (1, 2)},
    )


def alone(home: Path, work: Work) -> Any:
    async def main() -> Any:
        with trio.fail_after(60):
            async with node(home, 1, trioraft.MemoryNetwork()) as manager:
                return await work(manager)

    return trio.run(main)


def with_partner(home: Path, kinds: list[Any], work: Work) -> Any:
    """Run groups 1, 2, ... on two nodes, and lose the second. So the first needs a recovery."""

    async def main() -> Any:
        network = trioraft.MemoryNetwork()
        with trio.fail_after(60):
            async with node(home, 1, network) as one, node(partner, 2, network) as two:
                for group_id, kind in enumerate(kinds, 1):
                    for manager in (one, two):
                        await manager.add_group(group_id, kind(), members={1, 2})
                return await work(one)

    partner = home.with_name("partner")
    return trio.run(main)


async def reopen(manager: trioraft.MultiRaftManager, kinds: list[Any]) -> None:
    for group_id, kind in enumerate(kinds, 1):
        await manager.add_group(group_id, kind(), members={1, 2})


def recover(home: Path, *more: str) -> Any:
    ran = run("recover", home, "--as-only-voter", "--yes", *more)
    assert (ran.code, ran.err) == (0, "")
    return ran


def machine(manager: trioraft.MultiRaftManager, group_id: int = 1) -> Any:
    return manager.get_group(group_id).machine


KINDS = [Lock, partial(Semaphore, 2), Election, Queue, Map, Tickets, StoredTickets]


async def take_tokens(manager: trioraft.MultiRaftManager) -> list[int]:
    lock, semaphore, election, queue, store, *tickets = (machine(manager, n) for n in range(1, 8))
    await queue.put("job")
    async with (
        lock.hold("a") as token,
        semaphore.hold("a") as grant,
        election.lead("a") as term,
        queue.work() as job,
    ):
        tokens = [token, grant.token, term.token, job.token, await store.put("key", 1)]
    return tokens + [await each.take() for each in tickets]


@pytest.mark.slow
def test_tokens_rise_with_each_recovery_of_the_same_data(tmp_path: Path) -> None:
    async def again(manager: trioraft.MultiRaftManager) -> list[int]:
        await reopen(manager, KINDS)
        return await take_tokens(manager)

    seen = with_partner(tmp_path / "old", KINDS, take_tokens)
    for name in ("first", "second"):
        home = shutil.copytree(tmp_path / "old", tmp_path / name)
        floor = recover(home, "--json").document["token_floor"]
        tokens = alone(home, again)
        assert max(seen) < floor < min(tokens) <= max(tokens) < 2**53
        seen = tokens


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("kind", [pytest.param(Tickets, marks=pytest.mark.slow), StoredTickets])
def test_the_old_log_is_applied_once_under_its_old_indexes(
    tmp_path: Path, kind: Any, has_snapshot: bool
) -> None:
    """Also if it is renumbered twice, and on a node that joins afterwards."""

    async def before(manager: trioraft.MultiRaftManager) -> list[int]:
        taken = [await machine(manager).take()]
        if has_snapshot:
            await manager.get_group(1).read_barrier()
            await manager.get_group(1).snapshot()
        return taken + [await machine(manager).take() for _ in range(3)]

    async def grow() -> None:
        network = trioraft.MemoryNetwork()
        with trio.fail_after(60):
            async with node(home, 1, network) as one, node(new, 2, network) as two:
                await reopen(one, [kind])
                await reopen(two, [kind])
                taken.append(await machine(one).take())
                await one.get_group(1).change_membership(voters={1, 2})
                taken.append(await machine(two).take())
                assert await machine(one).read() == await machine(two).read() == taken

    async def after(manager: trioraft.MultiRaftManager) -> None:
        await reopen(manager, [kind])
        assert await machine(manager).read() == taken
        taken.append(await machine(manager).take())

    home, new = tmp_path / "home", tmp_path / "new"
    taken = with_partner(home, [kind], before)
    recover(home, "--token-floor", "1000", "--new-node", f"2={new}")
    trio.run(grow)
    recover(home, "--token-floor", "2000")
    alone(home, after)
    alone(home, after)
    assert [number // 1000 for number in taken] == [0, 0, 0, 0, 1, 1, 2, 2]
    assert run("fsck", home).code == 0


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("is_committed", [False, True])
def test_readers_of_the_old_history_are_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_snapshot: bool, is_committed: bool
) -> None:
    async def before(manager: trioraft.MultiRaftManager) -> int:
        for number in range(5):
            version = await machine(manager).put("key", number)
        if has_snapshot:
            await manager.get_group(1).read_barrier()
            await manager.get_group(1).snapshot()
        return version

    async def after(manager: trioraft.MultiRaftManager) -> None:
        await reopen(manager, [Map])
        store = machine(manager)
        assert await store.find("key") == (4, last)
        assert await store.version() == last if is_committed else await store.version() > 1000
        with pytest.raises(ChangesLostError):
            await anext(store.watch(after=last + 1))
        fresh = store.watch(after=await store.version())
        version = await store.put("new", 1)
        assert await anext(fresh) == trioraft.objects.Change(version, "new", 1)
        history = [(number + 1, "key", number) for number in range(5)] + [(version, "new", 1)]
        for position in (0, last - 1, last, last + 1, 1000):
            watch = store.watch(after=position)
            if is_committed and position <= last:
                assert [await anext(watch) for _ in history[position:]] == history[position:]
            else:
                with pytest.raises(ChangesLostError):
                    await anext(watch)
            reset = await anext(manager.get_group(1).tail(position + 1))
            assert isinstance(reset, trioraft.Reset)
            assert reset.snapshot.index == 1001

    last = with_partner(tmp_path / "home", [Map], before)
    monkeypatch.setattr(  # how far the stored commit index lags depends on timing
        _copies, "known_commit", lambda found: found.durable.outline.last.index - (not is_committed)
    )
    assert "versions are above 1000." in recover(tmp_path / "home", "--token-floor", "1000").out
    alone(tmp_path / "home", after)


class Plain(trioraft.StateMachine):
    """Has no snapshots."""

    def __init__(self) -> None:
        self.seen: list[int] = []

    def apply(self, command: Any, context: trioraft.ApplyContext) -> int:
        self.seen.append(context.index)
        return context.index


def test_a_state_machine_without_snapshots_recovers_and_grows(tmp_path: Path) -> None:
    async def before(manager: trioraft.MultiRaftManager) -> int:
        session = await manager.get_group(1).open_session()
        return await session.propose("old")

    async def grow() -> None:
        network = trioraft.MemoryNetwork()
        with trio.fail_after(60):
            async with node(home, 1, network) as one, node(new, 2, network) as two:
                await reopen(one, [Plain])
                await reopen(two, [Plain])
                index = await (await one.get_group(1).open_session()).propose("new")
                await one.get_group(1).change_membership(voters={1, 2})
                await two.get_group(1).wait_applied(index)
                assert machine(one).seen == machine(two).seen == [old, index]
                assert index > 1000

    home, new = tmp_path / "home", tmp_path / "new"
    old = with_partner(home, [Plain], before)
    recover(home, "--token-floor", "1000", "--new-node", f"2={new}")
    trio.run(grow)


def test_a_database_from_the_lost_history_is_not_overwritten(tmp_path: Path) -> None:
    def kind() -> StoredTickets:
        return StoredTickets(tmp_path / "database")

    async def take(manager: trioraft.MultiRaftManager) -> list[int]:
        await reopen(manager, [kind])
        await machine(manager).take()
        return await machine(manager).read()

    async def before(manager: trioraft.MultiRaftManager) -> None:
        await machine(manager).take()
        await manager.get_group(1).read_barrier()  # the result may have come from the other node
        await manager.get_group(1).snapshot()

    async def rejected(manager: trioraft.MultiRaftManager) -> None:
        with pytest.raises(trioraft.GroupStoppedError):
            await take(manager)
        assert "move the state machine's files away" in str(manager.get_group(1).failure)

    with_partner(tmp_path / "first", [StoredTickets], before)
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    recover(tmp_path / "first")
    taken = alone(tmp_path / "first", take)
    recover(tmp_path / "second")
    alone(tmp_path / "second", rejected)
    assert alone(tmp_path / "first", take)[:-1] == taken


def test_a_floor_below_the_log_lowers_nothing(tmp_path: Path) -> None:
    async def take(manager: trioraft.MultiRaftManager) -> int:
        return await machine(manager).take()

    async def after(manager: trioraft.MultiRaftManager) -> int:
        await reopen(manager, [Tickets])
        return await take(manager)

    old = with_partner(tmp_path / "low", [Tickets], take)
    shutil.copytree(tmp_path / "low", tmp_path / "off")
    assert "1 group had passed that floor" in recover(tmp_path / "low", "--token-floor", "1").out
    assert alone(tmp_path / "low", after) > old + 2**32
    assert "will be issued again" in recover(tmp_path / "off", "--token-floor", "0").out
    assert old < alone(tmp_path / "off", after) < old + 10


def test_a_node_warns_if_only_call_numbers_had_passed_the_floor(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def before(manager: trioraft.MultiRaftManager) -> int:
        await machine(manager).take()
        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(machine(manager).take)
        await manager.get_group(1).read_barrier()
        return manager.get_group(1).status().last_index

    async def after(manager: trioraft.MultiRaftManager) -> int:
        await reopen(manager, [StrictTickets])
        return await machine(manager).take()

    assert with_partner(tmp_path / "low", [StrictTickets], before) < 150
    shutil.copytree(tmp_path / "low", tmp_path / "high")
    for home, floor in ("high", "1000"), ("low", "150"):
        recover(tmp_path / home, "--token-floor", floor)
        has_leapt = alone(tmp_path / home, after) > 2**32
        assert has_leapt == ("passed the token floor" in caplog.text) == (home == "low")


@pytest.mark.real
def test_tokens_rise_with_each_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same backup twice, a backup of a restored cluster, and that with the clock in 1970."""
    address = f"unix:{tmp_path}/s"

    async def use(name: str, seen: list[int]) -> list[int]:
        with trio.fail_after(60):
            async with trioraft.open_manager(
                node_id=1,
                cluster_id=name,
                storage=WalStorage(StorageConfig(base_dir=tmp_path / name)),
                transport=trioraft.TcpTransport(),
                server=trioraft.RpcServerConfig(bind_addr=address),
                addresses={1: address},
            ) as manager:
                for group_id, kind in enumerate(KINDS, 1):
                    await manager.add_group(group_id, kind(), members={1})
                tokens = await take_tokens(manager)
                if seen:
                    assert max(seen) < min(tokens) <= max(tokens) < 2**53
                    with pytest.raises(ChangesLostError):
                        await anext(machine(manager, 5).watch(after=seen[4]))
                    assert (await anext(machine(manager, 5).watch(after=0))).version == 1
                    async with trioraft.connect(address) as cluster:
                        reset = await anext(cluster.tail(6, after=seen[5]))
                    assert isinstance(reset, trioraft.Reset)
                ran = await trio.to_thread.run_sync(run, "backup", address, tmp_path / f"{name}.b")
                assert ran.code == 0
                return await take_tokens(manager)

    seen = trio.run(use, "a", [])
    for source, name in ("ab", "ac", "cd", "de"):
        with monkeypatch.context() as patch:
            if name == "e":
                patch.setattr("trioraft.cli._floor.time", SimpleNamespace(time_ns=lambda: 10**12))
            into = "--into", f"1={tmp_path / name}"
            ran = run("restore", tmp_path / f"{source}.b", "--cluster", name, *into)
        assert (ran.code, "New fencing tokens and versions are above" in ran.out) == (0, True)
        assert ("behind the time of the backup" in ran.err) == (name == "e")
        seen = trio.run(use, name, seen)


@pytest.mark.parametrize("text", ["-1", "1e9", str(2**60 + 1)])
def test_a_bad_floor_is_rejected(tmp_path: Path, text: str) -> None:
    ran = run("recover", tmp_path, "--as-only-voter", f"--token-floor={text}")
    assert (ran.code, "is not an integer from 0 to 2**60" in ran.err) == (2, True)


def test_the_level_entry_is_the_session_tables() -> None:
    assert encode_level(2) == RAISE_LEVEL


class StrictTickets(Tickets, strict=True):
    pass


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize(("floor", "least"), [(50, 2**32), (5000, 5000)])
def test_a_recovery_keeps_batches_and_raises_the_call_number(
    tmp_path: Path, floor: int, least: int, has_snapshot: bool
) -> None:
    async def take_many(manager: trioraft.MultiRaftManager, count: int) -> list[int]:
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(machine(manager).take)
        return await machine(manager).read()

    async def before(manager: trioraft.MultiRaftManager) -> list[int]:
        await machine(manager).take()
        await take_many(manager, 300 if has_snapshot else 0)
        if has_snapshot:
            await manager.get_group(1).snapshot()
        await take_many(manager, 100)
        assert await manager.get_group(1).read_barrier() < 50
        return await machine(manager).read()

    async def after(manager: trioraft.MultiRaftManager) -> list[int]:
        await reopen(manager, [StrictTickets])
        assert await machine(manager).read() == taken
        new = (await take_many(manager, 10))[-10:]
        # A batch that is retried after a leader change takes its numbers twice. None occurs here.
        assert least < new[0] < least + (700 if floor == 50 else 200)
        group = manager.get_group(1)
        assert isinstance(await anext(group.tail(taken[-1] + 100)), trioraft.Reset)
        for number in new:
            item = await anext(group.tail(number))
            assert (item.index, item.command.name) == (number, "take")
        return taken + new

    async def grow() -> None:
        network = trioraft.MemoryNetwork()
        with trio.fail_after(60):
            async with (
                node(tmp_path / "home", 1, network) as one,
                node(tmp_path / "new", 2, network) as two,
            ):
                await reopen(one, [StrictTickets])
                await reopen(two, [StrictTickets])
                assert await machine(one).read() == taken
                await one.get_group(1).change_membership(voters={1, 2})
                assert await machine(two).read() == taken

    # The nodes crash, so the last batches are only in the log.
    taken = with_partner(tmp_path / "home", [StrictTickets], before)
    recover(tmp_path / "home", "--token-floor", str(floor), "--new-node", f"2={tmp_path}/new")
    taken = alone(tmp_path / "home", after)
    with patch("trioraft.core._replication.history_for", return_value=0):  # they stay there
        trio.run(grow)
    # The same entries are renumbered a second time, including a leap.
    least = 2**40 + (2**32 if floor == 50 else 0)
    recover(tmp_path / "home", "--token-floor", str(2**40))
    alone(tmp_path / "home", after)
