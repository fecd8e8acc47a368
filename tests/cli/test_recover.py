"""``trioraft recover``: its plan, its safety checks, and the recovered node."""

from __future__ import annotations

import io
import queue
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.cli.kit import G1, G2, THREE, begin, live, made_of, make_node, run, state_of
from tests.support.storage.kit import entries
from trioraft import Replicated, StorageConfig, WalStorage, command
from trioraft._types import EntryId
from trioraft.cli import _output
from trioraft.core import Configuration, HardState
from trioraft.storage import FileStorage, PeerRecord
from trioraft.transport import Identity, RpcServer, RpcServerConfig
from trioraft.wire import Settings, encode_value

pytestmark = pytest.mark.usefixtures("crashes")

ALONE = ("--as-only-voter", "--yes")


def test_the_plan_reports_what_may_be_lost(tmp_path: Path) -> None:
    home = make_node(tmp_path / "1", 1, made_of((1, 3), (4, 2)), commit=4)
    before = state_of(home)
    ran = run("recover", home, "--as-only-voter", "--dry-run")
    assert (ran.code, ran.err) == (0, "")
    assert (
        "group g1: lost its majority, log up to 5@4; known to be committed up to 4; entries 5 to 5"
        " may never have been acknowledged, but will be committed; any entries after 5@4"
        " on other nodes are lost"
    ) in ran.out
    assert "nodes 2 and 3: not probed, because no address is known; pass --address 2=" in ran.out
    assert "old replicas of these groups on nodes 2 and 3 never run again" in ran.out
    after = state_of(home)
    assert {path: after[path].content for path in after if not path.endswith("lock")} == {
        path: before[path].content for path in before if not path.endswith("lock")
    }


def test_nothing_changes_without_confirmation(tmp_path: Path) -> None:
    home = make_node(tmp_path / "1", 1, made_of((1, 3)))
    before = state_of(home)
    ran = run("recover", home, "--as-only-voter")
    assert ran.code == 1
    assert "nothing was changed: there is no terminal for confirmation, so pass --yes" in ran.err
    assert state_of(home) == before


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_the_operator_is_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = make_node(tmp_path / "1", 1, made_of((1, 3)))
    before = state_of(home)
    monkeypatch.setattr("sys.stdin", Terminal("n\n"))
    ran = run("recover", home, "--as-only-voter")
    assert ran.code == 1
    assert "Re-create 1 group with node 1 as the only member? [y/N]" in ran.err
    assert state_of(home) == before
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    assert run("recover", home, "--as-only-voter").code == 0
    assert state_of(home) != before


