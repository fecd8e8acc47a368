"""The benchmarks: state machines, arithmetic, and a tiny run of each scenario."""

from __future__ import annotations

import fcntl
import json
import select
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from benchmarks import cli, clients, groups, quic, tls, years
from benchmarks.child import Child, NodeDirectory
from benchmarks.load import SteadyLoad
from benchmarks.nodes import BenchNodes
from benchmarks.peers import Missing
from benchmarks.probe import Gap
from benchmarks.remote_clients import put_request
from benchmarks.state_machines import RECORD_BYTES, CountingMachine, GeneratedMachine, RingMachine
from kv_node.log_limits import LogLimits
from launcher.ports import free_ports

from tests.support import progress
from trioraft import ApplyContext, BusyError, StateMachine
from trioraft._types import GroupKey
from trioraft.core import Entry, EntryKind
from trioraft.wire import decode_value, encode_value, seal

BENCH = str(Path(__file__).resolve().parents[2] / "examples" / "bench.py")


def apply(machine: StateMachine, index: int, command: bytes) -> Any:
    return machine.apply(command, ApplyContext(group_id=1, index=index, term=1, node_id=1))


def through_bytes(records: Iterable[Any]) -> Iterator[Any]:
    """Round-trip records through the codec, as a snapshot file would."""
    return (decode_value(encode_value(record)) for record in records)


# --- state machines -------------------------------------------------------------------------------


def test_a_restored_counting_machine_continues_counting() -> None:
    machine, restored = CountingMachine(), CountingMachine()
    apply(machine, 1, b"x")
    apply(machine, 2, b"x")
    restored.restore(through_bytes(machine.snapshot()))
    assert apply(restored, 3, b"x") == 3


@pytest.mark.parametrize("commands", [0, 3, 1000, 2500])
def test_a_restored_ring_is_the_same_and_frozen(commands: int) -> None:
    machine, restored = RingMachine(1200), RingMachine(1)
    for index in range(commands):
        apply(machine, index, b"%d" % index)
    records = machine.snapshot()
    before = (machine.ring.slots.copy(), machine.ring.applied, machine.ring.checksum)
    apply(machine, commands, b"later")
    restored.restore(through_bytes(records))
    assert (restored.ring.slots, restored.ring.applied, restored.ring.checksum) == before
    apply(restored, commands, b"later")
    assert restored.ring == machine.ring


def test_a_ring_does_not_grow() -> None:
    machine = RingMachine(4)
    for index in range(10):
        apply(machine, index, b"%d" % index)
    assert sorted(machine.ring.slots) == [b"6", b"7", b"8", b"9"]


def test_a_generated_state_has_the_requested_size_and_is_verified_on_restore() -> None:
    machine, restored = GeneratedMachine(40), GeneratedMachine(0)
    apply(machine, 1, b"x")
    records = list(through_bytes(machine.snapshot()))
    assert sum(map(len, records[1:])) == 40 * RECORD_BYTES
    assert len(set(records[1:])) == 40
    restored.restore(iter(records))
    assert (restored.records, restored.applied) == (40, 1)
    swapped = [records[0], records[2], records[1], *records[3:]]
    for damaged in (swapped, records[:-1], [*records[:-1], bytes(RECORD_BYTES)]):
        with pytest.raises(ValueError, match="is corrupt|expected .* records, got"):
            GeneratedMachine(0).restore(iter(damaged))


# --- arithmetic -----------------------------------------------------------------------------------


def test_only_large_runs_use_the_default_log_limits() -> None:
    assert years.limits_for(5_000_000) == LogLimits()
    small = years.limits_for(200_000)
    assert (small.snapshot_entries, small.log_file_size) == (20_000, 3_520_000)


def test_a_proposal_of_the_years_scenario_stays_within_its_size_bound() -> None:
    payload = encode_value(bytes(years.COMMAND_BYTES))
    assert (
        len(seal(GroupKey(1), Entry(1 << 40, 1 << 20, EntryKind.COMMAND, payload)))
        <= years.ENTRY_BYTES_MAX
    )
    assert len(payload) <= years.SLOT_BYTES_MAX


