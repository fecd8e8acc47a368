"""The node and the launcher as users run them: command lines, signals and real faults."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Self

import pytest
import raft_multi_node
from launcher import cli
from launcher.ports import free_ports, is_free

from tests.support import progress
from tests.support.compat.releases import LEVELS
from tests.support.compat.shared import checkout

EXAMPLES = Path(raft_multi_node.__file__).resolve().parent
NODE = str(EXAMPLES / "raft_multi_node.py")
CLUSTER = str(EXAMPLES / "cluster.py")

processes = pytest.mark.processes


def run(*command: str, **options: Any) -> subprocess.CompletedProcess[str]:
    return progress.run([sys.executable, *command], capture_output=True, text=True, **options)


# --- command lines --------------------------------------------------------------------------------


def test_the_command_of_the_documentation() -> None:
    options = raft_multi_node.parse_options(
        [
            "--node-id",
            "2",
            "--port",
            "5002",
            "--peer",
            "127.0.0.1:5001",
            "--peer",
            "127.0.0.1:5003",
            "--http",
            "8002",
        ]
    )
    assert {node_id: str(address) for node_id, address in options.nodes.items()} == {
        1: "127.0.0.1:5001",
        2: "127.0.0.1:5002",
        3: "127.0.0.1:5003",
    }
    assert options.data_dir == Path("raft-data/node-2")
    assert str(options.http) == "127.0.0.1:8002"


@pytest.mark.parametrize(
    "arguments, text",
    [
        (["--node-id", "2", "--port", "5001", "--peer", "127.0.0.1:5002"], "contradicts the order"),
        (["--node-id", "1", "--port", "5001", "--peer", "1=127.0.0.1:5002"], "given twice"),
        (["--node-id", "1", "--port", "5001", "--peer", "nonsense"], "HOST:PORT"),
        (["--node-id", "1", "--port", "0"], "--port must be from 1"),
        (["--node-id", "1", "--port", "5001", "--http", "70000"], "--http must be from 1"),
        (["--node-id", "1", "--port", "5001", "--groups", "0"], "--groups must be from 1"),
        (["--node-id", "1", "--port", "5001", "--replicas", "2"], "--replicas must be from 1 to 1"),
        (["--node-id", "1", "--port", "5001", "--host", "0.0.0.0"], "is a wildcard address"),
        (["--port", "5001"], "--node-id"),
    ],
)
def test_a_contradiction_is_an_error_on_stderr_with_status_2(
    arguments: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        raft_multi_node.parse_options(arguments)
    assert caught.value.code == 2
    assert text in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments, text",
    [
        (["--nodes", "0"], "--nodes must be from 1"),
        (["--clients", "0"], "--clients must be from 1"),
        (["--groups", "-1"], "--groups must be from 1"),
        (["--seconds", "nan"], "not a valid number of seconds"),
        (["--seconds", "-1"], "not a valid number of seconds"),
        (["--kill-every", "0"], "above 0"),
        (["--nodes", "2", "--kill-every", "5"], "at least 3 nodes"),
        (["--nodes", "1", "--stop-every", "5"], "at least 3 nodes"),
        (["--lag", "3999", "--snapshot-entries", "2000"], "at least twice --snapshot-entries"),
        (["--nodes", "1", "--lag", "4000", "--snapshot-entries", "2000"], "at least 3 nodes"),
        (["--churn", "--nodes", "4"], "at least 5 nodes"),
        (["--churn", "--lag", "4000", "--snapshot-entries", "2000"], "exclude each other"),
        (["--log-file-size", "1"], "max_log_file_size"),
        (["--snapshot-entries", "0"], "snapshot_entries"),
    ],
)
def test_the_launcher_rejects_invalid_arguments(
    arguments: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.parse_arguments(arguments)
    assert caught.value.code == 2
    assert text in capsys.readouterr().err


def test_initial_members_are_assigned_round_robin() -> None:
    peers = [word for number in (2, 3, 4, 5) for word in ("--peer", f"{number}=127.0.0.1:{number}")]
    options = raft_multi_node.parse_options(
        ["--node-id", "1", "--port", "1", *peers, "--replicas", "3"]
    )
    begun = [options.first_members(group_id) for group_id in range(1, 6)]
    assert begun[0] == [2, 3, 4]
    assert sorted(node_id for members in begun for node_id in members) == sorted(
        3 * [1, 2, 3, 4, 5]
    )
    everywhere = raft_multi_node.parse_options(["--node-id", "1", "--port", "1", *peers])
    assert sorted(everywhere.first_members(4)) == [1, 2, 3, 4, 5]


def test_with_churn_there_are_five_nodes_and_three_replicas() -> None:
    options, *_ = cli.parse_arguments(["--churn"])
    assert (options.nodes, options.replicas) == (5, 3)
    options, *_ = cli.parse_arguments([])
    assert (options.nodes, options.replicas) == (3, 3)


@pytest.mark.real
def test_free_ports_are_distinct_and_below_the_ephemeral_range() -> None:
    ports = free_ports(20)
    assert len(set(ports)) == 20
    assert all(is_free(port) for port in ports)
    assert max(ports) < 32768
    with socket.create_server(("127.0.0.1", ports[0])):
        assert not is_free(ports[0])


# --- one node -------------------------------------------------------------------------------------


@processes
def test_an_address_in_use_is_a_clear_error(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", free_ports(1)[0])) as other:
        port = other.getsockname()[1]
        ended = run(NODE, "--node-id", "1", "--port", str(port), "--data-dir", str(tmp_path / "n"))
    assert ended.returncode == raft_multi_node.EXIT_ADDRESS_IN_USE
    assert "error:" in ended.stderr
    assert "Traceback" not in ended.stderr


@processes
def test_a_foreign_directory_is_a_clear_error(tmp_path: Path) -> None:
    with node(tmp_path, 1) as first:
        first.wait_line("serves")
        second = run(
            NODE,
            "--node-id",
            "1",
            "--port",
            str(free_ports(1)[0]),
            "--data-dir",
            str(tmp_path / "node"),
        )
        assert second.returncode == raft_multi_node.EXIT_FAILED
        assert "error:" in second.stderr
        assert "Traceback" not in second.stderr
    other_id = run(
        NODE,
        "--node-id",
        "2",
        "--port",
        str(free_ports(1)[0]),
        "--data-dir",
        str(tmp_path / "node"),
    )
    assert other_id.returncode == raft_multi_node.EXIT_FAILED
    assert "error:" in other_id.stderr


class Running:
    """A subprocess with piped output, killed at the end of the `with` block."""

    def __init__(self, *command: str) -> None:
        self.log = ""
        self.process = subprocess.Popen(
            [sys.executable, *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def wait_log(self, is_done: Callable[[str], object]) -> None:
        """Read stderr until `is_done` accepts all of it so far."""
        with progress.kill_if_stalled(self.process):
            while not is_done(self.log):
                line = self.process.stderr.readline()
                assert line, f"it has ended too early: {self.log}"
                self.log += line

    def wait_line(self, text: str) -> None:
        self.wait_log(lambda log: text in log)


def node(tmp_path: Path, node_id: int, *more: str) -> Running:
    return Running(
        NODE,
        "--node-id",
        str(node_id),
        "--port",
        str(free_ports(1)[0]),
        "--data-dir",
        str(tmp_path / "node"),
        *more,
    )


@pytest.mark.real
@processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_shuts_a_node_down_cleanly(tmp_path: Path, number: signal.Signals) -> None:
    with node(tmp_path, 1) as running:
        running.wait_line("serves")
        running.process.send_signal(number)
        assert progress.wait(running.process) == 0


@processes
def test_the_end_of_a_watched_stdin_ends_a_node(tmp_path: Path) -> None:
    with node(tmp_path, 1, "--watch-stdin") as running:
        running.wait_line("serves")
        assert running.process.stdin is not None
        running.process.stdin.close()
        running.process.stdin = None
        assert progress.wait(running.process) == 0


# --- the cluster ----------------------------------------------------------------------------------


def nodes_of(data_dir: Path) -> list[int]:
    """Return the ids of the node processes that use a directory."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            words = (entry / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if any(word.startswith(str(data_dir).encode()) for word in words) and any(
            word.endswith(b"/raft_multi_node.py") for word in words
        ):
            found.append(int(entry.name))
    return found