def test_the_prompt_clears_the_progress_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With ``--json``, nothing else is printed between the progress and the question."""
    monkeypatch.setattr("sys.stdin", Terminal("n\n"))
    monkeypatch.setattr(_output.progress, "_width", 3)
    assert not _output.confirm("Begin?")
    assert capsys.readouterr().err == "\r   \rBegin? [y/N] "


@pytest.mark.parametrize("kind", [WalStorage, FileStorage])
def test_a_node_becomes_the_only_member(tmp_path: Path, kind: Any) -> None:
    home = make_node(
        tmp_path / "1",
        1,
        made_of((1, 3), (4, 2)),
        commit=4,
        snapshot=EntryId(1, 2),
        start=EntryId(1, 2),
        kind=kind,
    )
    ran = run("recover", home, *ALONE)
    assert (ran.code, ran.err) == (0, "")
    assert "1 group recovered. Next:\n  1. Start node 1 as before." in ran.out
    assert f"trioraft recover {home} --new-node 2=NEW-DIRECTORY-2 3=NEW-DIRECTORY-3" in ran.out
    document = run("inspect", home, "--json").document["groups"][0]
    assert document["incarnation"] >= 1 << 31
    assert document["configurations"][-1]["voters"] == [1]
    assert run("fsck", home).code == 0
    again = run("recover", home, *ALONE, "--json")
    assert again.code == 0
    assert [group["verdict"] for group in again.document["groups"]] == ["done"]
    assert run("inspect", home, "--json").document["groups"][0] == document


def test_the_most_up_to_date_log_is_used_from_any_directory(tmp_path: Path) -> None:
    home = make_node(tmp_path / "1", 1, made_of((1, 5)), commit=2)
    five = Configuration.bootstrap((1, 2, 3, 4, 5))
    home = make_node(tmp_path / "one", 1, made_of((1, 5)), commit=2, begun_with=five)
    other = make_node(tmp_path / "two", 2, made_of((1, 3), (2, 1)), commit=4, begun_with=five)
    before = state_of(other)
    ran = run("recover", home, other, *ALONE, "--token-floor", "0")
    assert ran.code == 0, ran
    assert "log up to 4@2 of node 2" in ran.out
    group = run("inspect", home, "--json").document["groups"][0]
    assert group["last"] == {"index": 4, "term": 2}
    assert before.keys() <= state_of(other).keys()
    [joining] = run("inspect", other, "--json").document["groups"]
    assert (joining["incarnation"], joining["awaits_number"]) == (group["incarnation"], True)
    for base_dir, last in ((home, {"index": 5, "term": 1}), (other, group["last"])):
        [kept] = base_dir.glob("set-aside/*.backup")
        new = f"{base_dir}-restored"
        assert run("restore", kept, f"--into=1={new}", "--token-floor=0").code == 0
        assert run("inspect", new, "--json").document["groups"][0]["last"] == last
        assert run("fsck", base_dir).code == 0


def test_a_learner_is_enough_to_recover_from(tmp_path: Path) -> None:
    members = Configuration((2,), learners=(1,), founders=(2,))
    home = make_node(tmp_path / "1", 1, made_of((1, 3)), begun_with=members)
    ran = run("recover", home, *ALONE)
    assert "trioraft change-members 1 --voters 1,2\n" in ran.out
    [group] = run("inspect", home, "--json").document["groups"]
    assert group["configurations"][-1]["voters"] == [1]


def test_a_majority_of_directories_needs_no_recovery(tmp_path: Path) -> None:
    homes = [make_node(tmp_path / str(number), number, made_of((1, 3))) for number in (1, 2)]
    before = [state_of(home) for home in homes]
    ran = run("recover", *homes, *ALONE)
    assert ran.code == 1
    assert "UNCHANGED, log up to 3@1; nodes 1 and 2 are a majority: start them" in ran.out
    assert [state_of(home) for home in homes] == before
    assert run("recover", *homes, *ALONE, "--force").code == 0


class _Node:
    """The minimal node interface that `RpcServer` needs."""

    def __init__(self, node_id: int, cluster_id: str) -> None:
        self.identity = Identity(cluster_id, node_id, "ab" * 16, 1, Settings())
        self.receiver: Any = None
        self.service = self

    async def call(self, *_arguments: Any) -> Any:
        raise NotImplementedError


@contextmanager
def answering(node_id: int, cluster_id: str = "demo") -> Iterator[str]:
    """Run a node's listener in a thread, because the command runs its own event loop."""
    ready: queue.Queue[tuple[str, trio.CancelScope, Any]] = queue.Queue()

    async def serve() -> None:
        async with trio.open_nursery() as nursery:
            server = RpcServer(RpcServerConfig(bind_addr="127.0.0.1:0"), _Node(node_id, cluster_id))
            [address] = await nursery.start(server.serve)
            ready.put((address, nursery.cancel_scope, trio.lowlevel.current_trio_token()))

    thread = threading.Thread(target=trio.run, args=(serve,))
    thread.start()
    address, scope, token = ready.get(timeout=20)
    try:
        yield address
    finally:
        token.run_sync_soon(scope.cancel)
        thread.join(20)