@pytest.mark.real
def test_years_fails_if_the_full_load_outruns_the_third_node(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(years.Years, "run", lambda _: {"catch_up": {"under_full_load": False}})
    with pytest.raises(SystemExit, match="has not caught up after 120 s of the full load"):
        years.run_years(1000, tmp_path)


def test_samples_near_a_rollover_are_separated() -> None:
    samples = [(9.0, 0.1), (9.9, 0.2), (10.5, 0.3), (11.4, 0.5), (11.6, 0.4), (20.0, 12.0)]
    assert groups._split(samples, [10.0]) == ([0.2, 0.3, 0.5, 12.0], [0.1, 0.4])
    assert groups._split(samples, []) == ([], [0.1, 0.2, 0.3, 0.5, 0.4, 12.0])


def test_a_gap_is_the_longest_time_without_progress() -> None:
    counts = [0]
    gap = Gap(lambda: counts[-1])
    start = gap._since
    for moment, count in ((1.0, 1), (1.5, 2), (4.0, 2), (4.5, 3)):
        counts.append(count)
        gap.sample(start + moment)
    assert gap.take() == pytest.approx(3.0)
    assert gap.take() == 0.0


class Group:
    """Rejects every other proposal."""

    def __init__(self) -> None:
        self.asked = 0

    async def propose(self, command: bytes) -> None:
        self.asked += 1
        if self.asked % 2:
            raise BusyError("full")


class Manager:
    def __init__(self) -> None:
        self.group = Group()

    def get_group(self, group_id: int) -> Group:
        return self.group


async def test_a_steady_load_counts_acknowledgements_and_retries_rejections() -> None:
    manager: Any = Manager()
    load = SteadyLoad(manager, {"groups": [1], "clients": 3, "bytes": 8, "count": 10, "pause": 0})
    await load.run()
    report = load.progress()
    assert (report["acknowledged"], report["is_over"]) == (10, True)
    assert manager.group.asked == 10 + report["errors"]


@pytest.mark.parametrize(
    "arguments, text",
    [
        (["--scenario", "decades"], "invalid choice"),
        (["--proposals", "1"], "--proposals must be from"),
        (["--groups", "1"], "--groups must be from"),
        (["--bytes", "1"], "--bytes must be from"),
        (["--seconds", "0"], "--seconds must be from"),
        (["--scenario", "objects", "--rows", "all"], "invalid choice"),
        (["--before", "HEAD"], "need --scenario objects or --peers"),
    ],
)
def test_the_benchmark_rejects_invalid_arguments(
    arguments: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.parse_arguments(arguments)
    assert caught.value.code == 2
    assert text in capsys.readouterr().err


# --- tiny runs ------------------------------------------------------------------------------------


def run(*arguments: str) -> dict[str, Any]:
    command = [sys.executable, BENCH, *arguments, "--json"]
    ended = progress.run(command, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    result: dict[str, Any] = json.loads(ended.stdout.splitlines()[-1])
    return result


@pytest.mark.processes
def test_a_process_reports_its_memory_use() -> None:
    with Child("benchmarks.baseline", "--file", "/dev/null") as child:
        child.receive()
        child.reset_peak()
        memory = child.memory()
        assert 1_000_000 < memory.now <= memory.peak
        child.process.kill()


@pytest.mark.processes
def test_a_node_keeps_running_while_its_response_is_unread(tmp_path: Path) -> None:
    """Responses are read from one node at a time. A node that blocked meanwhile would make the
    writes of the others fail.
    """
    ports = free_ports(2)
    with BenchNodes([NodeDirectory(number, ports, tmp_path) for number in (1, 2)]) as nodes:
        for number in nodes.directories:
            nodes.start(number)
        leader = nodes.running[nodes.leader()]
        [follower] = [node for node in nodes.running.values() if node is not leader]
        # The response to these reads exceeds the pipe buffer.
        reads = {"groups": [1], "clients": 64, "level": "stale", "seconds": 0.3, "warm_up": 0}
        fcntl.fcntl(follower.process.stdout, fcntl.F_SETPIPE_SZ, 4096)

        def is_response_large() -> bool:
            follower.send({"do": "measure", **reads})
            assert select.select([follower.process.stdout], [], [])[0]
            leader.call("propose", group=1)
            return len(json.dumps(follower.receive())) > 4096

        with progress.kill_if_stalled(follower.process), progress.kill_if_stalled(leader.process):
            progress.until(is_response_large)  # a busy host may complete too few reads


@pytest.mark.processes
@pytest.mark.slow
def test_a_tiny_run_of_years(tmp_path: Path) -> None:
    result = run("--scenario", "years", "--proposals", "6000", "--data-dir", str(tmp_path))
    assert result["load"]["errors"] == 0
    assert result["catch_up"]["snapshots_received"] >= 1
    assert result["catch_up"]["under_full_load"]
    assert result["catch_up"]["states_equal"]
    assert result["restart"]["states_equal"]
    assert min(memory["peak"] for memory in result["memory_mb"].values()) > 1
    assert list(tmp_path.iterdir()) == []


@pytest.mark.processes
@pytest.mark.slow
def test_a_tiny_run_of_groups(tmp_path: Path) -> None:
    result = run("--scenario", "groups", "--groups", "50", "--data-dir", str(tmp_path))
    assert (result["roll_overs"] >= groups.ROLL_OVERS, result["errors"]) == (True, 0)
    assert result["longest_proposal_ms"]["at_roll_overs"] > 0
    assert result["log_files"] < groups.ROLL_OVERS
    assert result["restart"]["first_proposal_seconds"] > result["restart"]["serving_seconds"] > 0


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.time_limit(300)
def test_a_tiny_run_of_quic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "ROUNDS", 1)
    monkeypatch.setattr(quic, "SNAPSHOT_BYTES", 4 << 20)
    result = quic.run_quic(1, tmp_path)
    assert result["errors"] == 0
    assert all(result[load.name]["quic"]["per_second"] for load in quic.LOADS)
    assert all(result["targets"].values())


@pytest.mark.processes
@pytest.mark.slow
def test_a_tiny_run_of_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "ROUNDS", 1)
    result = tls.run_tls(1, tmp_path)
    assert result["errors"] == 0
    assert result["ratio"] == pytest.approx(
        result["tls_per_second"] / result["plain_per_second"], abs=0.01
    )


@pytest.mark.processes
@pytest.mark.slow
def test_a_tiny_run_of_clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clients, "ROUNDS", 1)
    monkeypatch.setattr(clients, "find_etcd", _find_nothing)
    result = clients.run_clients(1, tmp_path)
    inside, outside = (result["per_second"][name] for name in ("inside", "outside"))
    assert result["ratio"]["outside_to_inside"]["median"] == pytest.approx(
        outside["median"] / inside["median"], abs=0.01
    )
    assert outside["p50_ms"] > 0
    assert result["etcd"] == "skipped: there is no etcd"


def _find_nothing(_folder: Path) -> str:
    raise Missing("there is no etcd")


def test_an_etcd_put_is_encoded_as_protobuf() -> None:
    value = bytes(range(256)) * 2
    request = put_request(b"key", value)
    assert request[:5] == b"\x0a\x03key"  # field 1, 3 bytes
    assert request[5:8] == b"\x12\x80\x04"  # field 2, 512 bytes
    assert request[8:] == value


@pytest.mark.processes
@pytest.mark.slow
def test_a_tiny_run_of_snapshot(tmp_path: Path) -> None:
    result = run("--scenario", "snapshot", "--bytes", str(4 << 20), "--data-dir", str(tmp_path))
    assert result["records"] == 64
    for phase in (result["taken"], result["streamed"], result["restored"]):
        assert phase["seconds"] > 0
        assert phase["mb_per_second"] > 0
    assert set(result["targets"].values()) <= {True, False}
