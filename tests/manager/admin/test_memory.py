"""Status warns when the process nears a limit on its memory."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support import progress
from tests.support.web.kit import open_node
from trioraft.manager import node_report
from trioraft.manager.admin import _memory

MIB = 1 << 20


def write_host(
    root: Path, *, own: int, available: int = 8000, cgroup: str = "", mounts: str = ""
) -> None:
    """Write the files of a host with 10,000 MiB, in the format of proc(5)."""
    (root / "self").mkdir(exist_ok=True)
    (root / "self/status").write_text(f"Name:\tpython\nRssAnon:\t{own << 10:8} kB\n")
    (root / "meminfo").write_text(
        f"MemTotal:       {10_000 << 10} kB\nMemAvailable:   {available << 10} kB\n"
    )
    (root / "self/cgroup").write_text(cgroup)
    (root / "self/mountinfo").write_text(mounts)


@pytest.fixture
def proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(_memory, "PROC", tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("own", "available", "is_near"),
    [(7900, 2000, False), (8100, 1800, True), (100, 1000, False), (100, 400, True)],
)
async def test_physical_memory(proc: Path, own: int, available: int, is_near: bool) -> None:
    write_host(proc, own=own, available=available)
    async with open_node() as manager:
        title = node_report(manager)["headline"]["title"]
        assert title == ("Node 1 is running out of memory" if is_near else "All is well")
        write_host(proc, own=100)
        assert node_report(manager)["is_well"]


@pytest.mark.parametrize(
    ("cgroup", "mount", "limited"),
    [
        ("0::/\n", "/ {} rw - cgroup2 cgroup2 rw", ""),
        ("0::/pod/app\n", "/ {} rw shared:4 - cgroup2 cgroup2 rw,nsdelegate", "pod"),
        ("4:memory:/pod/app\n0::/\n", "/ {} rw - cgroup cgroup rw,memory", "pod/app"),
        ("4:cpu,memory:/docker/ab\n", "/docker/ab {} ro - cgroup cgroup rw,cpu,memory", ""),
    ],
)
def test_cgroups(proc: Path, cgroup: str, mount: str, limited: str) -> None:
    mounts = f"40 36 0:36 {mount.format(proc / 'cgroup')}\n"
    directory = proc / "cgroup" / limited
    directory.mkdir(parents=True)
    limit, usage, prefix, endless = (
        ("memory.max", "memory.current", "", "max")
        if "cgroup2" in mount
        else ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_", "9223372036854771712")
    )

    def shortage(own: int, size: object = 1000 * MIB) -> str | None:
        write_host(proc, own=own, cgroup=cgroup, mounts=mounts)
        (directory / limit).write_text(f"{size}\n")
        (directory / usage).write_text(f"{999 * MIB}\n")  # the page cache fills the rest
        cache = (999 - own) * MIB // 2
        stat = f"{prefix}active_file {cache}\n{prefix}inactive_file {cache}\n"
        (directory / "memory.stat").write_text(stat)
        return _memory.find_shortage()

    assert shortage(790) is None
    assert str(shortage(810)).startswith("810 of 1,000 MiB are in use (cgroup limit)")
    assert shortage(810, endless) is None


def test_missing_files_mean_no_limit(proc: Path) -> None:
    assert _memory.read_limits() == []


PROGRAM = """
import resource, sys
from trioraft.manager.admin._memory import find_shortage

resource.setrlimit(getattr(resource, sys.argv[1]), (400 << 20, 400 << 20))
held, warned_at = [], None
try:
    while True:
        if warned_at is None and sys.argv[1] in (find_shortage() or ""):
            warned_at = len(held)
        held.append(bytes(4 << 20))
except MemoryError:
    count = len(held)
    held.clear()
print(4 * (count - warned_at))
"""


@pytest.mark.parametrize("name", ["RLIMIT_AS", "RLIMIT_DATA"])
@pytest.mark.processes
def test_the_warning_comes_a_fifth_before_the_kernel_rejects_memory(name: str) -> None:
    done = progress.run([sys.executable, "-c", PROGRAM, name], capture_output=True, check=True)
    assert 68 <= int(done.stdout) <= 84