@pytest.mark.real
def test_recovery_is_rejected_while_a_majority_responds(tmp_path: Path) -> None:
    home = make_node(tmp_path / "1", 1, made_of((1, 3)))
    with answering(2) as address:
        ran = run("recover", home, *ALONE, "--address", f"2={address}")
        assert ran.code == 1
        assert "nodes 1 and 2 are a majority: start them, and nothing is lost" in ran.out
        assert f"node 2 is alive: node 2 responds at {address}" in ran.out
        assert run("inspect", home, "--json").document["groups"][0]["incarnation"] == 1
        ran = run("recover", home, *ALONE, "--address", f"2={address}", "--force")
        assert ran.code == 0
        assert "Stop node 2 (still running), and repeat" in ran.out


@pytest.mark.real
def test_only_groups_without_a_majority_are_recreated(tmp_path: Path) -> None:
    """In a large cluster, only some groups lose their majority."""

    async def life(storage: trioraft.MultiRaftStorage) -> None:
        for key, members in ((G1, (1, 2, 3)), (G2, (1, 4, 5))):
            group = await begin(storage, 1, key, Configuration.bootstrap(members))
            await group.write_and_wait(*entries(key, 1, 4), state=HardState(7, 1))
        for node_id in (2, 4):
            await storage.remember_peer(PeerRecord(node_id, "ab" * 16))

    home = tmp_path / "1"
    live(WalStorage(StorageConfig(base_dir=home)), 1, life)
    with answering(2) as address:
        ran = run("recover", home, *ALONE, "--address", f"2={address}")
    assert ran.code == 0
    assert "group g1: UNCHANGED" in ran.out
    assert "group g2: lost its majority" in ran.out
    assert "To replace nodes 4 and 5, create new directories" in ran.out
    document = run("inspect", home, "--json").document
    left, anew = document["groups"]
    assert (left["incarnation"], left["term"], left["vote"]) == (1, 7, 1)
    assert anew["incarnation"] >= 1 << 31
    stores = {peer["node_id"]: peer["store_id"] for peer in document["peers"]}
    assert (stores[2], stores[4]) == ("ab" * 16, None)


class Ledger(trioraft.StateMachine):
    """A state machine that persists its own state."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def apply(self, command: Any, context: trioraft.ApplyContext) -> None:
        with self.path.open("a") as file:
            file.write(f"{context.index}\n")

    def stored_index(self) -> int:
        return int(self.path.read_text().split()[-1])


def test_a_persistent_state_machine_resumes_after_recovery(tmp_path: Path) -> None:
    payload = encode_value("a command")
    home = make_node(tmp_path / "1", 1, made_of((1, 5), payload=payload), commit=3)
    ledger = Ledger(tmp_path / "ledger")
    ledger.path.write_text("1\n2\n3\n")
    assert run("recover", home, *ALONE).code == 0

    async def work() -> None:
        with trio.fail_after(30):
            async with trioraft.open_manager(
                node_id=1,
                cluster_id="demo",
                storage=WalStorage(StorageConfig(base_dir=home)),
                transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
            ) as manager:
                group = await manager.add_group(1, ledger, members={1, 2, 3})
                await group.propose("another")

    trio.run(work)
    *indexes, last = map(int, ledger.path.read_text().split())
    assert indexes == [1, 2, 3, 4, 5]
    assert last > 5


@pytest.mark.real
def test_a_listener_that_fails_the_handshake_may_be_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A TLS node does not respond to a plaintext handshake, so a silent listener may be a node. A
    node of another cluster does not count.
    """
    home = make_node(tmp_path / "1", 1, made_of((1, 3)))
    with answering(2, "another") as address:
        plan = run("recover", home, "--as-only-voter", "--dry-run", "--address", f"2={address}")
        assert (plan.code, "node 2: no response" in plan.out) == (0, True)
    monkeypatch.setattr("trioraft.cli._recover.PROBE_TIMEOUT", 1.0)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        address = f"127.0.0.1:{mute.getsockname()[1]}"
        ran = run("recover", home, *ALONE, "--address", f"2={address}")
        assert ran.code == 1
        assert f"something listens at {address}, but the handshake failed (timeout)" in ran.out


