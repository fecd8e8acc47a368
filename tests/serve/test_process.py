"""``trioraft serve`` as a process, with the test in the role of systemd."""

from __future__ import annotations

import json
import logging
import os
import select
import signal
import socket
import sys
from pathlib import Path

import pytest

import trioraft
from examples.launcher.ports import free_ports
from tests.support import ROOT, progress
from tests.support.certificates import Mint
from tests.support.serve.kit import ALONE, SHOP, write
from tests.support.serve.processes import status_of
from trioraft.serve._logs import JsonFormatter
from trioraft.serve._systemd import notify, watchdog_interval

pytestmark = pytest.mark.processes

TOKEN = "0123456789abcdef"


def test_a_node_under_systemd(start):
    write(SHOP, "shop.py")
    write(ALONE + 'http = "127.0.0.1:0"\nobjects = ["shop:Shop"]')
    low_limit = ["sh", "-c", 'ulimit -Sn 200 && exec "$@"', "sh"]
    node = start("node.toml", prefix=low_limit, WATCHDOG_USEC="400000", TRIORAFT_HTTP_TOKEN=TOKEN)
    assert [node.notified() for _ in range(3)] == ["READY=1", "WATCHDOG=1", "WATCHDOG=1"]
    if sys.platform == "linux":
        import resource

        assert resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE)[0] > 200
    url = node.logged("status page")["message"].split()[-1]
    assert [status_of(url + "metrics", token) for token in (None, TOKEN)] == [401, 200]
    record = node.logged("leader in term")
    assert (record["level"], record["node"], record["event"]) == ("info", 1, "RoleChanged")

    second = start("node.toml")
    assert second.logged(str(Path("data").absolute()))["level"] == "error"
    assert progress.wait(second.process) == 2

    node.process.send_signal(signal.SIGHUP)
    node.logged("no certificates to reload")
    while select.select([node.systemd], [], [], 0)[0]:
        assert node.notified() == "WATCHDOG=1"
    node.process.terminate()
    while (state := node.notified()) == "WATCHDOG=1":
        pass
    assert (state, progress.wait(node.process)) == ("STOPPING=1", 0)


@pytest.mark.slow
def test_a_node_stops_with_its_launcher(start):
    node = start(write(ALONE), "--watch-stdin")
    assert node.notified() == "READY=1"
    node.process.stdin.close()
    assert (node.notified(), progress.wait(node.process)) == ("STOPPING=1", 0)


@pytest.mark.slow
@pytest.mark.time_limit(300)
def test_a_cluster_with_tls_starts_one_by_one_and_drains(start, tmp_path):
    mint = Mint(tmp_path)
    for node_id in (1, 2, 3):
        mint.make(node_id).key.parent.rename(f"tls-{node_id}")
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    write(SHOP, "shop.py")
    write(f"""
        cluster_id = "test"
        nodes = {{1 = "{addresses[0]}", 2 = "{addresses[1]}", 3 = "{addresses[2]}"}}
        data_dir = "data-{{node_id}}"
        tls_dir = "tls-{{node_id}}"
        objects = ["shop:Shop"]
        clients.app.may = ["read", "operate", "query", "command"]
        manager.election_timeout = "3s"
    """)
    [*_, shop_class] = trioraft.load_config("node.toml", overrides={"node_id": 1}).placement.objects

    nodes = {}

    def begin(node_id):
        nodes[node_id] = start("node.toml", TRIORAFT_NODE_ID=str(node_id))
        assert nodes[node_id].notified() == "READY=1"

    for node_id in (1, 2, 3):
        begin(node_id)
    with trioraft.blocking.connect(addresses, cluster_id="test", tls=mint.make("app")) as cluster:
        shop = cluster.create_group("shop", shop_class)
        [group] = cluster.list_groups()
        assert shop.sell() == 1
        stops = 0
        for node_id in (1, 2, 3):
            nodes[node_id].process.terminate()
            records = [json.loads(line) for line in nodes[node_id].process.stderr]
            assert progress.wait(nodes[node_id].process) == 0
            roles = [each["message"] for each in records if each.get("group") == group.id]
            assert not roles or "leader in term" not in roles[-1], "it stopped as the leader"
            stops += any("leader in term" in each for each in roles)
            assert shop.sell() == node_id + 1
            begin(node_id)
        assert stops

    nodes[1].process.send_signal(signal.SIGHUP)
    nodes[1].logged("reloaded the certificates")
    Path("tls-1/key.pem").write_text("garbage")
    nodes[1].process.send_signal(signal.SIGHUP)
    assert nodes[1].logged("keeping the current certificates")["level"] == "error"
    nodes[1].stop()


def test_a_record_is_one_line_of_json():
    text = 'a\nb\x1b[2J"\u2028\udc80'
    error = ValueError(text)
    record = logging.LogRecord(
        "app", logging.ERROR, "", 0, "%s", (text,), (ValueError, error, None)
    )
    line = JsonFormatter(7).format(record)
    assert line.isascii()
    assert line.isprintable()
    fields = json.loads(line)
    assert (fields["message"], fields["exception"]) == (text, f"ValueError: {text}")


def test_the_watchdog_of_another_process_is_ignored(monkeypatch):
    monkeypatch.setenv("WATCHDOG_USEC", "10000000")
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()))
    assert watchdog_interval() == 5
    monkeypatch.setenv("WATCHDOG_PID", str(os.getppid()))
    assert watchdog_interval() is None


def test_a_missing_notification_socket_is_only_logged(monkeypatch, caplog):
    monkeypatch.setenv("NOTIFY_SOCKET", "missing")
    notify("READY=1")
    assert "cannot send READY=1" in caplog.text


@pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets")
def test_an_abstract_notification_socket(monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")  # the kernel picks an abstract name
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + systemd.getsockname()[1:].decode())
        notify("READY=1")
        assert progress.receive(systemd) == b"READY=1"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("platform", "status", "text"), [("darwin", 0, "has stopped"), ("win32", 2, "use WSL")]
)
def test_simulated_platforms(start, platform, status, text):
    paths = os.pathsep.join([str(ROOT / "tests/platforms/site"), str(ROOT)])
    node = start(write(ALONE), "--watch-stdin", PRETEND_PLATFORM=platform, PYTHONPATH=paths)
    node.process.stdin.close()
    assert text in node.process.stderr.read().decode()
    assert progress.wait(node.process) == status
