"""A group that cannot be snapshotted does not prevent the backup of the others, and is never lost
silently. A backup overwrites no other file.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

import trioraft
from tests.support.cli.nodes import Box, command, open_node

pytestmark = pytest.mark.real


async def test_the_other_groups_are_copied_and_the_gap_is_visible(tmp_path: Path) -> None:
    path, into = tmp_path / "backup", f"1={tmp_path / 'new'}"
    async with open_node("set", "good", "stop", "good") as (manager, address):
        made = await command("backup", address, path, "--json")
        assert made.code == 1
        assert [each["group"] for each in made.document["groups"]] == [2, 4]
        assert [each["group"] for each in made.document["missing"]] == [1, 3]
        assert "group 1 is not in the backup" in made.err
        assert path.read_bytes()[8] == 2  # older releases reject this version
        rejected = await command("restore", path, "--into", into)
        assert rejected.code == 1
        assert "incomplete: it lacks groups 1 and 3" in rejected.err
        assert not (tmp_path / "new").exists()
        restored = await command("restore", path, "--into", into, "--group", "2", "--group", "4")
        assert restored.code == 0
        # As if the command had been killed before the rename, and the causes removed since.
        path.rename(tmp_path / "backup.part")
        await manager.open(1, Box).put("good")
        await manager.remove_group(3, force=True)
        assert (await command("backup", address, path)).code == 0
    assert path.read_bytes()[8] == 1
    restored = await command("restore", path, "--into", f"1={tmp_path / 'all'}", "--json")
    assert sorted(each["group"] for each in restored.document["groups"]) == [1, 2, 4]


@pytest.mark.parametrize("link", [os.link, os.symlink])
async def test_a_backup_does_not_write_through_a_link(tmp_path: Path, link: Any) -> None:
    async with open_node("good") as (_, address):
        assert (await command("backup", address, tmp_path / "old")).code == 0
        link(tmp_path / "old", tmp_path / "new.part")
        (tmp_path / "dangling").symlink_to("nowhere")
        assert "this is a link" in (await command("backup", address, tmp_path / "new")).err
        assert "already exists" in (await command("backup", address, tmp_path / "dangling")).err


async def test_mark_ready() -> None:
    async with open_node() as (manager, address):
        manager._parts.hosting.startup.not_opened(1, KeyError())
        assert trioraft.manager.why_not_ready(manager) is not None
        ran = await command("mark-ready", "--node", address)
        assert (ran.code, ran.out.splitlines()[-1]) == (0, "node 1 is ready")
        assert "catching up" in ran.out
        assert "fence" not in ran.out
        assert trioraft.manager.why_not_ready(manager) is None
