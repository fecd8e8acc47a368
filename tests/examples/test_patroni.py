"""Real PostgreSQL failovers with examples/patroni_dcs/, whose README says how to run them."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import time
from pathlib import Path

import pytest

pytest.importorskip("patroni", reason="needs the dependency group `patroni`")
pytest.importorskip("psycopg2", reason="needs the dependency group `patroni`")

from patroni.postgresql.mpp import Null

import trioraft
from examples.patroni_dcs.dcs import Trioraft
from tests.support import progress
from tests.support.examples.patroni_cluster import MEMBERS, NODES, PatroniCluster, find_postgres
from trioraft.objects import Map

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.time_limit(180)]

PREFIX = "/service/demo/"
LEADER = PREFIX + "leader"


@pytest.fixture
def cluster():
    if (programs := find_postgres()) is None:
        pytest.skip("needs PostgreSQL's server programs, such as initdb, on PATH")
    if os.geteuid() == 0 and not shutil.which("setpriv"):
        pytest.skip("root needs setpriv, from util-linux, to run PostgreSQL as another user")
    with tempfile.TemporaryDirectory() as home:  # other users cannot enter `tmp_path`
        cluster = PatroniCluster(Path(home), programs)
        try:
            yield cluster
        finally:
            cluster.crash(*cluster.processes)
            for log in sorted(cluster.home.glob("*.log")):
                print(f"--- {log.name}\n{log.read_text()}")


@pytest.fixture
def keys(cluster):
    """Start all processes, with pg1 as the primary, and yield Patroni's map."""
    cluster.start(*NODES)
    with trioraft.blocking.connect([*cluster.nodes.values()], cluster_id="test", wait=60) as client:
        keys = client.create_group("patroni", Map)
        cluster.start("pg1")
        progress.until(lambda: keys.get(LEADER) == "pg1")
        assert cluster.sql("pg1", "CREATE TABLE notes (id serial, text text)") == []
        cluster.start("pg2")
        wait_for_standby(cluster, keys, "pg2")
        write(cluster, "pg1", "first")
        yield keys


def wait_for_standby(cluster, keys, name):
    def is_synchronous():
        primary, sync = cluster.primary(), json.loads(keys.get(PREFIX + "sync") or "{}")
        if primary in (None, name) or sync.get("sync_standby") != name:
            return False
        return cluster.sql(primary, "SELECT sync_state FROM pg_stat_replication") == ["sync"]

    progress.until(is_synchronous)


def write(cluster, name, text):
    """Wait until a member is the primary, add a row there, and return all rows."""
    progress.until(lambda: cluster.primary() == name)
    assert cluster.sql(name, f"INSERT INTO notes (text) VALUES ('{text}')") == []
    return cluster.sql(name, "SELECT text FROM notes ORDER BY id")


def raft_leader(cluster):
    return cluster.trioraft("members", "patroni")["leader"]


def test_failover_rejoin_and_switchover(cluster, keys):
    cluster.crash("pg1", raft_leader(cluster))
    assert write(cluster, "pg2", "second") == ["first", "second"]

    cluster.start("pg1")
    wait_for_standby(cluster, keys, "pg1")
    listed = json.loads(cluster.patronictl("list", "--format=json"))
    assert {row["Member"]: row["Role"] for row in listed} == {
        "pg1": "Sync Standby",
        "pg2": "Leader",
    }
    cluster.patronictl("switchover", "--force", "--candidate=pg1")
    assert write(cluster, "pg1", "third") == ["first", "second", "third"]

    wait_for_standby(cluster, keys, "pg2")
    cluster.processes["pg1"].terminate()
    assert progress.wait(cluster.processes["pg1"]) == 0
    assert keys.get(LEADER) != "pg1"
    assert write(cluster, "pg2", "fourth") == ["first", "second", "third", "fourth"]
    assert [name for name in MEMBERS if "report it as a BUG" in cluster.log(name)] == []


def test_failover_with_a_wrong_clock_on_the_raft_leader(cluster, keys):
    held, node = keys.find(LEADER), raft_leader(cluster)
    cluster.set_clock_ahead(node)
    cycles = keys.watch(PREFIX + "members/pg1")
    for _ in range(5):
        next(cycles)
        assert (keys.find(LEADER), cluster.primary()) == (held, "pg1")
    assert f"clock of node {node} is" in json.dumps(cluster.trioraft("status"))

    cluster.crash("pg1")
    expiry = time.monotonic() + keys.remaining_ttl(LEADER)
    assert write(cluster, "pg2", "second") == ["first", "second"]
    assert time.monotonic() > expiry - 1
    assert raft_leader(cluster) == node


def test_failover_after_a_full_outage(cluster, keys):
    cluster.crash(*NODES)
    progress.until(lambda: cluster.sql("pg1", "SELECT pg_is_in_recovery()") == [True])
    assert cluster.primary() is None
    cluster.start(*NODES)
    primary = progress.until(cluster.primary)
    (standby,) = set(MEMBERS) - {primary}
    wait_for_standby(cluster, keys, standby)
    assert write(cluster, primary, "second") == ["first", "second"]

    # Now all hosts fail. The primary is lost, and the standby is back before trioraft.
    cluster.crash(*NODES, *MEMBERS)
    seen = len(cluster.log(standby))
    cluster.start(standby)
    progress.until(lambda: "Can not get cluster from dcs" in cluster.log(standby)[seen:])
    cluster.start(*NODES)
    assert write(cluster, standby, "third") == ["first", "second", "third"]


def test_members_that_race_cannot_both_win(raft_server, monkeypatch):
    server = raft_server()
    keys = server.client.create_group("patroni", Map)
    monkeypatch.setattr(trioraft.blocking, "connect", lambda: server.client)
    config = {"scope": "demo", "ttl": 600, "patronictl": True}
    one, two = (Trioraft(config | {"name": name}, Null()) for name in MEMBERS)
    assert (one.initialize(), two.initialize()) == (True, False)
    assert (one.acquire_leader_lock(), two.acquire_leader_lock()) == (True, False)
    stale = one.get_cluster()
    assert (one.update_leader(stale, None), two.update_leader(stale, None)) == (True, False)

    server.advance(601)
    assert two.acquire_leader_lock()
    assert not one.update_leader(stale, None)
    assert not one.delete_leader(stale.leader)
    assert keys.get(LEADER) == "pg2"

    version = one.write_sync_state("pg1", ["pg2"], 0).version
    assert two.write_sync_state("pg2", [], 0, version) is not None
    assert one.write_sync_state("pg1", [], 0, version) is None

    keys.put("/service/demo2/leader", "other")
    assert two.delete_cluster()
    assert [key for key, _, _ in keys.scan()[0]] == ["/service/demo2/leader"]
