"""Backups of groups that exchange messages and run transactions, in virtual time."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.cli.bank import START, Account, account, add, balances, bank
from tests.support.cli.cluster_backups import Nodes, restored
from tests.support.cli.in_process import run_command, separate_outputs
from tests.support.cli.kit import Ran
from trioraft import step
from trioraft.cli._backup import _cut, make_cluster, read_contents
from trioraft.cli._backup._copier import Copier
from trioraft.cli._backup._part_file import PartFile
from trioraft.cli._output import RefusedError
from trioraft.client import connect_node
from trioraft.manager import _pins
from trioraft.manager._manager_base import parts_of
from trioraft.replicated import calls_of

pytestmark = pytest.mark.usefixtures("crashes")


def exchange(nodes: Nodes, group_id: int) -> Any:
    return calls_of(nodes.any.get_group(group_id).machine).state.exchange


async def pay(nodes: Nodes, source: int | str, target: int | str, amount: int) -> None:
    """Send money, and leave time for its delivery and confirmation."""
    await account(nodes, source).pay(target, amount)
    await trio.sleep(2)


@pytest.fixture
def after(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Run an action after the backup has called a method for a group. The same call for any higher
    group waits for that.
    """
    original = Copier.ask

    def install(
        method: str, group: int, action: Callable[[], Awaitable[Any]], times: int = 1
    ) -> list[None]:
        done, turn = list[None](), trio.StrictFIFOLock()

        async def ask(self: Copier, group_id: int, name: str, *more: Any) -> Any:
            if name != method:
                return await original(self, group_id, name, *more)
            await trio.sleep(0.01 * (group_id > group))
            async with turn:
                result = await original(self, group_id, name, *more)
                if group_id == group and len(done) < times:
                    done.append(None)
                    await action()
            return result

        monkeypatch.setattr(Copier, "ask", ask)
        return done

    return install


def plant_no_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_cut, "HOLD_SECONDS", 0)


async def cli(nodes: Nodes, monkeypatch: pytest.MonkeyPatch, *words: object) -> Ran:
    def connect(address: str, **options: Any) -> Any:
        return connect_node(address, **options | {"network": nodes.network})

    monkeypatch.setattr("trioraft.cli._connect.connect_node", connect)
    online = ["--insecure", "--cluster", nodes.cluster_id] * ("node-1:1" in words)
    with separate_outputs():
        return Ran(*await run_command([*map(str, words), *online]))


# --- under load -----------------------------------------------------------------------------------


