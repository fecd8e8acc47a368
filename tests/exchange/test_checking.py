"""What keeps a call out of the log: a node's checks, and the scan for timers and messages."""

import functools
import types

import pytest

from tests.support.exchange.kit import Account, Group, encode
from tests.support.manager.cluster import eventually
from tests.support.manager.levels import levels, machine, nodes
from trioraft import (
    BusyError,
    ConfigError,
    EntryTooLargeError,
    Replicated,
    VersionError,
    WireError,
    command,
    migration,
)
from trioraft.objects import Counter, Election, Lock, Map, Queue, ReplicatedDatabase, Set
from trioraft.replicated import UPGRADE, Call, check_call
from trioraft.replicated._bytecode import exchange_users
from trioraft.replicated._state import library_attributes, read_attributes
from trioraft.replicated.exchange import EXCHANGE_LEVEL, _entries

PUT = encode(Call("put", 1, {"key": "a", "value": 1, "ttl": None}))
QUOTA = encode(Call("trioraft.set_quota", 1, {"bytes_max": 5}))


def begin(plan=None, **changes):
    arguments = {"key": 7, "plan": [[1, [PUT]], [2, [PUT]]] if plan is None else plan}
    return encode(Call("trioraft/begin", 1, arguments | {"is_atomic": True} | changes))


def check(command, kind=Map, level=EXCHANGE_LEVEL):
    store = kind()
    store._trioraft.group, store._trioraft.state.level = types.SimpleNamespace(id=1), level
    return check_call(store, command)


def alone(*call):
    return begin([[1, [encode(Call(*call))]]])


def test_valid_plans_pass():
    assert check(begin()) is None
    assert check(alone("_find", 0, {"key": "a"})) is None
    assert check(begin([[1, [PUT]]], is_atomic=False)) is None


def test_a_call_in_line_needs_the_rights_of_a_direct_call():
    assert check(begin([[1, [QUOTA]]], is_atomic=False)) == "set_quota"
    assert check(begin([[1, [encode(Call(UPGRADE, 1, {}))]]], is_atomic=False)) == "upgrade"


INVALID = {
    "negative key": (WireError, begin(key=-1)),
    "text key": (WireError, begin(key="7")),
    "flag": (WireError, begin(is_atomic=1)),
    "extra argument": (WireError, begin(more=1)),
    "no groups": (WireError, begin([])),
    "no steps": (WireError, begin([[1, []]])),
    "bytes for steps": (WireError, begin([[1, PUT]])),
    "named group": (WireError, begin([[1, [PUT]], ["name", [PUT]]])),
    "no call": (WireError, begin([[1, [PUT]], [2, [b"\xff"]]])),
    "repeated group": (ConfigError, begin([[1, [PUT]], [1, [PUT]]])),
    "descending": (ConfigError, begin([[1, [PUT]], [0, [PUT]]])),
    "other coordinator": (ConfigError, begin([[2, [PUT]]])),
    "17 groups": (ConfigError, begin([[id, [PUT]] for id in range(1, 18)])),
    "101 steps": (ConfigError, begin([[1, [PUT] * 101]])),
    "two calls in line": (ConfigError, begin(is_atomic=False)),
    "operator step": (ConfigError, begin([[1, [QUOTA]]])),
    "upgrade step": (ConfigError, alone(UPGRADE, 1, {})),
    "too large": (EntryTooLargeError, begin([[1, [PUT]], [2, [bytes(2 << 20)]]])),
    "unknown step": (VersionError, alone("other", 1, {})),
    "other parameters": (VersionError, alone("count", 0, {"more": 1})),
    "query as command": (VersionError, alone("count", 1, {})),
    "command as query": (VersionError, alone("expire", 0, {})),
    "nested": (VersionError, begin([[1, [begin()]]])),
    "nested in line": (VersionError, begin([[1, [begin()]]], is_atomic=False)),
    "query in line": (VersionError, begin([[1, [encode(Call("count", 0, {}))]]], is_atomic=False)),
    **{
        name: (VersionError, encode(Call(f"trioraft/{name}", 1, {})))
        for name in _entries._ENTRIES
        if name != "begin"
    },
}


