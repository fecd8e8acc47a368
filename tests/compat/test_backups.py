"""Backups of old nodes, made by their command and by today's, restored onto other nodes."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

import trioraft as tr
from tests.support import progress
from tests.support.cli.kit import run
from tests.support.compat.releases import LEVELS, command, environment
from trioraft.objects import Counter
from trioraft.wire import BackupGaps, BackupHead, BackupWriter

pytestmark = pytest.mark.processes


async def values_in(directory: Path) -> dict[str, int]:
    with progress.fail_if_stalled():
        async with tr.open_manager(
            node_id=7,
            cluster_id="new",
            storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
            transport=tr.MemoryTransport(tr.MemoryNetwork()),
            config=tr.MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2),
            placement=tr.PlacementConfig(objects=[Counter], directory=[7]),
        ) as node:
            names = [group.name for group in await node.list_groups()]
            return {name: await node.open(name, Counter).add(0) for name in names}


@pytest.mark.parametrize("commit", LEVELS)
def test_old_nodes_and_old_files(
    commit: str, release: Callable[[str], Path], tmp_path: Path
) -> None:
    checkout = release(commit)
    # The command of 39edcf2 copies only the groups of one node.
    parts = [tmp_path / "first", tmp_path / "second"][: 2 if commit == "39edcf2" else 1]

    def old(*words: str | Path) -> int:
        program = [sys.executable, "-m", "trioraft", *words]
        return progress.run(program, cwd=checkout, env=environment(checkout)).returncode

    whole = tmp_path / "whole"
    with subprocess.Popen(
        command("tenants", tmp_path / "old"),
        env=environment(checkout),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as nodes:
        try:
            addresses = json.loads(progress.read_line(nodes))
            made = run("backup", addresses[3], whole, "--json")
            assert (made.code, len(made.document["groups"])) == (0, 5), made
            for address, part in zip(addresses, parts, strict=False):
                assert old("backup", address, part) == 0
        finally:
            nodes.kill()

    if len(parts) > 1:
        verified = run("backup", "--verify", parts[0], "--json")
        assert verified.code == 1
        [lacking] = verified.document["missing"]
        rejected = run("restore", parts[0], "--into", f"7={tmp_path / 'none'}")
        assert (rejected.code, f"it lacks group {lacking['name']!r}" in rejected.err) == (1, True)
    for name, files in (("from-whole", [whole]), ("from-parts", parts)):
        assert run("backup", "--verify", *files).code == 0
        assert run("restore", *files, "--cluster=new", f"--into=7={tmp_path / name}").code == 0
        assert trio.run(values_in, tmp_path / name) == {f"tenant-{n}": n + 1 for n in range(4)}
    assert old("restore", whole, "--into", f"1={tmp_path / 'by-old'}") == 0


def test_earlier_releases_reject_a_backup_with_a_cut(
    release: Callable[[str], Path], tmp_path: Path
) -> None:
    checkout, path, writer = release("3693013f"), tmp_path / "backup", BackupWriter()
    gaps, start = BackupGaps(is_cut=False), writer.begin(BackupHead("old", 1, 0, "cluster"))
    prefix = writer.prefix(gaps)
    path.write_bytes(prefix + start[len(prefix) :] + writer.finish(gaps))
    assert run("backup", "--verify", path).code == 0
    done = progress.run(
        [sys.executable, "-m", "trioraft", "restore", path, "--into", f"1={tmp_path / 'new'}"],
        cwd=checkout,
        env=environment(checkout),
        capture_output=True,
        text=True,
    )
    assert (done.returncode, "format version 4" in done.stderr) == (2, True), done.stderr
