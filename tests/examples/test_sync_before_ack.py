"""A black-box test of P1 and CM-5: strace shows that a follower's sync completes before it sends
its acknowledgement.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest
import raft_multi_node
from launcher.ports import free_ports

from tests.support import progress
from trioraft import WireError
from trioraft.core import AppendEntries, AppendEntriesReply
from trioraft.wire import BodyKind, FrameReader, GroupMessage, body_kind, decode_messages

NODE = str(Path(raft_multi_node.__file__).resolve())
MARKER = "marked-write-of-this-test"
CALLS = {
    "thread": "recvfrom,sendto,pwrite64,fdatasync",
    "io_uring": "recvfrom,sendto,eventfd2,read,io_uring_enter",
}
# Runs the program as if io_uring were unavailable.
BY_A_THREAD = (
    "import os, runpy, sys; sys.modules['caio'] = None; del sys.argv[0]; "
    "sys.path[0] = os.path.dirname(sys.argv[0]); runpy.run_path(sys.argv[0], run_name='__main__')"
)


def start(
    node_id: int, ports: list[int], http: int, directory: Path, trace: Path, method: str
) -> subprocess.Popen[bytes]:
    peers = [
        argument
        for n, port in enumerate(ports, start=1)
        if n != node_id
        for argument in ("--peer", f"{n}=127.0.0.1:{port}")
    ]
    node = [
        NODE,
        "--node-id",
        str(node_id),
        "--port",
        str(ports[node_id - 1]),
        *peers,
        "--groups",
        "1",
    ]
    node += ["--http", str(http), "--data-dir", str(directory / f"node-{node_id}")]
    node = [sys.executable, *(["-c", BY_A_THREAD] if method == "thread" else []), *node]
    node = [
        "strace",
        "-f",
        "--seccomp-bpf",
        "-xx",
        "-s",
        "70000",
        "-e",
        f"trace={CALLS[method]}",
        "-o",
        str(trace),
        *node,
    ]
    return subprocess.Popen(node, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def end_traced(process: subprocess.Popen[bytes]) -> None:
    """Terminate the traced program, which also makes strace exit."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    for child in children:
        os.kill(int(child), signal.SIGTERM)


def put(port: int, key: str, value: str) -> bool:
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/groups/1/keys/{key}", data=value.encode(), method="PUT"
    )
    try:
        with urllib.request.urlopen(request, timeout=progress.IDLE_SECONDS):
            return True
    except (urllib.error.URLError, OSError):
        return False


class Call(NamedTuple):
    """A system call of the trace."""

    name: str
    data: bytes
    descriptor: int
    result: int


def calls_of(trace: str) -> list[Call]:
    """Return the traced calls in order of *completion*. Sends are ordered by their start."""
    found: list[Call] = []
    begun: dict[str, str] = {}
    for line in trace.splitlines():
        if " read(" in line[:20] and not line.endswith(" = 8"):
            continue  # a read of a source file; an eventfd read returns 8 bytes
        thread, _, text = line.partition(" ")
        text = text.strip()
        is_resumed, is_unfinished = text.startswith("<... "), text.endswith("<unfinished ...>")
        if is_resumed:
            text = begun.pop(thread, "") + text.partition(" resumed>")[2]
        name, _, arguments = text.partition("(")
        if is_unfinished and name != "sendto":
            begun[thread] = text.removesuffix("<unfinished ...>")
        elif (name and not is_resumed) or name != "sendto":
            data = bytes.fromhex("".join(re.findall(r"\\x([0-9a-f]{2})", text)))
            descriptor, result = re.match(r"\d+", arguments), re.search(r"= (-?\d+)[^=]*\Z", text)
            found.append(
                Call(
                    name,
                    data,
                    int(descriptor[0]) if descriptor else -1,
                    int(result[1]) if result else -1,
                )
            )
    return found


def messages(data: bytes) -> list[GroupMessage]:
    """Decode the messages in the data of one system call."""
    reader = FrameReader(16 << 20)
    found: list[GroupMessage] = []
    try:
        reader.feed(data)
        while (body := reader.next_frame()) is not None:
            if body_kind(body) is BodyKind.MESSAGES:
                found += [
                    message
                    for _, message in decode_messages(
                        body, 1, 2, payload_bytes_max=1 << 20
                    ).envelopes
                ]
    except WireError:
        pass  # a handshake, or the bytes of an HTTP client
    return found