@pytest.mark.parametrize("case", INVALID)
def test_an_invalid_entry_is_rejected(case):
    error, entry = INVALID[case]
    with pytest.raises(error):
        check(entry)


def test_a_query_that_reads_a_local_clock_is_not_a_step():
    with pytest.raises(ConfigError, match="cannot be a step"):
        check(alone("_in_the_way", 0, {"name": ""}), Lock)


def test_a_database_and_a_lower_level_get_no_entry(tmp_path):
    class Orders(ReplicatedDatabase): ...

    with pytest.raises(ConfigError, match="stores its own state"):
        check(begin(), lambda: Orders(tmp_path))
    with pytest.raises(BusyError, match="level 4"):
        check(begin(), level=3)


def test_an_entry_below_its_level_changes_nothing():
    group = Group(1, Account)
    group.machine._trioraft.state.level = 3
    with pytest.raises(VersionError, match="level 4"):
        group.entry("tick")
    assert group.exchange is None


# --- the scan -------------------------------------------------------------------------------------


def remind(context):
    context.call_later(1, Uses.plain)


def audited(function):
    @functools.wraps(function)
    def wrapper(self):
        self.context.send(2, Queue.put, 1)
        return function(self)

    return wrapper


class Uses(Replicated):
    @command
    def direct(self):
        self.context.cancel_timer("name")

    @command
    def variable(self):
        here = self.context
        return [here.send(id, Queue.put, 1) for id in (1, 2)]

    @command
    def method(self):
        self._helper()

    def _helper(self):
        self.context.set_timer("name", 1, Uses.plain)

    @command
    def function(self):
        remind(self.context)

    @command
    @audited
    def decorated(self): ...

    @migration(version=2)
    def migrate(self):
        self._helper()

    @command
    def plain(self):
        return self.context.index

    @command
    def generator(self, source):
        return source.send(self.context.index)


@pytest.mark.parametrize("kind", [Counter, Election, Lock, Map, Queue, Set])
def test_the_scan_finds_exactly_the_attributes_of_a_built_in_type(kind):
    assert library_attributes(kind) == read_attributes(kind()).keys()


def test_the_scan_finds_the_bodies_that_use_timers_or_messages():
    found = {each.__name__ for each in exchange_users(Uses)}
    assert found == {"direct", "variable", "method", "function", "decorated", "migrate"}
    assert not any(map(exchange_users, (Map, Lock, Queue, object)))
    assert Uses()._trioraft_upgrade_level(2) == EXCHANGE_LEVEL


def test_a_database_class_that_sends_is_rejected():
    with pytest.raises(TypeError, match=r"place\(\) uses timers or messages"):

        class Orders(ReplicatedDatabase):
            @command
            def place(self):
                self.context.send(2, Queue.put, 1)


async def test_a_command_with_a_timer_stays_out_of_the_log_below_the_level():
    async with nodes(new=[1, 2], machine=Account) as cluster:
        account = machine(cluster, 1)
        assert await account.add(1) == 11
        leader = (await cluster.leader()).group()
        applied = leader.status().applied_index
        with pytest.raises(VersionError, match="with timers or messages needs feature level 4"):
            await account.add_later("bonus", 0, 1)
        assert leader.status().applied_index == applied
        with pytest.raises(BusyError, match="level 4"):
            check_call(account, encode(Group(1, Account).pack("pay", 2, 1)))
        await cluster.start(3)
        await eventually(lambda: min(levels(cluster)) >= EXCHANGE_LEVEL)
        await account.add_later("bonus", 0, 1)
        await eventually(lambda: account.balance == 12)
