"""Both ends of client connections, over in-memory streams on a mock clock."""

from __future__ import annotations

import logging
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing
from trio.testing import wait_all_tasks_blocked

from tests.support.transport.kit import FakeReceiver, identity
from trioraft import (
    BusyError,
    ChangeRefusedError,
    ConfigError,
    EntryTooLargeError,
    OutcomeUnknownError,
    RaftError,
    ResultError,
    TcpTransportConfig,
    TransportError,
)
from trioraft._types import GroupKey
from trioraft.client import Connection, connect_node
from trioraft.group import Waiter
from trioraft.transport import Caller, Reply, RpcServer, RpcServerConfig, SendPiece
from trioraft.wire import (
    CLIENT,
    NO_STORE,
    Answer,
    Ask,
    Cancel,
    FrameReader,
    Hello,
    Part,
    Request,
    RequestKind,
    Taken,
    decode_call,
    decode_welcome,
    encode_call,
    encode_frame,
    encode_hello,
)

HERE = "127.0.0.1:1"
ELSEWHERE = "10.0.0.9:1"


class Desk:
    """A fake client service whose methods return, block, fail or stream on request."""

    def __init__(self) -> None:
        self.callers: list[Caller] = []
        self.begun: list[Any] = []
        self.cancelled: list[Any] = []
        self.sent = 0
        self.gates: dict[Any, trio.Event] = {}

    async def call(
        self, caller: Caller, method: str, arguments: Sequence[Any], send: SendPiece | None
    ) -> Any:
        self.callers.append(caller)
        self.begun.append(arguments[0] if arguments else method)
        try:
            return await getattr(self, method)(*([send] if send else []), *arguments)
        except trio.Cancelled:
            self.cancelled.append(arguments[0] if arguments else method)
            raise

    def ask(self, caller: Caller, request: Ask, reply: Reply) -> None:
        self.begun.append(request.number)

    async def echo(self, value: Any) -> Any:
        await trio.lowlevel.checkpoint()
        return value

    async def block(self, key: Any) -> Any:
        await self.gates.setdefault(key, trio.Event()).wait()
        return key

    async def refuse(self) -> None:
        raise ChangeRefusedError("unknown_node", "who is that?")

    async def fail(self) -> None:
        raise KeyError("a bug")

    async def fill(self, size: int) -> bytes:
        return bytes(size)

    async def stream(self, send: SendPiece, count: int, size: int = 1, error: str = "") -> None:
        for number in range(count):
            await send(bytes([number % 256]) * size)
            self.sent += 1
        if error:
            raise BusyError(error)


class Office:
    """A server that clients reach over in-memory streams."""

    def __init__(self, nursery: trio.Nursery, config: RpcServerConfig) -> None:
        self.desk = Desk()
        self.identity, self.receiver, self.service = identity(1), FakeReceiver(), self.desk
        self.server = RpcServer(config, self)
        self.nursery = nursery
        self.remote = HERE
        self.make_pair: Callable[[], tuple[Any, Any]] = trio.testing.memory_stream_pair
        self.ends: list[tuple[Any, Any]] = []

    async def open(self, *_: object) -> trio.abc.Stream:
        await trio.lowlevel.checkpoint()
        ours, theirs = self.make_pair()
        self.ends.append((ours, theirs))
        self.nursery.start_soon(self.server.serve_stream, theirs, self.remote)
        return ours

    def is_at_rest(self) -> bool:
        load, seen = self.server._client_load, self.server.statistics()
        return not (seen.clients or seen.unauthenticated or load.requests or load.size)


