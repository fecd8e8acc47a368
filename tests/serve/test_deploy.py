"""``trioraft serve`` restarts with a changed method body, after SIGTERM and after SIGKILL."""

import json
import re
from pathlib import Path

import pytest

import trioraft
from examples.launcher.ports import free_ports
from tests.support import progress
from tests.support.serve.kit import write
from tests.support.serve.processes import status_of  # `start` is a fixture
from trioraft.storage._replay_file import decode_records

pytestmark = pytest.mark.processes

BANK = """\
import os
import trioraft

class Account(trioraft.Replicated):
    def __init__(self):
        self.balance = 0

    @trioraft.command
    def receive(self, amount):
        if amount > int(os.environ["LIMIT"]):
            raise ValueError(amount)
        self.balance += amount
        return self.balance
"""


def recorded():
    [record] = decode_records(Path("data/replay.v1").read_bytes())[0].values()
    return record.through


def test_a_deploy_does_not_undo_a_payment(start):
    write(BANK, "bank.py")
    [port] = free_ports(1)
    write(f"""
        cluster_id = "test"
        node_id = 1
        nodes = {{1 = "127.0.0.1:{port}"}}
        data_dir = "data"
        http = "127.0.0.1:0"
        objects = ["bank:Account"]
    """)
    [*_, kind] = trioraft.load_config("node.toml").placement.objects

    def begin(limit, *flags):
        node = start("node.toml", *flags, LIMIT=str(limit))
        assert node.notified() == "READY=1"
        return node

    def connect(**options):
        return trioraft.blocking.connect([f"127.0.0.1:{port}"], cluster_id="test", **options)

    node = begin(1000)
    with connect() as cluster:
        assert cluster.create_group("account", kind, replicas=1).receive(900) == 900
    node.stop()

    node, before = begin(500), recorded()
    with connect() as cluster:
        assert cluster.open("account", kind).receive(400) == 1300
        progress.until(lambda: recorded() > before)  # it lags while the disk is slow
        node.process.kill()
    progress.wait(node.process)

    node = begin(100)
    url = node.logged("status page")["message"].split()[-1]
    with connect(patience=3) as cluster:
        with pytest.raises(trioraft.RaftError):
            cluster.open("account", kind).receive(1)
        record = node.logged("Account.receive()")
    assert record["level"] == "error"
    assert "VersionError" in json.dumps(record)
    assert status_of(url + "health/ready") == 503
    [setting] = re.findall(r"manager\.accept_replay_before=\S+", record["message"])
    node.stop()

    node = begin(100, "--set", setting)
    with connect() as cluster:
        assert cluster.open("account", kind).receive(1) == 901
    node.stop()