@pytest.mark.parametrize("ids", [(1,), pytest.param((1, 2, 3), marks=pytest.mark.slow)])
async def test_a_bank_under_load_keeps_its_total(
    tmp_path: Path,
    seed: int,
    ids: tuple[int, ...],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    chance, targets, done = random.Random(seed), [1, 2, "a", "b"], list[bool]()
    original = Copier.ask

    async def ask(*arguments: Any) -> Any:
        await trio.sleep(chance.uniform(0, 0.8))
        return await original(*arguments)

    async def work(is_atomic: bool) -> None:
        while True:
            (source, target), amount = chance.sample(targets, 2), chance.randrange(1, 1000)
            if is_atomic:
                one, other = account(old, source), account(old, target)
                with suppress(trioraft.TransactionAbortedError):
                    await old.any.atomically(step(one.add, -amount), step(other.add, amount))
            else:
                await account(old, source).pay(target, amount)
            done.append(is_atomic)
            await trio.sleep(chance.uniform(0, 0.4))

    monkeypatch.setattr(Copier, "ask", ask)
    async with bank(*targets, ids=ids) as old, trio.open_nursery() as nursery:
        for is_atomic in (False, True):
            nursery.start_soon(work, is_atomic)
        await trio.sleep(1)
        outcome = await old.back_up(tmp_path / "backup")
        done.clear()
        await trio.sleep(4)
        assert {*done} == {False, True}, "the load must continue after the backup"
        nursery.cancel_scope.cancel()
    assert (outcome.is_complete, outcome.is_cut) == (True, True)
    found = await balances(tmp_path / "backup", *targets, ids=[6 + each for each in ids[:2]])
    assert sum(found) == START * len(targets)
    assert {*found} != {START}


async def test_what_is_pending_continues_after_a_restore(tmp_path: Path, after: Any) -> None:
    async def begin() -> None:
        await account(old, 2).add_later(6, 1000)
        await pay(old, 2, 1, 5)
        steps = step(account(old, 1).add, -30), step(account(old, 2).add, 30)
        nursery.start_soon(old.any.atomically, *steps)
        await trio.sleep(1)
        assert exchange(old, 1).transactions.locked()

    async with bank(1, 2, 3) as old, trio.open_nursery() as nursery:
        await pay(old, 1, 2, 1)
        await account(old, 3).add_later(1000, 0)
        after("backup-hold", 2, begin)
        assert (await old.back_up(tmp_path / "backup")).is_cut
    assert await balances(tmp_path / "backup", 1, 2) == [START - 1 + 5 - 30, START + 1026]


# --- single schedules -----------------------------------------------------------------------------


@pytest.mark.parametrize(("source", "target"), [(1, 2), (2, 1)], ids=["doubled", "lost"])
@pytest.mark.parametrize("bug", ["none", "no hold", "no hold and no verification"])
async def test_a_message_between_two_snapshots(
    tmp_path: Path,
    after: Any,
    monkeypatch: pytest.MonkeyPatch,
    source: int,
    target: int,
    bug: str,
) -> None:
    if "no hold" in bug:
        plant_no_hold(monkeypatch)
    if "no verification" in bug:
        monkeypatch.setattr(_cut.Cut, "_verify", lambda *_: None)
    async with bank(1, 2) as old:
        await pay(old, source, target, 1)
        # With a hold, no number of messages can spoil the cut.
        paid = after(
            "backup-pin", 1, partial(pay, old, source, target, 10), 1 + 9 * (bug == "none")
        )
        assert (await old.back_up(tmp_path / "backup")).is_complete
    assert len(paid) == 1
    error = (10 if source == 1 else -10) * ("no verification" in bug)
    assert sum(await balances(tmp_path / "backup", 1, 2)) == 2 * START + error


@pytest.mark.parametrize("source", [1, 2])
async def test_a_group_gets_its_first_message_after_it_was_copied(
    tmp_path: Path, after: Any, source: int
) -> None:
    path = tmp_path / "backup"
    async with bank(1, 2) as old:
        await account(old, 1).add_later(1000, 0)
        after("backup-read", 1, partial(pay, old, source, 3 - source, 10))
        outcome = await old.back_up(path)
    assert (outcome.is_cut, outcome.exchanging, path.read_bytes()[8]) == (True, [1, 2], 4)
    assert await balances(path, source, 3 - source) == [START - 10, START + 10]


@pytest.mark.parametrize("is_held", [True, False])
async def test_a_first_message_during_the_snapshots(
    tmp_path: Path, after: Any, monkeypatch: pytest.MonkeyPatch, is_held: bool
) -> None:
    if not is_held:
        plant_no_hold(monkeypatch)
    async with bank(1, 2, 3) as old:
        await pay(old, 1, 2, 1)
        after("backup-pin", 1, partial(pay, old, 2, 3, 10))
        assert (await old.back_up(tmp_path / "backup")).is_complete
    assert await balances(tmp_path / "backup", 1, 2, 3) == [START - 1, START - 9, START + 10]


async def test_groups_that_are_created_and_deleted_meanwhile(tmp_path: Path, after: Any) -> None:
    async def change() -> None:
        for target in ("new", "unrelated", 9):
            await add(old, target)
        for target in ("new", 9):
            await pay(old, 1, target, 10)
        await pay(old, "merged", 1, START)
        await old.any.delete_group("merged")

    path = tmp_path / "backup"
    async with bank(1, "merged", "ancient") as old:
        await pay(old, "ancient", 1, 1)
        await old.any.delete_group("ancient")
        after("backup-read", 1, change)
        outcome = await old.back_up(path)
    assert (outcome.is_complete, [outcome.names[each] for each in outcome.deleted]) == (
        True,
        ["merged"],
    )
    contents = await read_contents([path])
    assert (contents.is_complete, contents.outside_cut(contents.sources)) == (True, [])
    assert await balances(path, 1, "new", 9) == [2 * START - 19, START + 10, START + 10]


async def test_a_node_dies_with_its_pins(tmp_path: Path) -> None:
    async def kill(node_id: int, group_id: int) -> None:
        if group_id == 2 and node_id == 1:
            old.kill(1)
            await trio.sleep(1)
            raise trioraft.TransportError("closed", 1, "the rest was lost with the node")

    async with bank(1, 2, ids=(1, 2, 3)) as old:
        await pay(old, 1, 2, 10)
        old.on_piece = kill
        outcome = await old.back_up(tmp_path / "backup")
        assert (outcome.is_complete, outcome.is_cut, 1 in old.managers) == (True, True, False)
    assert await balances(tmp_path / "backup", 1, 2) == [START - 10, START + 10]


@pytest.mark.slow
async def test_a_group_moves_away_from_its_pin(tmp_path: Path, after: Any) -> None:
    async def move() -> None:
        await old.managers[3].add_group(2, Account(), join=True)
        await old.managers[2].get_group(2).change_membership(voters={3})
        await old.managers[2].remove_group(2, force=True)

    async with bank(1, ids=(1, 2, 3)) as old:
        await add(old, 2, {2})
        await trio.sleep(1)
        await pay(old, 1, 2, 10)
        moved = after("backup-pin", 2, move)
        outcome = await old.back_up(tmp_path / "backup")
    assert (len(moved), outcome.is_complete, outcome.is_cut) == (1, True, True)
    assert await balances(tmp_path / "backup", 1, 2) == [START - 10, START + 10]


async def test_a_hung_snapshot_does_not_hold_deliveries_forever(
    tmp_path: Path, after: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_cut, "_STALL_SECONDS", 1)
    async with bank(1, 2) as old:
        await pay(old, 1, 2, 1)
        hung = after("backup-pin", 1, trio.sleep_forever, 10)
        outcome = await old.back_up(tmp_path / "backup", patience=2)
        assert (len(hung), exchange(old, 2).holds) == (1, {})
    assert not outcome.is_complete
    assert "the snapshots took more than 2 s" in str(outcome.cut_error)


@pytest.mark.slow
async def test_a_group_without_a_majority_is_missing_from_the_cut(tmp_path: Path) -> None:
    async with bank(1, ids=(1, 2, 3)) as old:
        await add(old, 2, {1, 3})
        await trio.sleep(1)
        await pay(old, 1, 2, 10)
        old.kill(3)
        outcome = await old.back_up(tmp_path / "backup", patience=1)
        await old.any.get_group(1).read_barrier()
        assert not exchange(old, 1).holds
    assert ([*outcome.missing], outcome.exchanging) == ([2], [1])
    contents = await read_contents([tmp_path / "backup"])
    assert (contents.missing, contents.outside_cut(contents.sources)) == ([2], [1])


async def test_a_pinned_snapshot_outlasts_a_newer_one(tmp_path: Path, after: Any) -> None:
    async def replace() -> None:
        for _ in range(3):
            await account(old, 1).add(1000)
            await old.any.get_group(1).snapshot()
        await trio.sleep(_pins.PIN_SECONDS + 5)  # holds and pins are renewed
        await pay(old, 1, 2, 10)

    async with bank(1, 2) as old:
        await pay(old, 1, 2, 1)
        replaced = after("backup-pin", 1, replace, 10)
        assert (await old.back_up(tmp_path / "backup")).is_complete
        await trio.sleep(1)
        assert (len(replaced), len(parts_of(old.any).pins)) == (1, 0)
    assert await balances(tmp_path / "backup", 1, 2) == [START - 1, START + 1]


async def test_the_holds_and_pins_of_a_dead_backup_expire() -> None:
    async with bank(1, 2) as nodes, nodes.dial(1, "node-1:1") as connection:
        await pay(nodes, 1, 2, 1)
        await connection.call("backup-hold", 2, 77, _cut.HOLD_SECONDS)
        await connection.call("backup-pin", 2, 77)
        await pay(nodes, 1, 2, 10)
        assert (await account(nodes, 2).get(), len(parts_of(nodes.any).pins)) == (START + 1, 1)
        await trio.sleep(_pins.PIN_SECONDS)
        assert (await account(nodes, 2).get(), len(parts_of(nodes.any).pins)) == (START + 11, 0)
        for call in [
            *(("backup-hold", 2, 77, seconds) for seconds in (-1, 3600, "1", float("nan"))),
            ("backup-hold", 2, "77", 1),
            ("backup-pin", 2, None),
            ("backup-keep", 77, "no"),
        ]:
            with pytest.raises(trioraft.ConfigError, match=", not "):
                await connection.call(*call)


async def test_groups_without_an_exchange_pay_nothing(tmp_path: Path) -> None:
    async with bank(1, 2) as old:
        last = old.any.get_group(1).status().last_index
        assert (await old.back_up(tmp_path / "plain")).is_cut is None
        await account(old, 2).add_later(1000, 0)
        assert (await old.back_up(tmp_path / "mixed")).exchanging == [2]
        assert (old.any.get_group(1).status().last_index, exchange(old, 1)) == (last, None)
    assert (tmp_path / "plain").read_bytes()[8] == 1


async def test_a_resumed_backup_takes_a_new_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, end_group = tmp_path / "backup", PartFile.end_group

    async def interrupt(file: PartFile) -> None:
        await end_group(file)
        if any(copy.has_exchange for copy in file.copies.values()):
            scope.cancel()
            await trio.lowlevel.checkpoint()

    async with bank(1, 2, 3) as old:
        await pay(old, 1, 2, 1)
        with monkeypatch.context() as patch, trio.CancelScope() as scope:
            patch.setattr(PartFile, "end_group", interrupt)
            await old.back_up(path)
        assert scope.cancelled_caught
        await pay(old, 1, 2, 10)
        assert (await old.back_up(path)).is_cut
    assert path.read_bytes().count(b"TRIORSNP") == 4, "the outdated copy must not take up space"
    assert await balances(path, 1, 2, 3) == [START - 11, START + 11, START]


# --- what the commands report ---------------------------------------------------------------------


async def test_a_backup_without_a_cut_is_incomplete(
    tmp_path: Path, after: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, gap = tmp_path / "backup", "it lacks a consistent cut of groups 1 and 2"
    plant_no_hold(monkeypatch)
    async with bank(1, 2) as old:
        await pay(old, 1, 2, 1)
        paid = after("backup-pin", 1, partial(pay, old, 1, 2, 1), 100)
        made = await cli(old, monkeypatch, "backup", "node-1:1", path)
        verified = await cli(old, monkeypatch, "backup", "--verify", path)
    assert len(paid) == _cut.ATTEMPTS
    assert "group 2 accepted a message during the snapshots" in made.err
    for ran in (made, verified):
        assert (ran.code, ran.out.splitlines()[-1]) == (1, f"INCOMPLETE: {gap}")
    with pytest.raises(RefusedError, match=gap):
        await make_cluster(await read_contents([path]), {1: str(tmp_path / "new")})
    assert await balances(path, 1, 2, incomplete=True) == [START - 6, START + 6]


async def test_what_is_no_cut_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    warning = "Not a consistent cut"
    async with bank(1, 2, 3) as old:
        await pay(old, 1, 2, 1)
        run = partial(cli, old, monkeypatch)
        for name, flags, warns in [
            ("whole", [], False),
            ("plain", ["--group", 3], False),
            ("local", ["--local"], True),
            ("stale", ["--stale"], True),
            ("chosen", ["--group", 2], True),
        ]:
            await account(old, 2).add(0)
            for words in (["node-1:1", tmp_path / name, *flags], ["--verify", tmp_path / name]):
                ran = await run("backup", *words)
                assert (ran.code, warning in ran.out) == (0, warns), ran
        for names, groups, outside in [
            (["whole", "plain"], [1, 2, 3], []),
            (["whole"], [3], []),
            (["whole"], [1, 3], [1]),
            (["whole", "chosen"], [1, 2, 3], [1, 2]),
        ]:
            contents = await read_contents([tmp_path / each for each in names])
            assert contents.outside_cut(groups) == outside
    ran = await run("restore", tmp_path / "whole", "--group", 1, "--into", f"1={tmp_path / 'new'}")
    assert f"{warning}: the messages and transactions of group 1 may" in ran.out
    assert "trioraft in-doubt" in ran.out


async def test_a_stopped_channel_does_not_prevent_a_cut(tmp_path: Path) -> None:
    paths = [tmp_path / name for name in ("earlier", "later", "again")]
    async with bank(1, 2) as old:
        await pay(old, 1, 2, 1)
        await old.back_up(paths[0])
        await pay(old, 1, 2, 1)
        await old.back_up(paths[1], groups=[2])
    await trio.sleep(_cut.HOLD_SECONDS)
    async with restored(paths[:2], (7,), Account) as new:
        await pay(new, 1, 2, 10)
        assert (await account(new, 2).get(), exchange(new, 1).channels.backlog) == (START + 2, 1)
        outcome = await new.back_up(paths[2], 7)
    assert (outcome.is_complete, outcome.is_cut) == (True, True)
