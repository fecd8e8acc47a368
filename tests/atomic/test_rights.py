"""A client needs the right for each step, and sees nothing of other groups at a coordinator."""

import pytest

from tests.support.atomic.kit import Account, two_nodes
from trioraft import NotAllowedError, Rights, VersionError, step
from trioraft.manager import DIRECTORY
from trioraft.manager.service import NodeService
from trioraft.replicated import QUERY_STEP, Call, CallCodec, open_answer
from trioraft.sessions._session_table import encode_call, encode_open
from trioraft.transport import Caller
from trioraft.wire import RequestKind, decode_value, encode_value

CLIENTS = {
    "all": Rights({"command", "query"}),
    "writer": Rights({"command"}),
    "reader": Rights({"query"}),
    "first": Rights({"command", "query"}, groups={1}),
}
encode = CallCodec().encode
ADD, GET = encode(Call("add", 1, {"amount": 1})), encode(Call("get", QUERY_STEP, {}))


class Client:
    """Calls group 1 as a client with `name` in its certificate, directly or through node 2."""

    def __init__(self, world, name, route="direct"):
        self.world, self.name = world, name
        self.caller, self.key = Caller("test", name), world.replica(1).key
        self.service = NodeService(world.node_of(2 if route == "relay" else 1)._operations, CLIENTS)
        self.prefix = {"direct": (), "relay": ("relay", 1), "relayed": ("relayed", name)}[route]
        if route == "relayed":
            self.caller = Caller("test", None)

    async def call(self, *request):
        method, *arguments = *self.prefix, *request
        return await self.service.call(self.caller, method, arguments, None)

    async def ask(self, kind, payload):
        return await self.call("ask", 1, self.key.incarnation, int(kind), payload)

    async def begin(self, plan, *, is_atomic=True, recode=lambda command: command):
        arguments = {"key": 7, "plan": plan, "is_atomic": is_atomic}
        command = recode(encode(Call("trioraft/begin", 1, arguments)))
        opener = Client(self.world, self.name)  # the real node 1 does not know these clients
        session = await opener.ask(RequestKind.SESSION, encode_open(1))
        return await self.ask(RequestKind.SESSION, encode_call(session, 1, 0, command))

    async def outcome(self, key=7):
        question = ["trioraft/outcome", {"key": key}]
        answer, _ = await self.call("wait", 1, question, "linearizable", 0, self.key.incarnation)
        return open_answer(answer, (), "", 1)


def with_long_header(command):
    """Return another valid CBOR encoding of the same call."""
    return b"\x98\x03" + command[1:]


@pytest.mark.parametrize("route", ["direct", "relay", "relayed"])
async def test_each_step_needs_its_right(route):
    async with two_nodes(Account, Account) as world:
        for name, other, text in [
            ("reader", [2, [GET]], "no right to command"),
            ("writer", [2, [ADD, GET]], "no right to query"),
            ("first", [2, [ADD]], "may only access these groups"),
            ("all", [DIRECTORY, [ADD]], "no right to operate"),
        ]:
            with pytest.raises(NotAllowedError, match=text):
                await Client(world, name, route).begin([[1, [ADD]], other])
        with pytest.raises(NotAllowedError, match="may only access these groups"):
            await Client(world, "first", route).begin(
                [[1, [ADD]], [2, [ADD]]], recode=with_long_header
            )
        assert [await each.get() for each in world.objects] == [10, 10]


async def test_the_right_to_command_is_enough_for_commands_and_no_more():
    async with two_nodes(Account, Account) as world:
        writer = Client(world, "writer")
        await writer.begin([[1, [ADD]], [2, [ADD]]])
        assert decode_value(await writer.outcome())[0] is True
        assert [await each.get() for each in world.objects] == [11, 11]
        with pytest.raises(NotAllowedError, match="no right to query"):
            await writer.call("wait", 1, ["get", {}], "linearizable", 0, writer.key.incarnation)
        with pytest.raises(NotAllowedError, match="no right to operate"):
            await writer.begin([[1, [encode(Call("", 1, {}))]]], is_atomic=False)


async def test_a_query_cannot_pass_for_a_command():
    async with two_nodes(Account, Account) as world:
        writer, disguised = Client(world, "writer"), encode(Call("get", 1, {}))
        with pytest.raises(VersionError):
            await writer.begin([[1, [disguised]]])
        await writer.begin([[1, [ADD]], [2, [disguised]]])
        assert decode_value(await writer.outcome())[0] is False
        assert [await each.get() for each in world.objects] == [10, 10]


async def test_a_coordinator_shows_nothing_of_other_groups():
    async with two_nodes(Account, Account) as world:
        ada, bob = world.objects
        await world.client.atomically(step(ada.add, 123456), step(bob.add, 777777))
        secrets = [encode_value(number) for number in (777777, 777787)]
        first, everything = Client(world, "first"), await Client(world, "all").call("tail", 1, 0)
        shown = await first.call("tail", 1, 0)
        assert all(secret in encode_value(everything) for secret in secrets)
        assert not any(secret in encode_value(shown) for secret in secrets)
        assert encode_value(123456) in encode_value(shown)

        calls = [CallCodec().decode(row[2]) for row in shown if row[2]]
        (key,) = [call.arguments["key"] for call in calls if call.name == "trioraft/begin"]
        question = ["trioraft/outcome", {"key": key}]
        assert await Client(world, None).outcome(key) is not None
        assert await first.outcome(key) is None
        for answer in (
            await first.ask(RequestKind.QUERY, encode_value(question)),
            (await first.call("read", 1, question, "stale"))[0],
        ):
            assert open_answer(answer, (), "", 1) is None
