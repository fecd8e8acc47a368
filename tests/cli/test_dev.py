"""`trioraft dev`."""

from __future__ import annotations

import os
import pty
import re
import signal
import socket
import subprocess
import urllib.request
from pathlib import Path

import pytest

from examples.launcher.ports import free_ports
from tests.support import ROOT, progress
from tests.support.dev_cluster import open_terminal
from tests.support.progress import until
from trioraft._discovery import DevCluster, announce, discover
from trioraft.cli import main
from trioraft.cli._dev import _plan

pytestmark = pytest.mark.processes


@pytest.fixture
def terminal(tmp_path, monkeypatch):
    with open_terminal(tmp_path) as terminal:
        monkeypatch.setenv("TRIORAFT_DEV_FILE", terminal.environment["TRIORAFT_DEV_FILE"])
        yield terminal


def state(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return None


def is_running(pid):
    """An orphan stays a zombie in a container whose first process does not reap it."""
    return state(pid) not in (None, "Z")


def test_in_a_terminal_enter_restarts_a_node_and_ctrl_c_leaves_nothing(terminal, capsys):
    terminal.environment["TRIORAFT_DATA_DIR"] = terminal.environment["TRIORAFT_QUOTA"] = "other"
    keyboard, tty = pty.openpty()
    with os.fdopen(keyboard, "wb", buffering=0) as keys, os.fdopen(tty, "rb") as stdin:
        dev = terminal.start("-m", "trioraft", "dev", "--port=0", "--nodes=1", stdin=stdin)
        banner = ""
        while "connect()" not in banner:
            banner += dev.stdout.readline() or pytest.fail(banner)
        ((url, pid),) = re.findall(r"^ +1 +127.0.0.1:\d+ +(http\S+) +(\d+)$", banner, re.MULTILINE)
        with urllib.request.urlopen(url, timeout=progress.IDLE_SECONDS) as page:
            assert b"<html" in page.read()
        assert main(["put", "greeting", "hello"]) == 0

        os.kill(int(pid), signal.SIGKILL)
        assert dev.stdout.readline() == "\n"
        assert dev.stdout.readline().startswith("Node 1 was killed by signal 9; 0 of 1 node")
        keys.write(b"\n")
        (pid,) = re.findall(r"Restarted node 1 with pid (\d+)", dev.stdout.readline())
        until(lambda: main(["get", "greeting"]) == 0)
        assert capsys.readouterr().out.endswith("hello\n")

        os.kill(int(pid), signal.SIGSTOP)
        dev.send_signal(signal.SIGINT)
        assert progress.wait(dev) == 0
    assert not is_running(pid)
    assert list((terminal.directory / "tmp").iterdir()) == []
    assert discover().source == "default"


@pytest.mark.parametrize("platform", ["darwin", pytest.param("", marks=pytest.mark.slow)])
def test_no_node_outlives_a_killed_command(terminal, platform):
    if platform:
        terminal.environment["PYTHONPATH"] += f":{ROOT / 'tests/platforms/site'}"
        terminal.environment["PRETEND_PLATFORM"] = platform
    dev = terminal.dev("--nodes=1")
    assert is_running(dev.nodes[1]["pid"])
    assert discover().addresses == (dev.nodes[1]["address"],)
    dev.process.kill()
    until(lambda: not is_running(dev.nodes[1]["pid"]))
    assert discover().source == "default"


HUNG = """
import pathlib, time, trioraft

class Hung(trioraft.Replicated):
    @trioraft.command
    def spin(self):
        pathlib.Path("spinning").touch()
        while True:
            time.sleep(1)
"""


@pytest.mark.slow
def test_a_hung_and_paused_node_does_not_outlive_a_killed_command(terminal):
    (terminal.directory / "hung.py").write_text(HUNG)
    dev = terminal.dev("--nodes=1", "--objects=hung:Hung")
    terminal.trioraft("create-group", "hung", "Hung", "--replicas=1")
    terminal.start("-m", "trioraft", "call", "hung", "spin")
    until((terminal.directory / "spinning").exists)
    pid = dev.nodes[1]["pid"]
    os.kill(pid, signal.SIGSTOP)
    until(lambda: state(pid) == "T")
    dev.process.kill()
    until(lambda: not is_running(pid))


@pytest.mark.slow
def test_data_survives_on_other_ports_and_a_signal_restarts_nodes(terminal):
    dev = terminal.dev("--nodes=4", "--data-dir=data")
    terminal.trioraft("put", "greeting", "hello")
    dev.process.terminate()
    assert progress.wait(dev.process) == 0

    again = terminal.dev("--data-dir=data")
    assert len(again.nodes) == 4
    assert again.ready["cluster"] == dev.ready["cluster"]
    for node_id in (1, 2):
        os.kill(again.nodes[node_id]["pid"], signal.SIGKILL)
        assert again.expect("exited")["node"] == node_id
    again.process.send_signal(signal.SIGUSR1)
    assert [again.expect("restarted")["node"] for _ in range(2)] == [1, 2]
    assert terminal.trioraft("get", "greeting") == "hello\n"


@pytest.mark.slow
def test_a_node_that_cannot_start_stops_the_cluster_and_says_why(terminal):
    terminal.dev("--nodes=1", "--data-dir=data")
    terminal.environment["TRIORAFT_DEV_FILE"] += "2"
    second = terminal.start(
        "-m", "trioraft", "dev", "--port=0", "--data-dir=data", stderr=subprocess.PIPE
    )
    output, errors = progress.communicate(second)
    assert (second.returncode, output) == (2, "")
    assert re.search(r"node 1 \| .*another node", errors)
    terminal.trioraft("put", "greeting", "hello", "--node", discover().addresses[0])


def rejection(capsys, *arguments):
    assert main(["dev", "--port=0", *map(str, arguments)]) == 2
    return capsys.readouterr().err


def test_mistakes_are_rejected_before_anything_is_written(terminal, tmp_path, capsys):
    data = tmp_path / "data"
    assert "no_such_module" in rejection(capsys, "--data-dir", data, "--objects=no_such_module:X")
    with announce(DevCluster("dev", ("127.0.0.1:1",), 77)):
        assert "already running (pid 77" in rejection(capsys, "--data-dir", data)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert f"port {port} is not" in rejection(capsys, "--data-dir", data, "--port", port)
    assert not data.exists()


def test_a_directory_that_does_not_fit_is_rejected(terminal, tmp_path, capsys):
    data = tmp_path / "data"
    _plan.make_plan(data, 5, 0, []).save()
    assert "a cluster of 5 nodes: omit --nodes" in rejection(
        capsys, "--data-dir", data, "--nodes=3"
    )
    (manifest,) = data.iterdir()
    assert "Not a directory" in rejection(capsys, "--data-dir", manifest)
    manifest.write_text("{")
    assert "corrupt" in rejection(capsys, "--data-dir", data)
    manifest.unlink()
    (data / "node-1").mkdir()
    assert "did not create" in rejection(capsys, "--data-dir", data)


def test_the_usual_ports_are_used_only_if_all_are_free(tmp_path, monkeypatch):
    port, page_port = free_ports(2)
    monkeypatch.setattr(_plan, "_FIRST_PORT", port)
    monkeypatch.setattr(_plan, "_FIRST_PAGE_PORT", page_port)
    assert _plan.make_plan(tmp_path, 1, None, []).addresses == {1: f"127.0.0.1:{port}"}
    with socket.create_server(("127.0.0.1", page_port)):
        plan = _plan.make_plan(tmp_path, 1, None, [])
    assert plan.addresses != {1: f"127.0.0.1:{port}"}
    assert plan.pages != {1: f"127.0.0.1:{page_port}"}
