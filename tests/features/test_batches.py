"""Each call in a client's batch keeps its outcome and its rights."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

import trioraft
from tests.support.certificates import Mint
from tests.support.client.kit import Balancer, connect
from tests.support.client.sockets import manager
from tests.support.manager.cluster import running_cluster
from tests.support.replicated.batches import Board, gather, running
from trioraft import GroupConfig, NotAllowedError, OutcomeUnknownError, RaftError, Rights, step
from trioraft.client import _connection
from trioraft.manager.service._admitter import Admitter
from trioraft.objects import Map
from trioraft.replicated import Call, _batches, calls_of
from trioraft.sessions import Session, decode_batch
from trioraft.transport import open_stream

LEASES = GroupConfig(lease_reads=True)


class Leased(Board):
    @trioraft.query(level="lease")
    def share(self, among: int) -> int:
        return 600 // among

    @trioraft.query(level="lease")
    def awaited(self, key: int) -> int:
        if key not in self.notes:
            raise trioraft.NotYet(str(key))
        return self.notes[key]


@pytest.fixture
def batches(monkeypatch):
    """The sizes of the batches of commands and queries that have reached a replica."""
    sizes, admit, questions_in = [], Admitter.batch, _batches.questions_in

    def count_commands(admitter, group, command):
        sizes.append(len(decode_batch(command)))
        return admit(admitter, group, command)

    def count_queries(arguments):
        sizes.append(len(arguments["calls"]))
        return questions_in(arguments)

    monkeypatch.setattr(Admitter, "batch", count_commands)
    monkeypatch.setattr(_batches, "questions_in", count_queries)
    monkeypatch.setattr(_batches, "_QUERY_SECONDS", 60)
    return sizes


@asynccontextmanager
async def leased(**options):
    with trio.fail_after(120):
        async with running_cluster(machine=Leased, group_config=LEASES, **options) as cluster:
            await (await cluster.leader()).group().machine.pin(0)
            await trio.sleep(2)
            yield cluster


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RaftError("a relay has failed"), OutcomeUnknownError),
        (trioraft.ResultError("too large"), OutcomeUnknownError),
        (KeyError("a bug"), OutcomeUnknownError),
        (trioraft.VersionError("no batches"), NotAllowedError),
        (NotAllowedError("no right"), NotAllowedError),
    ],
)
async def test_only_a_rejected_batch_has_certainly_not_run(error, expected):
    class Sender:
        def retry(self, attempt):
            return attempt()

        async def send(self, payload, token):
            token.fail(error)

        async def ask(self, payload):
            await trio.lowlevel.checkpoint()
            raise NotAllowedError("no right")

    session = Session(1, 1, encode=lambda _: b"call", retries=Sender(), batch_bytes=lambda: 1000)
    with trio.fail_after(60):
        kinds = [*map(type, await gather(session.propose, [Call("pin", 1, {})] * 5))]
    kinds.remove(NotAllowedError)  # the first call is sent alone
    assert kinds == [expected] * 4


@pytest.mark.parametrize("is_direct", [True, False])
async def test_lease_reads_share_a_request(batches, is_direct):
    async with leased() as cluster:
        balancer = Balancer(cluster, (await cluster.leader()).node_id % 3 + 1)
        async with connect(cluster) if is_direct else balancer.connect() as client:
            board = client.open(1, Leased)
            await board.share(1)
            failure, *results = await gather(board.share, range(200))
            assert type(failure) is trioraft.QueryFailedError
            assert results == [600 // among for among in range(1, 200)]
            assert sorted(batches) == [71, 128]
            assert await gather(board.share, [1, 2]) == [600, 300]


async def test_lease_reads_outlive_the_caller_that_sent_them(batches):
    async with leased() as cluster, connect(cluster) as client:
        board, timeouts = client.open(1, Leased), [9, 9, 9, 0, 9]
        await board.share(1)

        async def share(among):
            with trio.move_on_after(timeouts.pop()):
                return await board.share(among)

        assert (await gather(share, [2] * 5)).count(300) == 4
        assert batches == [4]


async def test_lease_reads_end_with_their_client():
    async def read(board):
        assert all(isinstance(each, RaftError) for each in await gather(board.share, [1] * 5))

    async with leased() as cluster, trio.open_nursery() as nursery, connect(cluster) as client:
        await (board := client.open(1, Leased)).share(1)
        nursery.start_soon(read, board)
        for _ in range(3):
            await trio.lowlevel.checkpoint()


async def test_lease_reads_wait_for_a_lock_and_for_their_condition(batches):
    async with running(Leased, groups=2, config=LEASES) as cluster:
        first, second, member = cluster.open(1), cluster.open(2), calls_of(cluster.on(1, 2))
        await first.pin(0)
        await second.pin(0)
        await member.caller.submit(member.group, Call("trioraft/hold", 1, {"id": 1, "seconds": 4}))

        async def expect():
            assert await gather(first.awaited, [1] * 5) == [await first.get(1)] * 5

        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect)
            await trio.sleep(0.5)
            nursery.start_soon(cluster.atomically, step(first.pin, 1), step(second.pin, 1))
            await trio.sleep(1)
            started = trio.current_time()
            assert await gather(first.share, [2] * 10) == [300] * 10
            assert trio.current_time() > started + 1
        assert max(batches) >= 9


@pytest.mark.real
@pytest.mark.parametrize("contact", [1, 2], ids=["relayed", "direct"])
async def test_each_call_needs_its_right(tmp_path, monkeypatch, batches, contact):
    mint, clients = (
        Mint(tmp_path),
        {
            "writer": Rights({"command"}, groups={8}),
            "reader": Rights({"query"}),
            "ops": Rights({"command", "operate"}),
        },
    )
    with trio.fail_after(60):
        async with (
            manager(1, tls=mint.make(1), clients=clients) as near,
            manager(2, tls=mint.make(2), clients=clients) as far,
        ):
            addresses = {1: near.bound_addresses[0], 2: far.bound_addresses[0]}
            await near.set_address(2, addresses[2])
            await far.set_address(1, addresses[1])
            own = (await far.add_group(8, Map(), members={2})).machine
            await own.increment("key")  # waits for the feature level of batches
            await (await far.add_group(9, Leased(), members={2}, config=LEASES)).machine.pin(0)

            async def firewall(address):
                if str(address) != addresses[contact]:
                    raise ConnectionRefusedError
                return await open_stream(address)

            async def outcomes(function, values):
                batches.clear()
                return [*map(type, await gather(function, values))]

            monkeypatch.setattr(_connection, "_open_stream", firewall)
            for name in clients:
                async with trioraft.connect([addresses[contact]], tls=mint.make(name)) as client:
                    store, board = client.open(8, Map), client.open(9, Leased)
                    read, write = (
                        (int, NotAllowedError) if name == "reader" else (NotAllowedError, int)
                    )
                    for query, argument in [(store.get, "key"), (board.share, 1)]:
                        await outcomes(query, [argument])  # finds the route
                        assert await outcomes(query, [argument] * 10) == [read] * 10
                        assert bool(batches) == (read is int)
                    calls = [partial(store.increment, "key"), partial(store.set_quota, 1 << 20)]
                    quota = type(None) if name == "ops" else NotAllowedError
                    assert await outcomes(lambda call: call(), calls * 5) == [write, quota] * 5
                    assert bool(batches) == (write is int)
            assert await own.get("key") == 11