def test_a_powered_off_host_counts_as_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A powered-off host does not reject the connection, so the probe times out."""

    async def dial(*_: object) -> trio.abc.Stream:
        await trio.sleep_forever()

    monkeypatch.setattr("trioraft.client._connection._open_stream", dial)
    monkeypatch.setattr("trioraft.cli._recover.PROBE_TIMEOUT", 0.1)
    home = make_node(tmp_path / "1", 1, made_of((1, 3)))
    ran = run(
        "recover", home, *ALONE, "--address", "2=10.0.0.2:5001", "--address", "3=10.0.0.3:5001"
    )
    assert (ran.code, ran.err) == (0, "")
    assert "nodes 2 and 3: no response" in ran.out


def test_new_nodes_get_their_own_directories(tmp_path: Path) -> None:
    home = make_node(tmp_path / "1", 1, made_of((1, 3)))
    two, three = tmp_path / "2", tmp_path / "3"
    early = run("recover", home, "--new-node", f"2={two}")
    assert early.code == 1
    assert early.err.index("#replaced-disks") < early.err.index("with --as-only-voter")
    assert not two.exists()
    assert run("recover", home, *ALONE, "--new-node", f"2={two}", f"3={three}").code == 0
    documents = [run("inspect", each, "--json").document for each in (home, two, three)]
    assert [document["node"]["node_id"] for document in documents] == [1, 2, 3]
    assert len({document["node"]["store_id"] for document in documents}) == 3
    assert len({document["groups"][0]["incarnation"] for document in documents}) == 1
    assert [document["groups"][0]["awaits_number"] for document in documents] == [False, True, True]
    again = run("recover", home, "--new-node", f"2={two}")
    assert again.code == 2
    assert "this is the directory of a node" in again.err


def test_bad_input_is_rejected_with_advice(tmp_path: Path) -> None:
    home = make_node(tmp_path / "1", 1, made_of((1, 3)))
    alien = make_node(tmp_path / "2", 2, made_of((1, 3)), cluster_id="alien")
    (tmp_path / "empty").mkdir()
    before = state_of(home)
    for arguments, code, text in (
        ((home,), 2, "pass --as-only-voter, or --new-node"),
        ((home, alien, *ALONE), 1, "belongs to cluster 'alien'"),
        ((home, *ALONE, "--group", "9"), 1, "there is no group 9"),
        ((tmp_path / "empty", *ALONE), 2, "not a node's directory"),
        ((home, *ALONE, "--address", "2"), 2, "'2' is not NODE=..."),
        ((home, *ALONE, "--address", "2=nowhere"), 2, "nowhere"),
        ((home, *ALONE, "--address", "2=h:1", "--certificates", "/none"), 2, "/none"),
        ((home, "--new-node", "2=x", "2=y"), 2, "each directory once"),
        ((home, *ALONE, "--new-node", "2=x", "3=x"), 2, "each directory once"),
        ((home, "--new-node", f"1={tmp_path / 'x'}"), 1, "list only the others"),
    ):
        ran = run("recover", *arguments)
        assert ran.code == code, ran
        assert text in ran.err
        assert "Traceback" not in ran.err
    assert state_of(home) == before


class Notes(Replicated):
    def __init__(self) -> None:
        self.notes: list[str] = []

    @command
    def add(self, note: str) -> list[str]:
        self.notes.append(note)
        return list(self.notes)


@asynccontextmanager
async def node(
    base_dir: Path, node_id: int, network: trioraft.MemoryNetwork
) -> AsyncIterator[tuple[Notes, trioraft.RaftGroup]]:
    async with trioraft.open_manager(
        node_id=node_id,
        cluster_id="demo",
        storage=WalStorage(StorageConfig(base_dir=base_dir / str(node_id))),
        transport=trioraft.MemoryTransport(network),
        addresses={each: f"127.0.0.1:{5000 + each}" for each in (1, 2, 3)},
        config=trioraft.MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5),
    ) as manager:
        notes = Notes()
        yield notes, await manager.add_group(1, notes, members={1, 2, 3})


@pytest.mark.real
def test_the_application_runs_unchanged_after_recovery(tmp_path: Path) -> None:
    """Two of three disks are lost. The unchanged application continues on one node, and then on
    three again.
    """

    async def three(first: str) -> list[str]:
        network = trioraft.MemoryNetwork()
        with trio.fail_after(30):
            async with (
                node(tmp_path, 1, network) as (_, group),
                node(tmp_path, 2, network),
                node(tmp_path, 3, network) as (third, _),
            ):
                if group.key.is_drawn:
                    assert group.status().voters == {1}
                    await group.change_membership(voters={1, 2, 3})
                return await third.add(first)

    async def one(note: str) -> list[str]:
        with trio.fail_after(30):
            async with node(tmp_path, 1, trioraft.MemoryNetwork()) as (notes, _):
                return await notes.add(note)

    assert trio.run(three, "before") == ["before"]
    for lost in ("2", "3"):
        (tmp_path / lost).rename(tmp_path / f"lost-{lost}")
    assert run("recover", tmp_path / "1", *ALONE).code == 0
    assert trio.run(one, "alone") == ["before", "alone"]
    new = [f"{number}={tmp_path / str(number)}" for number in (2, 3)]
    assert run("recover", tmp_path / "1", "--new-node", *new).code == 0
    assert trio.run(three, "together") == ["before", "alone", "together"]


def test_the_old_and_the_recovered_group_stay_isolated(tmp_path: Path) -> None:
    """A lost node returns with its old directory, and no entries flow in either direction."""
    home = make_node(tmp_path / "1", 1, made_of((1, 3)), begun_with=THREE)
    old = make_node(tmp_path / "2", 2, made_of((1, 3), (9, 4)), begun_with=THREE)
    assert run("recover", home, *ALONE).code == 0

    class Numbers(trioraft.StateMachine):
        def __init__(self) -> None:
            self.count = 0

        def apply(self, command: Any, context: Any) -> int:
            self.count += 1
            return self.count

    told: list[tuple[int, trioraft.Event]] = []

    class Ear(trioraft.Instrument):
        def __init__(self, node_id: int) -> None:
            self.node_id = node_id

        def on_event(self, event: trioraft.Event) -> None:
            told.append((self.node_id, event))

    async def meet() -> tuple[int, int]:
        network = trioraft.MemoryNetwork()
        with trio.fail_after(30):
            async with (
                trioraft.open_manager(
                    node_id=1,
                    cluster_id="demo",
                    storage=WalStorage(StorageConfig(base_dir=home)),
                    transport=trioraft.MemoryTransport(network),
                    addresses={1: "127.0.0.1:1", 2: "127.0.0.1:2"},
                    machine_factory=lambda _: Numbers(),
                    instruments=[Ear(1)],
                ) as one,
                trioraft.open_manager(
                    node_id=2,
                    cluster_id="demo",
                    storage=WalStorage(StorageConfig(base_dir=old)),
                    transport=trioraft.MemoryTransport(network),
                    addresses={1: "127.0.0.1:1", 2: "127.0.0.1:2"},
                    machine_factory=lambda _: Numbers(),
                ) as two,
            ):
                group, other = one.get_group(1), two.get_group(1)
                assert group.key != other.key == G1
                await group.wait_leader()
                await trio.sleep(3)
                return group.status().term, other.status().last_index

    term, last = trio.run(meet)
    assert term < 9
    assert last == 7
    [warning] = [event for _, event in told if isinstance(event, trioraft.ReplicaMismatch)]
    assert (warning.group_id, warning.node_id) == (1, 2)
    assert "node 2 has this group from before its forced recovery or restore" in warning.text