@pytest.fixture
def no_nodes_left(tmp_path: Path) -> Iterator[None]:
    yield
    try:
        progress.until(lambda: not nodes_of(tmp_path))
    finally:
        for pid in nodes_of(tmp_path):
            os.kill(pid, signal.SIGKILL)


def run_cluster(
    directory: Path, *options: str, until: Callable[[str], object]
) -> subprocess.CompletedProcess[str]:
    """Run the load until the log shows enough work, however long that takes, and press Ctrl-C."""
    with Running(CLUSTER, *options, "--seconds=0", f"--data-dir={directory}", "--json") as running:
        running.wait_log(until)
        process = running.process
        process.send_signal(signal.SIGINT)
        with progress.kill_if_stalled(process):
            log, output = running.log + process.stderr.read(), process.stdout.read()
            return subprocess.CompletedProcess(process.args, process.wait(), output, log)


def acknowledged(log: str) -> list[int]:
    """Return the number of writes in each of the launcher's summaries."""
    return [int(count) for count in re.findall(r"(\d+) acknowledged,", log)]


def has_written(log: str, count: int = 50) -> bool:
    return any(each > count for each in acknowledged(log))


@processes
@pytest.mark.usefixtures("no_nodes_left")
@pytest.mark.parametrize("options", [(), pytest.param(["--quic"], marks=pytest.mark.slow)])
def test_a_cluster_survives_kill_9_and_a_stopped_node(tmp_path: Path, options: list[str]) -> None:
    # Only one node is out at a time. The kill is due between the first two stops.
    ended = run_cluster(
        tmp_path,
        *options,
        *("--stop-every=4", "--kill-every=7.5", "--groups=4", "--clients=8"),
        until=lambda log: "SIGCONT" in log and "is back" in log and has_written(log),
    )
    assert ended.returncode == 0, ended.stderr
    result = json.loads(ended.stdout.splitlines()[-1])
    wanted = {
        "acknowledged",
        "per_second",
        "lost",
        "duplicated",
        "unknown",
        "elections",
        "leaderless_groups",
        "longest_gap_seconds",
    }
    assert wanted | {"digests_equal", "syncs_per_node", "seconds"} <= set(result)
    assert result["ok"]
    assert result["digests_equal"]
    assert (result["lost"], result["duplicated"], result["leaderless_groups"]) == (0, 0, 0)
    assert result["acknowledged"] > 50
    assert result["kills"] >= 1
    assert result["stops"] >= 1
    assert result["elections"] >= 4
    assert sorted(result["syncs_per_node"]) == ["1", "2", "3"]
    assert min(result["syncs_per_node"].values()) > 0
    assert "killed (kill -9)" in ended.stderr
    assert "is back" in ended.stderr