@pytest.fixture
async def office(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Office:
    made = Office(nursery, RpcServerConfig(client_requests_max=16, client_bytes_max=1 << 20))
    monkeypatch.setattr("trioraft.client._connection._open_stream", made.open)
    return made


@asynccontextmanager
async def calling(seconds: float = 300, **options: Any) -> AsyncIterator[Connection]:
    with trio.fail_after(seconds):
        async with connect_node("127.0.0.1:5001", **options) as connection:
            yield connection


async def test_responses_arrive_in_any_order(office: Office) -> None:
    answers: list[Any] = []

    async def ask(key: int) -> None:
        answers.append(await connection.call("block", key))

    async with calling() as connection, trio.open_nursery() as nursery:
        assert connection.node_id == 1
        for key in (1, 2, 3):
            nursery.start_soon(ask, key)
        await wait_all_tasks_blocked()
        for key in (3, 1, 2):
            office.desk.gates[key].set()
            await wait_all_tasks_blocked()
        assert answers == [3, 1, 2]
    await wait_all_tasks_blocked()
    assert office.is_at_rest()


async def test_an_error_ends_its_own_call_only(
    office: Office, caplog: pytest.LogCaptureFixture
) -> None:
    async with calling() as connection, trio.open_nursery() as nursery:
        nursery.start_soon(connection.call, "block", "x")
        with pytest.raises(ChangeRefusedError, match="who is that") as caught:
            await connection.call("refuse")
        assert caught.value.kind == "unknown_node"
        with pytest.raises(RaftError, match="'fail' has failed on node 1 .see its log") as failed:
            await connection.call("fail")
        assert "KeyError: 'a bug'" in str(failed.value)
        with pytest.raises(RaftError, match="AttributeError"):
            await connection.call("unheard-of")
        assert await connection.call("echo", {"x": [1, None]}) == {"x": [1, None]}
        office.desk.gates["x"].set()
    assert [record.levelno for record in caplog.records] == [logging.ERROR] * 2
    assert caplog.records[0].exc_info is not None


async def test_a_cancelled_call_ends_its_work(office: Office) -> None:
    async with calling() as connection:
        with trio.move_on_after(1):
            await connection.call("block", "x")
        await wait_all_tasks_blocked()
        assert office.desk.cancelled == ["x"]
        assert office.server._client_load.requests == 0
        assert await connection.call("echo", 1) == 1


async def test_response_may_race_with_cancellation(office: Office) -> None:
    async with calling() as connection:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.call, "block", "x")
            await wait_all_tasks_blocked()
            # The response is in flight when the caller is cancelled.
            office.desk.gates["x"].set()
            nursery.cancel_scope.cancel()
        assert await connection.call("echo", 1) == 1
        await wait_all_tasks_blocked()
        assert await connection.call("echo", 2) == 2


async def test_the_node_ends_its_work_when_the_caller_is_gone(office: Office) -> None:
    async def program() -> None:
        async with calling() as connection, trio.open_nursery() as calls:
            for key in range(3):
                calls.start_soon(connection.call, "block", key)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(program)
        await wait_all_tasks_blocked()
        assert sorted(office.desk.begun) == [0, 1, 2]
        nursery.cancel_scope.cancel()
    await wait_all_tasks_blocked()
    assert sorted(office.desk.cancelled) == [0, 1, 2]
    assert office.is_at_rest()


async def test_exception_in_the_block_propagates_unwrapped(office: Office) -> None:
    with pytest.raises(KeyError, match="the program"):
        async with calling():
            raise KeyError("the program")


@pytest.mark.parametrize(
    "last_words, is_closed",
    [
        (b"", True),
        (encode_call(Answer(1, 1))[:-1], True),
        (encode_frame([b"what?"]), False),
        (encode_call(Request(1, "echo")), False),
        (encode_call(Part(1, b"x")) * 9, False),
    ],
    ids=["closed", "in the middle of a frame", "garbage", "a question", "flow-control window"],
)
async def test_a_lost_connection_fails_the_calls_at_once(
    office: Office, last_words: bytes, is_closed: bool
) -> None:
    errors: list[Exception] = []

    async def ask() -> None:
        with pytest.raises(OutcomeUnknownError, match="was closed while the request") as caught:
            await connection.call("block", 1)
        errors.append(caught.value)

    async with calling() as connection, trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        async with connection.stream("stream", 100) as parts:
            await parts.__anext__()
            await wait_all_tasks_blocked()
            node_end = office.ends[0][1]
            await node_end.send_all(last_words)
            if is_closed:
                await node_end.aclose()
            with pytest.raises(OutcomeUnknownError, match="was closed while the request"):
                async for _ in parts:
                    pass
        await wait_all_tasks_blocked()
        assert len(errors) == 1
        with pytest.raises(TransportError, match="node 1 at 127.0.0.1:5001 was closed: "):
            await connection.call("echo", 1)


