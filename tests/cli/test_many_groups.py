"""The time, the work and the progress line of a backup of many small groups."""

from __future__ import annotations

import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from tests.support.cli.cluster_backups import restored, running, tenants
from trioraft.cli._backup import _copier, _part_file
from trioraft.cli._output import progress
from trioraft.manager import DIRECTORY

GROUPS = 8


@pytest.mark.parametrize("is_small", [True, False])
async def test_only_small_groups_are_requested_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_small: bool
) -> None:
    requested = dict[int, float]()

    async def delay(_: int, group_id: int) -> None:
        if group_id != DIRECTORY and group_id not in requested:
            requested[group_id] = trio.current_time()
            await trio.sleep(0.2)

    if not is_small:
        monkeypatch.setattr(_copier, "PIECE_BYTES", 16)
    async with running((1, 2, 3)) as nodes:
        await tenants(nodes, GROUPS)
        nodes.on_piece = delay
        assert (await nodes.back_up(tmp_path / "backup")).is_complete
    rounds = round((max(requested.values()) - min(requested.values())) / 0.2)
    assert rounds == (1 if is_small else GROUPS - 1)


async def test_each_group_takes_one_write_and_is_counted_on_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys
) -> None:
    monkeypatch.setattr(_part_file, "_write", write := Mock(wraps=_part_file._write))
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(progress, "_width", 0)
    async with running((1, 2, 3)) as nodes:
        values = await tenants(nodes, 3)
        outcome = await nodes.back_up(tmp_path / "backup")
    assert write.call_count == len(outcome.copies) + 3  # the header, its update and the trailer
    async with restored([tmp_path / "backup"], (1, 2, 3)) as nodes:
        assert await nodes.values() == values
    shown = capsys.readouterr()
    assert not shown.out
    for number in 1, 2, 3:
        assert f"copying group {number} of 3" in shown.err
        assert f"node 2: restoring group {number} of 3" in shown.err
