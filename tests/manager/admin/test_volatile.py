"""A data directory on tmpfs gets a warning, unless its data is declared disposable."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import trioraft
from trioraft.manager import node_report, why_not_ready
from trioraft.manager.admin import _volatile


@pytest.mark.parametrize(
    "kind, allowed, warns",
    [("tmpfs", "", True), ("ramfs", "0", True), ("tmpfs", "1", False), ("ext4", "", False)],
)
async def test_a_data_directory_in_memory(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    kind: str,
    allowed: str,
    warns: bool,
) -> None:
    device, mounts = tmp_path.stat().st_dev, tmp_path / "mountinfo"
    mounts.write_text(
        "20 1 0:999999 / /run rw - tmpfs tmpfs rw\n"
        f"21 1 {os.major(device)}:{os.minor(device)} / /data rw shared:1 - {kind} none rw\n"
    )
    monkeypatch.setattr(_volatile, "MOUNTS", mounts)
    monkeypatch.setenv(_volatile.ALLOW_TMPFS, allowed)
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="test",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=str(tmp_path / "data"))),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
    ) as manager:
        assert [each["kind"] for each in node_report(manager)["problems"]] == ["tmpfs"] * warns
        assert (f"{tmp_path}/data is on {kind}" in caplog.text) == warns
        assert why_not_ready(manager) is None