async def test_unresponsive_node_counts_as_lost(office: Office) -> None:
    config = TcpTransportConfig(read_timeout=30, ping_interval=10)
    async with calling(3000, config=config) as connection:
        await trio.sleep(1000)  # pings keep an idle connection
        assert await connection.call("echo", 1) == 1
        begun = trio.current_time()
        lose_what_is_sent(office.ends[0][1])
        with pytest.raises(OutcomeUnknownError, match="no data from the other end for 30 s"):
            await connection.call("block", 1)
        assert trio.current_time() - begun <= 40


def lose_what_is_sent(end: Any) -> None:
    """Silently drop all further data from this end, including its close."""

    async def swallow() -> None:
        end.send_stream.get_data_nowait()

    end.send_stream.send_all_hook, end.send_stream.close_hook = swallow, None


async def test_a_stream_arrives_part_by_part(office: Office) -> None:
    async with calling() as connection, connection.stream("stream", 100, 300) as parts:
        assert [part async for part in parts] == [bytes([n]) * 300 for n in range(100)]
        assert [part async for part in parts] == []
        async with connection.stream("stream", 2, 0) as empty:
            assert [part async for part in empty] == [b"", b""]


async def test_stream_is_flow_controlled_by_the_client(office: Office) -> None:
    async with calling() as connection:
        async with connection.stream("stream", 1000) as parts:
            await wait_all_tasks_blocked()
            assert office.desk.sent == 8
            for _ in range(4):
                await parts.__anext__()
            await wait_all_tasks_blocked()
            assert office.desk.sent == 12
            # Other calls are not blocked.
            assert await connection.call("echo", 1) == 1
        await wait_all_tasks_blocked()
        assert office.desk.cancelled == [1000]


async def test_stream_error_is_raised_after_its_parts(office: Office) -> None:
    async with calling() as connection, connection.stream("stream", 3, 1, "no more") as parts:
        seen = []
        with pytest.raises(BusyError, match="no more"):
            async for part in parts:
                seen.append(part)  # noqa: PERF401  # the error comes in between
        assert len(seen) == 3


async def test_one_client_gets_at_most_a_quarter_of_the_request_slots(office: Office) -> None:
    async with calling() as one, calling() as two, trio.open_nursery() as nursery:
        for key in range(4):
            nursery.start_soon(one.call, "block", key)
        await wait_all_tasks_blocked()
        with pytest.raises(BusyError, match="this client has 4 requests in flight at node 1"):
            await one.call("echo", 1)
        assert await two.call("echo", 1) == 1
        office.desk.gates[0].set()
        await wait_all_tasks_blocked()
        assert await one.call("echo", 1) == 1
        nursery.cancel_scope.cancel()


async def test_all_callers_together_are_bounded(office: Office) -> None:
    async with AsyncExitStack() as stack:
        *others, last = [await stack.enter_async_context(calling()) for _ in range(5)]
        async with trio.open_nursery() as nursery:
            for number, caller in enumerate(others):
                for key in range(4):
                    nursery.start_soon(caller.call, "block", f"{number} {key}")
            await wait_all_tasks_blocked()
            with pytest.raises(BusyError, match="clients have 16 requests in flight at node 1"):
                await last.call("echo", 1)
            nursery.cancel_scope.cancel()


