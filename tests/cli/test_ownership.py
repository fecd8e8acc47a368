"""What root writes in a data directory belongs to the directory's owner."""

import os
import random
import signal
import subprocess
import sys

import pytest

from tests.support.cli.kit import make_rich_directory, run
from tests.support.disasters.site import open_site
from trioraft import StorageError
from trioraft.storage import FileStorage, Renewal, WalStorage

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")

USER = 1234, 5678
RECOVER = "--as-only-voter", "--yes"


def give(path):
    for each in (path, *path.rglob("*")):
        os.lchown(each, *USER)
    return path


def owners(path):
    return {(each.lstat().st_uid, each.lstat().st_gid) for each in (path, *path.rglob("*"))}


@pytest.fixture
def node(tmp_path):
    return give(make_rich_directory(tmp_path / "node"))


@pytest.mark.parametrize("kind", [WalStorage, FileStorage])
def test_recover_and_its_new_nodes(tmp_path, kind):
    node = give(make_rich_directory(tmp_path / "node", kind))
    assert run("recover", node, *RECOVER, "--new-node", f"2={tmp_path}/new/2").code == 0
    assert owners(node) == owners(tmp_path / "new") == {USER}


async def test_restore_and_the_recovery_of_named_groups(tmp_path, monkeypatch, seed):
    async with open_site(tmp_path, monkeypatch, 3, random.Random(seed)) as site:
        await site.create("j", 3)
        await site.run("backup file")
        await site.stop([1, 2, 3])
        for name in ("empty", "parent", "d1"):
            (tmp_path / name).mkdir(exist_ok=True)
            give(tmp_path / name)
        assert (await site.run("restore file --into 1=parent/x 2=d2")).code != 0
        assert not (tmp_path / "parent/x").exists()
        assert (await site.run("restore file --into 1=empty 2=parent/a/b 3=own")).code == 0
        assert (await site.run("recover d1 --as-only-voter --yes")).code == 0
    assert [owners(tmp_path / name) for name in ("empty", "parent", "d1")] == [{USER}] * 3
    assert (tmp_path / "own").stat().st_uid == 0


def test_a_failure_half_way(node, monkeypatch):
    async def fail(*_, **__):
        raise StorageError("full", "here", "no space")

    monkeypatch.setattr(Renewal, "forget_stores", fail)
    assert run("recover", node, *RECOVER).code == 2
    assert owners(node) == {USER}


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_signal_half_way(node, number):
    script = (
        "import signal, trioraft.cli, trioraft.storage as storage\n"
        f"storage.Renewal.forget_stores = lambda *_, **__: signal.raise_signal({int(number)})\n"
        "trioraft.cli.main()"
    )
    words = [sys.executable, "-c", script, "recover", node, *RECOVER]
    assert subprocess.run(words, check=False, timeout=300).returncode == -number
    if number == signal.SIGKILL:
        assert run("recover", node, *RECOVER).code == 0
    assert owners(node) == {USER}


def test_other_files_of_root_are_not_given_away(node, tmp_path):
    (outside := tmp_path / "outside").mkdir()
    for path in (outside / "a", outside / "b", node / "key.pem"):
        path.touch()
    (node / "link").symlink_to(outside)
    (node / "set-aside").mkdir()
    (node / "set-aside/hard").hardlink_to(outside / "b")
    assert run("recover", node, *RECOVER).code == 0
    assert USER not in owners(outside) | owners(node / "key.pem")


def test_root_gives_nothing_away_through_a_link(node, tmp_path):
    (node / "wal").symlink_to((node / "wal").rename(tmp_path / "outside"))
    (tmp_path / "outside/key.pem").touch()
    ran = run("recover", node, *RECOVER)
    assert (ran.code, "to user 1234 with `chown`" in ran.err) == (0, True)
    assert USER not in owners(tmp_path / "outside/key.pem")


def test_root_does_not_empty_an_unfinished_directory_through_a_link(node, tmp_path):
    (tmp_path / "new/unfinished").mkdir(parents=True)
    (tmp_path / "new/unfinished/new-directory").write_text("begun: earlier")
    (tmp_path / "new/link").symlink_to(node)
    assert run("recover", node, *RECOVER, "--new-node", f"2={give(tmp_path / 'new')}").code == 1
    assert (node / "node.toml").exists()