def marked_index(data: bytes) -> int:
    """Return the index of the marked entry if these bytes append it, otherwise 0."""
    for message in messages(data):
        if isinstance(message, AppendEntries):
            for entry in message.entries:
                if MARKER.encode() in entry.payload:
                    return entry.index
    return 0


def acknowledges(data: bytes, index: int) -> bool:
    return any(
        isinstance(message, AppendEntriesReply) and not message.rejected and message.match >= index
        for message in messages(data)
    )


def is_synced_by_a_thread(calls: list[Call]) -> bool:
    """Whether the marked entry was written, and a sync completed after that."""
    names = [
        call.name if call.name != "pwrite64" or MARKER.encode() in call.data else ""
        for call in calls
    ]
    return "pwrite64" in names and "fdatasync" in names[names.index("pwrite64") :]


def operations_of_a_batch(process: subprocess.Popen[bytes]) -> int:
    """Return how many operations make a batch durable on a traced node: a write and a sync, or only
    a write if the log is open with `O_DSYNC`.
    """
    [node] = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    for link in Path(f"/proc/{node}/fd").iterdir():
        with suppress(FileNotFoundError):  # the node may close a connection meanwhile
            if link.readlink().suffix == ".wal":
                _, _, _, flags, *_ = Path(f"/proc/{node}/fdinfo/{link.name}").read_text().split()
                if int(flags, 8) & os.O_DSYNC:
                    return 1
    return 2


def is_synced_by_a_ring(before: list[Call], calls: list[Call], operations: int) -> bool:
    """Whether a batch's `operations` were submitted, and the kernel had signalled a completion for
    every submitted operation.
    """
    doorbells = {call.result for call in before if call.name == "eventfd2"}
    ended = sum(
        int.from_bytes(call.data, "little")
        for call in before + calls
        if call.name == "read" and call.descriptor in doorbells
    )
    handed_over = [call.result for call in before + calls if call.name == "io_uring_enter"]
    submissions = sum(call.name == "io_uring_enter" for call in calls)
    return submissions >= operations and ended >= sum(handed_over)


@pytest.mark.processes
@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
@pytest.mark.parametrize("method", ["io_uring", "thread"])
def test_CM_5_a_follower_syncs_before_it_acknowledges(tmp_path: Path, method: str) -> None:
    # io_uring may signal the eventfd for its last operation after the node has already seen the
    # completion, so the sync appears to finish too late. Retry: a node that does not wait for its
    # sync fails every time.
    early: list[str] = []
    for attempt in range(3):
        (directory := tmp_path / str(attempt)).mkdir()
        early = early_acknowledgements(directory, method)
        if not early:
            return
    pytest.fail(f"the acknowledgement left before the sync: {early}")


def early_acknowledgements(tmp_path: Path, method: str) -> list[str]:
    """Write one marked value, and return the system calls of each follower that acknowledged it
    before its sync completed.
    """
    early: list[str] = []
    *ports, http1, http2, http3 = free_ports(6)
    https = [http1, http2, http3]
    traces = [tmp_path / f"trace-{n}" for n in (1, 2, 3)]
    processes = [start(n, ports, https[n - 1], tmp_path, traces[n - 1], method) for n in (1, 2, 3)]
    try:
        progress.until(lambda: put(http1, "warm-up", "x"))
        assert put(http1, "key", MARKER)
        operations = max(map(operations_of_a_batch, processes))
    finally:
        for process in processes:
            end_traced(process)
        for process in processes:
            progress.wait(process)
    followers = 0
    for trace in traces:
        calls = calls_of(trace.read_text())
        received = next(
            (
                i
                for i, call in enumerate(calls)
                if call.name == "recvfrom" and marked_index(call.data)
            ),
            None,
        )
        if received is None:
            continue  # the leader
        index, before = marked_index(calls[received].data), calls[:received]
        after = calls[received:]
        told = next(
            (
                i
                for i, call in enumerate(after)
                if call.name == "sendto" and acknowledges(call.data, index)
            ),
            None,
        )
        if told is None:
            continue  # the slower follower was stopped before it responded
        is_synced = (
            is_synced_by_a_thread(after[:told])
            if method == "thread"
            else is_synced_by_a_ring(before, after[:told], operations)
        )
        if not is_synced:
            early.append(" ".join(call.name for call in after[: told + 1]))
        followers += 1
    assert followers >= 1
    return early
