"""Corrupts the files of a `Site`, and observes the repair."""

from __future__ import annotations

import random
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.disasters.site import Site, open_site
from trioraft.manager._manager_base import parts_of
from trioraft.manager.admin._health_checks import why_not_ready
from trioraft.manager.admin._report import node_report

VICTIM = 1
"""The node that `Site.run` connects to."""


@asynccontextmanager
async def cluster(
    path: Path, monkeypatch: pytest.MonkeyPatch, *names: str, count: int = 3, **placement: Any
) -> AsyncIterator[Site]:
    """Run a cluster with a group of three replicas for each name."""
    monkeypatch.setattr("trioraft.PlacementConfig", partial(trioraft.PlacementConfig, **placement))
    async with open_site(path, monkeypatch, count, random.Random(1)) as site:
        for name in names:
            await site.create(name, 3)
        await site.settle()
        yield site


async def until(condition: Callable[[], Any], seconds: float = 120) -> None:
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110  # virtual time
            await trio.sleep(0.25)


def flip(path: Path, offset: int) -> bytes:
    """Corrupt one byte, and return the file's new contents."""
    data = bytearray(path.read_bytes())
    data[offset] ^= 0xFF
    path.write_bytes(data)
    return bytes(data)


async def corrupt_snapshots(site: Site, group_id: int, *node_ids: int) -> bytes:
    """Stop nodes, and corrupt their snapshots of a group. Return the last corrupt file."""
    for node_id in node_ids:
        await site.up[node_id].get_group(group_id).snapshot()
    await trio.sleep(1)
    await site.stop(node_ids, crash=True)
    for node_id in node_ids:
        snapshots = Path(f"d{node_id}/group-{group_id}/snapshots").glob("*.snap")
        newest = max(snapshots, key=lambda each: int(each.name.partition("-")[0]))
        data = flip(newest, 80)
    return data


def batches(path: Path) -> list[tuple[int, set[int]]]:
    """Return the offset and the groups of each batch in a log file."""
    data, found = path.read_bytes(), []
    for match in re.finditer(b"TRIORBAT", data):
        start = match.start()
        count = int.from_bytes(data[start + 12 : start + 16], "little")
        ids = [data[start + 64 + 8 * each :][:8] for each in range(count)]
        found.append((start, {int.from_bytes(each, "little") for each in ids}))
    return found


def corrupt_batch(group_id: int, *, header: bool = False, log: str = "d1/wal") -> bytes:
    """Corrupt a batch that has only this group. A corrupt header could hide any group."""
    path = min(Path(log).glob("*.wal"))
    offset = [start for start, groups in batches(path) if groups == {group_id}][1]
    return flip(path, offset + (20 if header else 80))


def set_aside(node_id: int = VICTIM) -> list[bytes]:
    """Return the contents of the files that a node has set aside."""
    return [
        each.read_bytes() for each in Path(f"d{node_id}/set-aside").rglob("*") if each.is_file()
    ]


def problems(site: Site, node_id: int = VICTIM, key: str = "problems") -> dict[str, str]:
    found = node_report(parts_of(site.up[node_id]))[key]
    return {each["kind"]: f"{each['title']}: {each['text']}" for each in found}


def unready(site: Site, node_id: int = VICTIM) -> str | None:
    return why_not_ready(parts_of(site.up[node_id]))


def members(site: Site, group_id: int, at: int = 3) -> dict[int, trioraft.EntryId]:
    return site.up[at].get_group(group_id).status().replicas


async def repaired(site: Site, *names: str, node_id: int = VICTIM) -> None:
    """Wait until the node has no problem left, and check that it has every acknowledged write."""
    await until(lambda: "repaired" in problems(site, node_id, "notes"))
    await until(lambda: not problems(site, node_id) and unready(site, node_id) is None)
    for name in names:
        await site.write(name)
        await trio.sleep(2)
        group = site.up[node_id].get_group(site.ids[name])
        assert group.machine.lines == site.acknowledged[name]
        assert node_id in group.status().voters
