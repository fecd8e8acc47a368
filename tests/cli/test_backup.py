"""``trioraft backup`` and ``restore``: the state survives, and a corrupt backup is rejected."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

import trioraft
from tests.support.cli.backups import NODES, Direct, Notes, cluster, make, notes_of
from tests.support.cli.kit import run, state_of
from trioraft import StorageConfig, WalStorage
from trioraft._errors import TransportError
from trioraft.cli._backup import back_up
from trioraft.cli._connect import certificates_in
from trioraft.transport import Credentials
from trioraft.wire import BackupReader

pytestmark = pytest.mark.usefixtures("crashes")


def snapshots_in(path: Path) -> dict[int, bytes]:
    found = dict[int, bytes]()
    reader = BackupReader()
    for part in reader.feed(path.read_bytes()):
        if isinstance(part, bytes):
            group_id = reader.copy.key.group_id
            found[group_id] = found.get(group_id, b"") + part
    return found


def into(base_dir: Path) -> list[str]:
    return [f"{node_id}={base_dir / str(node_id)}" for node_id in NODES]


def test_a_restored_cluster_has_the_original_state(tmp_path: Path) -> None:
    path, before = make(tmp_path)
    assert len(before[1]) == len(before[2]) == 5
    ran = run("restore", path, "--into", *into(tmp_path / "new"), "--cluster", "new")
    assert (ran.code, ran.err) == (0, "")
    assert "2 groups of cluster 'old'" in ran.out
    assert "Start each node in its directory, with cluster_id='new'.\n" in ran.out
    assert run("fsck", *(tmp_path / "new" / str(node_id) for node_id in NODES)).code == 0

    async def work() -> None:
        with trio.fail_after(30):
            async with cluster(tmp_path / "new", "new") as managers:
                for group_id, notes in before.items():
                    assert await notes_of(managers[2], group_id).get() == notes
                    assert await notes_of(managers[0], group_id).add("more") == 6
                keys = {manager.get_group(1).key for manager in managers}
                assert len(keys) == 1
                assert keys.pop().is_drawn

    trio.run(work)


def test_a_restored_cluster_has_the_original_database(tmp_path: Path) -> None:
    async def work(name: str, expected: int) -> None:
        with trio.fail_after(30):
            async with cluster(tmp_path / name, name, 1, tmp_path / f"{name} db") as managers:
                table: Any = managers[0].get_group(1).machine
                assert await table.add("a note") == expected
                assert len(await table.get()) == expected
                if name == "old":
                    await back_up(Direct(managers[1]), tmp_path / "backup")

    trio.run(work, "old", 1)
    ran = run("restore", tmp_path / "backup", "--into", *into(tmp_path / "new"), "--cluster", "new")
    assert ran.code == 0
    trio.run(work, "new", 2)


def test_a_restored_cluster_has_the_original_named_groups(tmp_path: Path) -> None:
    """They keep their names and classes, but get new incarnations."""

    async def work(name: str, expected: int) -> None:
        with trio.fail_after(60):
            async with cluster(tmp_path / name, name, 0, is_placing=True) as managers:
                group = await managers[2].create_group("notes", Notes)
                assert await notes_of(managers[0], group.id).add("a note") == expected
                if name == "old":
                    await back_up(Direct(managers[1]), tmp_path / "backup")
                    return
                await managers[0].create_group("more", Notes)
                while (await managers[0].rebalance(without=[3])) or 3 in group.nodes:
                    await trio.sleep(0.1)
                    group = await managers[0].find_group("notes")
                assert await notes_of(managers[0], group.id).add("a note") == expected + 1
                while group.id in managers[2].group_ids:
                    await trio.sleep(0.1)
                await managers[0].rebalance()
                while group.id not in managers[2].groups:
                    await trio.sleep(0.1)
                assert await notes_of(managers[2], group.id).add("a note") == expected + 2

    trio.run(work, "old", 1)
    ran = run("restore", tmp_path / "backup", "--into", *into(tmp_path / "new"), "--cluster", "new")
    assert ran.code == 0
    trio.run(work, "new", 2)


def test_a_restored_cluster_needs_new_certificates(tmp_path: Path) -> None:
    """The printed commands create them."""
    path, _ = make(tmp_path)
    ran = run("restore", path, "--into", *into(tmp_path / "new"), "--cluster", "it's new")
    assert "With TLS, the old cluster's certificates are rejected" in ran.out
    authority = tmp_path / "authority"
    for line in re.findall("^  trioraft (.*)", ran.out, re.MULTILINE):
        words = [str(authority) if word == "DIR" else word for word in shlex.split(line)]
        assert run(*words).code == 0
    for node_id in NODES:
        name = Credentials(certificates_in(str(authority / f"node-{node_id}"))).name
        assert (name.cluster, name.name) == ("it's new", str(node_id))


def test_restored_clusters_have_distinct_ids(tmp_path: Path) -> None:
    path, _ = make(tmp_path)
    documents = []
    for name in ("a", "b"):
        ran = run("restore", path, "--into", f"1={tmp_path / name}", "--json")
        assert ran.code == 0
        documents.append((ran.document, run("inspect", tmp_path / name, "--json").document))
    names = [document["cluster_id"] for document, _ in documents]
    assert len({"old", *names}) == 3
    assert all(re.fullmatch("old-[0-9a-f]{8}", name) for name in names)
    assert len({node["groups"][0]["incarnation"] for _, node in documents}) == 2
    assert len({node["node"]["store_id"] for _, node in documents}) == 2


def test_an_interrupted_backup_resumes(tmp_path: Path) -> None:
    """The connection breaks after every two chunks, including in the middle of a group."""

    async def work() -> None:
        with trio.fail_after(60):
            async with cluster(tmp_path / "old", "old") as managers:
                # Varied text compresses poorly, so each snapshot spans several chunks.
                for group_id in (1, 2):
                    await notes_of(managers[0], group_id).add(
                        "".join(map(str, range(group_id * 100_000, group_id * 100_000 + 150_000)))
                    )
                connection, tries = Direct(managers[1]), 0
                path = tmp_path / "backup"
                while not path.exists():
                    tries, connection.parts = tries + 1, 2
                    try:
                        await back_up(connection, path)
                    except TransportError:
                        assert (tmp_path / "backup.part").exists()
                assert tries > 3
                assert any(offset > 0 for *_, offset in connection.asked)
                whole = tmp_path / "whole"
                await back_up(Direct(managers[1]), whole)
                assert snapshots_in(path) == snapshots_in(whole)
                await back_up(Direct(managers[2]), tmp_path / "one", groups=[2])

    trio.run(work)
    assert run("restore", tmp_path / "backup", "--into", f"1={tmp_path / 'x'}").code == 0
    ran = run("restore", tmp_path / "one", "--into", f"1={tmp_path / 'y'}", "--json")
    assert [group["group"] for group in ran.document["groups"]] == [2]


def test_a_group_whose_snapshot_is_gone_is_copied_again(tmp_path: Path) -> None:
    async def work() -> None:
        with trio.fail_after(30):
            async with cluster(tmp_path / "old", "old", groups=1) as managers:
                await notes_of(managers[1], 1).add("x" * 10)
                connection = Direct(managers[1], parts=1)
                with pytest.raises(TransportError):
                    await back_up(connection, tmp_path / "backup")
                for number in range(3):
                    await notes_of(managers[1], 1).add(str(number))
                    await managers[1].get_group(1).snapshot()
                connection.parts = 100
                [copy] = (await back_up(connection, tmp_path / "backup")).copies
                assert copy.last.index >= 5

    trio.run(work)
    assert run("restore", tmp_path / "backup", "--into", f"1={tmp_path / 'x'}").code == 0


def test_a_backup_fails_without_a_majority(tmp_path: Path) -> None:
    async def work() -> None:
        with trio.fail_after(60):
            async with cluster(tmp_path / "old", "old", groups=1) as managers:
                await notes_of(managers[0], 1).add("x")
                await managers[0].get_group(1).read_barrier()
            config = StorageConfig(base_dir=tmp_path / "old" / "1")
            async with trioraft.open_manager(
                node_id=1,
                cluster_id="old",
                storage=WalStorage(config),
                transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
                addresses={each: f"127.0.0.1:{5000 + each}" for each in NODES},
                machine_factory=lambda _: Notes(),
            ) as manager:
                with pytest.raises(trioraft.NotLeaderError):
                    await back_up(Direct(manager), tmp_path / "backup", patience=0)

    trio.run(work)


def test_a_truncated_or_corrupt_backup_is_not_restored(tmp_path: Path) -> None:
    path, _ = make(tmp_path)
    data = path.read_bytes()
    bad = tmp_path / "bad"
    target = f"1={tmp_path / 'new'}"
    for change, text in (
        (data[:-1], "it is truncated"),
        (data[: len(data) // 2], "it is truncated"),
        (b"", "it is truncated"),
        (b"something else" * 100, "truncated, or another kind of file"),
        (data[:500] + bytes([data[500] ^ 1]) + data[501:], "checksum mismatch"),
        (data[:8] + b"\x02" + data[9:], "the file prefix does not match its checksum"),
    ):
        bad.write_bytes(change)
        ran = run("restore", bad, "--into", target)
        assert ran.code == 2, ran
        assert text in ran.err, ran.err
        assert not (tmp_path / "new").exists()
        ran = run("backup", "--verify", path, bad)
        assert (ran.code, text in ran.err) == (2, True), ran
    ran = run("backup", "--verify", path)
    assert (ran.code, "may have had other groups" in ran.out) == (0, True)
    for words in ((), ("127.0.0.1:1",), ("127.0.0.1:1", "--verify", path)):
        ran = run("backup", *words)
        assert (ran.code, ": trioraft backup " in ran.err) == (2, True), ran
    ran = run("restore", tmp_path / "none", "--into", target)
    assert (ran.code, "No such file" in ran.err) == (2, True)


def test_restore_rejects_unsafe_targets_and_invalid_arguments(tmp_path: Path) -> None:
    path, _ = make(tmp_path)
    old = tmp_path / "old" / "1"
    before = state_of(old)
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter").write_text("dear")
    for arguments, code, text in (
        ((f"1={old}",), 2, "this is the directory of a node: specify a new directory, or move"),
        ((f"1={tmp_path / 'full'}",), 2, "it is not empty"),
        ((f"1={path}",), 2, "this is a file"),
        ((f"1={tmp_path / 'x'}", "--cluster", "old"), 1, "the new cluster needs another id"),
        ((f"1={tmp_path / 'x'}", "--cluster", "x" * 999), 2, "a cluster id is printable text"),
        ((f"1={tmp_path / 'x'}", "--cluster", ""), 2, "a cluster id is printable text"),
        ((f"1={tmp_path / 'x'}", "--group", "7"), 1, "group 7 is not in the backup"),
        ((f"1={tmp_path / 'x'}", f"2={tmp_path / 'x'}"), 2, "each directory once"),
        ((f"1={tmp_path / 'x'}", f"2={old}"), 2, "nothing was changed"),
    ):
        ran = run("restore", path, "--into", *arguments)
        assert ran.code == code, ran
        assert text in ran.err, ran.err
    assert not (tmp_path / "x").exists()
    assert state_of(old) == before


def test_an_existing_file_is_not_replaced(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    path.write_text("precious")

    async def work() -> None:
        async with cluster(tmp_path / "old", "old", groups=1) as managers:
            with pytest.raises(trioraft.StorageError, match="the file already exists"):
                await back_up(Direct(managers[0]), path)

    trio.run(work)
    assert path.read_text() == "precious"


def test_an_unrelated_part_file_is_left_unchanged(tmp_path: Path) -> None:
    part = tmp_path / "movie.part"

    async def work() -> None:
        async with cluster(tmp_path / "old", "old", groups=1) as managers:
            for content in ("short", "a movie, half downloaded" * 100):
                part.write_text(content)
                with pytest.raises(trioraft.StorageError, match="choose another name") as caught:
                    await back_up(Direct(managers[0]), tmp_path / "movie")
                assert (caught.value.kind, caught.value.path) == ("backup", str(part))
                assert part.read_text() == content

    trio.run(work)


def test_one_backup_at_a_time_writes_a_file(tmp_path: Path) -> None:
    path = tmp_path / "backup"

    class Slow(Direct):
        """Starts a second backup to the same file while this one is copying."""

        @asynccontextmanager
        async def stream(self, method: str, *arguments: Any) -> AsyncIterator[AsyncIterator[bytes]]:
            with pytest.raises(trioraft.StorageError, match="wait for it") as caught:
                await back_up(Direct(self._manager), path)
            assert caught.value.kind == "locked"
            async with super().stream(method, *arguments) as parts:
                yield parts

    async def work() -> None:
        with trio.fail_after(30):
            async with cluster(tmp_path / "old", "old", groups=1) as managers:
                await notes_of(managers[0], 1).add("x")
                await back_up(Slow(managers[0]), path)

    trio.run(work)
    assert run("restore", path, "--into", f"1={tmp_path / 'x'}").code == 0


def test_a_backup_that_just_finished_is_not_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other backup renames the file after this one opens it, but before this one locks it."""
    path, part = tmp_path / "backup", tmp_path / "backup.part"
    part.write_text("whole")
    lock = SimpleNamespace(flock=lambda *_: part.rename(path), LOCK_EX=0, LOCK_NB=0)

    async def work() -> None:
        async with cluster(tmp_path / "old", "old", groups=1) as managers:
            with monkeypatch.context() as patch:
                patch.setitem(sys.modules, "fcntl", lock)  # the backup imports it when it runs
                with pytest.raises(trioraft.StorageError, match="wait for it"):
                    await back_up(Direct(managers[0]), path)

    trio.run(work)
    assert path.read_text() == "whole"


def test_the_error_names_a_file_that_cannot_be_created(tmp_path: Path) -> None:
    async def work() -> None:
        async with cluster(tmp_path / "old", "old", groups=1) as managers:
            with pytest.raises(trioraft.StorageError, match=r"none/backup.part: No such file"):
                await back_up(Direct(managers[0]), tmp_path / "none" / "backup")

    trio.run(work)


@pytest.mark.real
def test_backup_takes_only_one_node_address(tmp_path: Path) -> None:
    """A second address would be ignored, so it is rejected."""
    arguments = ("127.0.0.1:1", tmp_path / "backup")
    ran = run("backup", *arguments, "--node", "127.0.0.1:2")
    assert (ran.code, "either as ADDRESS or with --node" in ran.err) == (2, True)
    ran = run("backup", *arguments)
    assert (ran.code, "Set the address with --node" in ran.err) == (2, True)
    assert "Set the address with --node" in run("status", "--node", "127.0.0.1:1").err