async def test_bytes_in_flight_are_bounded(office: Office) -> None:
    async with calling() as connection, trio.open_nursery() as nursery:
        # A single request may exceed the client's share.
        assert len(await connection.call("echo", bytes(400_000))) == 400_000
        nursery.start_soon(connection.call, "block", bytes(200_000))
        await wait_all_tasks_blocked()
        with pytest.raises(BusyError, match=r"this client has 2000\d\d bytes in flight"):
            await connection.call("echo", bytes(100_000))
        assert await connection.call("echo", bytes(1000)) == bytes(1000)
        nursery.cancel_scope.cancel()


async def test_pending_stream_parts_count_as_bytes_in_flight(office: Office) -> None:
    async with calling() as connection:
        async with connection.stream("stream", 20, 200_000):
            await wait_all_tasks_blocked()
            with pytest.raises(BusyError, match=r"this client has 2000\d\d bytes in flight"):
                await connection.call("echo", bytes(100_000))
        await wait_all_tasks_blocked()
        assert await connection.call("echo", bytes(100_000)) == bytes(100_000)


async def test_queued_group_responses_are_bounded(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    replies: list[Reply] = []
    monkeypatch.setattr(office.desk, "ask", lambda _caller, _request, reply: replies.append(reply))
    async with calling() as connection:
        waiters = [Waiter() for _ in range(4)]
        for waiter in waiters:
            await connection.ask(GroupKey(1), RequestKind.QUERY, b"", waiter)
        await wait_all_tasks_blocked()
        for reply in replies:
            reply.succeed(bytes(200_000))
        for waiter in waiters[:2]:
            assert len(await waiter.wait()) == 200_000
        for waiter in waiters[2:]:
            with pytest.raises(OutcomeUnknownError, match="reads responses too slowly"):
                await waiter.wait()
    await wait_all_tasks_blocked()
    assert office.is_at_rest()


async def test_oversized_request_or_result_error_names_the_limit(office: Office) -> None:
    limit = office.server._config.frame_bytes_max
    async with calling() as connection:
        with pytest.raises(EntryTooLargeError, match=f"node 1 accepts at most {limit}"):
            await connection.call("echo", bytes(limit))
        with pytest.raises(ResultError, match=f"the frame limit is {limit}"):
            await connection.call("fill", limit)
        async with connection.stream("stream", 1, limit) as parts:
            with pytest.raises(
                ResultError, match=f"a part of the stream .* the frame limit is {limit}"
            ):
                await parts.__anext__()
        assert await connection.call("echo", 1) == 1


async def test_client_that_does_not_read_is_disconnected(office: Office) -> None:
    office.make_pair = trio.testing.lockstep_stream_pair
    office.server._config = RpcServerConfig(read_timeout=300, write_timeout=30)
    caller = await raw(office)
    for number in (1, 2):
        await caller.send_all(encode_call(Request(number, "fill", [300_000])))
    begun = trio.current_time()
    # The node stops reading requests while this much response data is unread.
    with trio.move_on_after(5) as scope:
        await caller.send_all(encode_call(Request(3, "fill", [300_000])))
    assert scope.cancelled_caught
    with trio.fail_after(60):
        while not office.is_at_rest():
            await trio.sleep(1)
    assert 29 <= trio.current_time() - begun <= 31


async def raw(office: Office, **fields: Any) -> Any:
    """Return a raw connection that has completed its handshake, for sending invalid input."""
    stream: Any = await office.open()
    frames = FrameReader(1 << 20)
    hello = Hello(fields.pop("cluster", "test"), 0, 0, NO_STORE, 0, CLIENT)
    await stream.send_all(encode_frame([encode_hello(hello)]))
    while (body := frames.next_frame()) is None:
        frames.feed(await stream.receive_some(100))
    assert decode_welcome(body).refusal is None
    return stream


@pytest.mark.parametrize(
    "frames, reason",
    [
        ([b"\xff" * 100], "frame of 4294967295 bytes"),
        ([encode_frame([b"what?"])], "the body ends inside its header"),
        ([encode_call(Answer(1, 1))], "a client must not send responses"),
        ([encode_call(Request(2, "echo", [1]))] * 2, "request 2 follows request 2"),
        ([encode_call(Request(1, "block", [1]))[:-1]], "in the middle of a frame"),
    ],
    ids=["length", "head", "answer", "number", "cut"],
)
async def test_client_that_violates_the_protocol_is_disconnected(
    office: Office,
    frames: list[bytes],
    reason: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caller = await raw(office)
    for frame in frames:
        await caller.send_all(frame)
    await caller.send_stream.aclose()
    await wait_all_tasks_blocked()
    assert office.server.statistics().bad_frames == 1
    assert reason in caplog.text
    assert office.is_at_rest()
    async with calling() as connection:
        assert await connection.call("echo", 1) == 1


async def test_late_ack_or_cancel_is_ignored(office: Office) -> None:
    caller = await raw(office)
    await caller.send_all(encode_call(Taken(7, 1)) + encode_call(Cancel(8)))
    await caller.send_all(encode_call(Request(9, "echo", [5])))
    frames = FrameReader(100)
    frames.feed(await caller.receive_some(100))
    assert decode_call(frames.next_frame() or b"") == Answer(9, 5)


async def test_silent_client_is_disconnected(office: Office) -> None:
    await raw(office)
    assert office.server.statistics().clients == 1
    await trio.sleep(31)
    assert office.is_at_rest()


@pytest.mark.parametrize(
    "make, count, most",
    [
        (lambda n: Request(n, "block", [n]), 1000, 500),
        (lambda n: Ask(n, GroupKey(1), RequestKind.QUERY, b""), 6000, 4000),
    ],
    ids=["calls", "asks"],
)
async def test_flood_does_not_starve_other_clients(
    make: Any, count: int, most: int, office: Office
) -> None:
    office.server._config = RpcServerConfig(client_requests_max=4 * count)
    flood = await raw(office)
    async with calling() as connection:
        await flood.send_all(b"".join(encode_call(make(n)) for n in range(1, count + 1)))
        assert await connection.call("echo", 1) == 1
        assert len(office.desk.begun) < most
        await wait_all_tasks_blocked()
        assert len(office.desk.begun) == count + 1


# --- the handshake --------------------------------------------------------------------------------


async def test_client_of_another_cluster_is_rejected(office: Office) -> None:
    with pytest.raises(TransportError, match="is in cluster 'other', but this node") as caught:
        async with calling(cluster_id="other"):
            pass
    assert caught.value.kind == "wrong-cluster"
    assert "test" not in str(caught.value)


async def test_only_local_clients_may_omit_the_cluster_id(office: Office) -> None:
    async with calling():
        pass
    office.remote = ELSEWHERE
    with pytest.raises(TransportError, match="on another host must name the cluster"):
        async with calling():
            pass
    async with calling(cluster_id="test") as connection:
        assert await connection.call("echo", 1) == 1
    assert office.desk.callers == [Caller(ELSEWHERE)]


async def test_client_slots_are_bounded(office: Office) -> None:
    office.server._config = RpcServerConfig(clients_max=1)
    async with calling():
        with pytest.raises(TransportError, match="all 1 client slots are in use") as caught:
            async with calling():
                pass
        assert caught.value.kind == "busy"
    await wait_all_tasks_blocked()
    async with calling():
        pass


async def test_node_without_a_service_rejects_clients(office: Office) -> None:
    office.service = None  # type: ignore[assignment]  # a transport without a node
    with pytest.raises(TransportError, match="does not accept clients") as caught:
        async with calling():
            pass
    assert caught.value.kind == "unknown-lane"


async def test_older_node_rejects_clients_cleanly(
    office: Office,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("trioraft.wire._handshake.LANES", ("control", "append", "snapshot"))
    monkeypatch.setattr("trioraft.client._connection.greet", partial(greet_as_before, office))
    with pytest.raises(TransportError, match="it may run an older version"):
        async with calling():
            pass
    assert "lane must be one of control, append, snapshot" in caplog.text


async def greet_as_before(office: Office, stream: Any, _hello: Hello) -> Any:
    """Send a hello like `greet`, whose own validation would reject the patched connection type."""
    await stream.send_all(HELLO_FRAME)
    if not await stream.receive_some(100):
        raise TransportError("closed", None, "closed")


HELLO_FRAME = encode_frame([encode_hello(Hello("", 0, 0, NO_STORE, 0, CLIENT))])


@pytest.mark.parametrize(
    "answer, kind, text",
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "protocol", "not a trioraft node"),
        (b"", "closed", "closed the connection without responding: it may run an older"),
        (None, "timeout", "did not respond within 10 s"),
    ],
    ids=["http", "closed", "silent"],
)
async def test_connecting_to_a_non_node_gives_a_specific_error(
    office: Office,
    monkeypatch: pytest.MonkeyPatch,
    answer: bytes | None,
    kind: str,
    text: str,
) -> None:
    async def open_stream(*_: object) -> trio.abc.Stream:
        ours, theirs = trio.testing.memory_stream_pair()
        office.ends.append((ours, theirs))
        if answer:
            await theirs.send_all(answer)
        if answer is not None:
            await theirs.send_stream.aclose()
        return ours

    monkeypatch.setattr("trioraft.client._connection._open_stream", open_stream)
    with pytest.raises(TransportError, match=text) as caught:
        async with calling():
            pass
    assert caught.value.kind == kind
    assert "127.0.0.1:5001" in str(caught.value)


async def test_unresponsive_host_is_reported_as_away(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection is not refused: there is no response at all."""

    async def open_stream(*_: object) -> trio.abc.Stream:
        await trio.sleep_forever()

    monkeypatch.setattr("trioraft.client._connection._open_stream", open_stream)
    with pytest.raises(TransportError, match="did not respond within 10 s") as caught:
        async with calling():
            pass
    assert caught.value.kind == "away"


async def test_malformed_address_is_rejected() -> None:
    with pytest.raises(ConfigError, match="is not an address"):
        async with connect_node("nowhere"):
            pass


@contextmanager
def socketless_port() -> Iterator[str]:
    """Yield a local address at which nothing listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@pytest.mark.real
async def test_error_reports_that_nothing_is_listening() -> None:
    with socketless_port() as address, trio.fail_after(5):
        with pytest.raises(
            TransportError, match=f"{address} cannot be reached: .*refused"
        ) as caught:
            async with connect_node(address):
                pass
        assert caught.value.kind == "away"
        with pytest.raises(TransportError, match="No such file"):
            async with connect_node("unix:/nowhere/at/all"):
                pass


# --- cancellation at each step --------------------------------------------------------------------


class CancelAt(trio.abc.Instrument):
    """Cancels a scope after the given number of task steps."""

    def __init__(self, scope: trio.CancelScope, steps: int) -> None:
        self.scope, self.steps = scope, steps

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps -= 1
        if not self.steps:
            trio.lowlevel.current_trio_token().run_sync_soon(self.scope.cancel)


async def test_cancellation_at_any_step_leaks_nothing(office: Office) -> None:
    async def use() -> None:
        async with calling() as connection, connection.stream("stream", 10) as parts:
            assert await connection.call("echo", 1) == 1
            async for _ in parts:
                pass

    for steps in range(1, 1000):
        with trio.CancelScope() as scope:
            instrument = CancelAt(scope, steps)
            trio.lowlevel.add_instrument(instrument)
            try:
                await use()
            finally:
                trio.lowlevel.remove_instrument(instrument)
        await wait_all_tasks_blocked()
        assert office.is_at_rest(), steps
        if not scope.cancelled_caught:
            break
    else:
        pytest.fail("the calls take more steps than were tried")
    assert steps > 20