@processes
@pytest.mark.slow
@pytest.mark.usefixtures("no_nodes_left")
@pytest.mark.parametrize("commit", LEVELS)
def test_a_cluster_is_upgraded_node_by_node_under_load(
    commit: str, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    data = tmp_path / "data"
    words = ["--seconds", "7", "--groups", "4", "--clients", "8", "--data-dir", str(data), "--json"]
    ended = run(CLUSTER, *words, "--upgrade-from", str(checkout(tmp_path_factory, commit)))
    assert ended.returncode == 0, ended.stderr
    result = json.loads(ended.stdout.splitlines()[-1])
    assert (result["upgrades"], result["lost"], result["failed_calls"]) == (3, 0, 0)
    assert result["acknowledged"] > 50


@processes
@pytest.mark.slow
@pytest.mark.usefixtures("no_nodes_left")
def test_a_cluster_survives_churn_of_members_leaders_and_groups(tmp_path: Path) -> None:
    def is_done(log: str) -> bool:
        actions = re.findall(r"group \d+: (?!.*(?:was rejected|unknown outcome)).* s\)", log)
        return len(actions) > 5 and log.count("is back") >= 2 and has_written(log)

    options = "--churn", "--kill-every=4", "--groups=3", "--clients=8"
    ended = run_cluster(tmp_path, *options, until=is_done)
    result = json.loads(ended.stdout.splitlines()[-1])
    # On a slow host, a run this short may not reach every kind of action.
    problems = [
        problem
        for problem in result["problems"]
        if not problem.startswith("these churn actions never succeeded")
    ]
    assert problems == [], ended.stderr
    assert result["digests_equal"]
    assert (
        result["lost"],
        result["duplicated"],
        result["phantom"],
        result["leaderless_groups"],
    ) == (0, 0, 0, 0)
    assert result["acknowledged"] > 50
    assert sum(result["churn"]["done"].values()) > 5
    assert sorted(result["directories"]) == ["1", "2", "3", "4", "5"]


@processes
@pytest.mark.slow
@pytest.mark.usefixtures("no_nodes_left")
def test_a_cluster_survives_a_power_cut_of_all_nodes_and_continues_on_its_directory(
    tmp_path: Path,
) -> None:
    common = "--groups=4", "--clients=8"
    first = run_cluster(
        tmp_path,
        *common,
        "--kill-all-at=1.5",
        until=lambda log: log.count("is back") == 3 and has_written(log),
    )
    assert first.returncode == 0, first.stderr
    result = json.loads(first.stdout)
    assert (result["ok"], result["kills"]) == (True, 3)
    again = run_cluster(tmp_path, *common, until=has_written)
    assert again.returncode == 0, again.stderr


@processes
@pytest.mark.slow
@pytest.mark.usefixtures("no_nodes_left")
def test_SN_15_a_node_that_was_down_for_long_catches_up_by_snapshot(
    tmp_path: Path,
) -> None:
    small = ["--log-file-size", "65536", "--snapshot-entries", "40", "--lag", "80"]

    def is_done(log: str) -> bool:
        """Whether the node has been back for enough writes to take snapshots too."""
        counts = acknowledged(log.partition("is back")[2])
        return bool(counts) and counts[-1] - counts[0] > 500

    ended = run_cluster(tmp_path, "--groups=3", "--clients=8", *small, until=is_done)
    assert ended.returncode == 0, ended.stderr
    result = json.loads(ended.stdout)
    assert (result["ok"], result["digests_equal"], result["lost"]) == (True, True, 0)
    directories, lagged = result["directories"], str(result["lagged_node"])
    assert directories[lagged]["snapshots_received"] >= 1
    for directory in directories.values():
        assert directory["snapshots_taken"] > 3
        assert directory["largest_bytes"] < result["directory_bound"]["total"]
    assert "down for 80 entries" in ended.stderr


@processes
@pytest.mark.slow
@pytest.mark.usefixtures("no_nodes_left")
def test_ctrl_c_ends_the_load_early_and_still_reads_back(tmp_path: Path) -> None:
    ended = run_cluster(tmp_path, "--groups=2", "--clients=4", until=has_written)
    assert ended.returncode == 0, ended.stderr
    result = json.loads(ended.stdout)
    assert result["ok"]
    assert result["acknowledged"] > 0


@pytest.mark.real
@processes
@pytest.mark.usefixtures("no_nodes_left")
def test_sigterm_ends_everything_at_once(tmp_path: Path) -> None:
    with Running(CLUSTER, "--seconds", "0", "--data-dir", str(tmp_path), "--json") as running:
        running.wait_line("elected")
        running.process.send_signal(signal.SIGTERM)
        progress.communicate(running.process)
        assert running.process.returncode == 128 + signal.SIGTERM


@processes
@pytest.mark.usefixtures("no_nodes_left")
@pytest.mark.skipif(
    sys.platform != "linux", reason="a stopped process can end with its parent only on Linux"
)
def test_a_killed_launcher_leaves_no_orphans_not_even_a_stopped_one(tmp_path: Path) -> None:
    with Running(
        CLUSTER, "--seconds", "0", "--stop-every", "0.5", "--data-dir", str(tmp_path), "--json"
    ) as running:
        running.wait_line("stopped (SIGSTOP)")
        assert len(nodes_of(tmp_path)) == 3
        running.process.kill()
        progress.wait(running.process)


@processes
def test_a_directory_of_another_cluster_size_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "ports.json").write_text(json.dumps({"replicas": 2, "ports": [1, 2, 3, 4]}))
    ended = run(CLUSTER, "--seconds", "1", "--data-dir", str(tmp_path), "--json")
    assert ended.returncode == 1
    assert "holds a cluster of 2 nodes" in ended.stderr
    assert "Traceback" not in ended.stderr
