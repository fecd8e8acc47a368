"""A session belongs to the client that opened it."""

from __future__ import annotations

import pytest
import trio

from tests.support.manager.cluster import eventually
from tests.support.manager.levels import lead, levels, machine, nodes
from trioraft import SessionExpiredError, VersionError, WireError
from trioraft._features import FEATURE_LEVEL
from trioraft.group import Waiter, driver_of
from trioraft.manager._config import Rights
from trioraft.manager.service import NodeService
from trioraft.objects import Call, CallCodec, calls_of
from trioraft.sessions._session_table import (
    SessionTable,
    StoredSessions,
    encode_call,
    encode_close,
    encode_level,
    encode_open,
    with_owner,
)
from trioraft.transport import Caller
from trioraft.wire import Ask, RequestKind, decode_value, encode_value

NOTE = CallCodec().encode(Call("note", 1, {}))
RIGHTS = dict.fromkeys(("shop", "sensor"), Rights({"command"}))


async def ask(node, name, payload):
    """Send an entry to a node, as a client with that name in its certificate."""
    waiter, request = Waiter(), Ask(1, node.group().key, RequestKind.SESSION, payload)
    NodeService(node.up._operations, RIGHTS).ask(Caller("somewhere", name), request, waiter)
    return await waiter.wait()


@pytest.mark.parametrize("asked", [1, 2], ids=["leader", "follower"])
async def test_another_client_cannot_read_use_or_close_a_session(asked):
    async with nodes(new=[1, 2, 3]) as cluster:
        await lead(cluster, 1)
        member, node = machine(cluster, 1), cluster.nodes[asked]
        await member.note()
        session = await ask(node, "shop", encode_open(1))
        first = await ask(node, "shop", encode_call(session, 1, 0, NOTE))
        for name in ("sensor", None):
            for sequence in (1, 2):
                with pytest.raises(SessionExpiredError):
                    await ask(node, name, encode_call(session, sequence, 5, NOTE))
            await ask(node, name, encode_close(session))
        with pytest.raises(SessionExpiredError):
            await ask(node, "sensor", encode_call(calls_of(member).caller._session.id, 2, 0, NOTE))
        for forged in (with_owner("shop", encode_call(session, 2, 0, NOTE)), encode_level(2), b""):
            for name in ("sensor", None):
                with pytest.raises(WireError):
                    await ask(node, name, forged)
        assert await ask(node, "shop", encode_call(session, 1, 0, NOTE)) == first
        assert len(member.seen) == 2
        await ask(node, "shop", encode_call(session, 2, 1, NOTE))
        assert len(member.seen) == 3


@pytest.mark.parametrize("leader", [1, 3], ids=["new leader", "old leader"])
async def test_a_session_from_before_the_upgrade_has_no_owner(leader):
    async with nodes(new=[1, 2], old=[3]) as cluster:
        await lead(cluster, leader)
        await machine(cluster, 2).note()
        node = cluster.nodes[2]
        session = await ask(node, "shop", encode_open(1))
        await ask(node, "shop", encode_call(session, 1, 0, NOTE))
        log = driver_of(cluster.nodes[leader].group()).core.log
        entries = [log.entry_at(index) for index in range(session, log.last_index + 1)]
        assert not any(b"shop" in entry.payload for entry in entries), "old code cannot read that"
        await cluster.quit(3, crash=True)
        await cluster.start(3)
        await eventually(lambda: levels(cluster) == {FEATURE_LEVEL})
        with trio.fail_after(5):
            await ask(node, "sensor", encode_call(session, 2, 0, NOTE))


class Store:
    """The part of a durable state machine that keeps the sessions."""

    def __init__(self):
        self.records = []

    def store_state(self, index, sessions, *, replace):
        self.records = [*([] if replace else self.records), *sessions]

    def stored_sessions(self):
        return self.records


def apply(table, index, payload):
    return table.apply(index, payload, lambda command: (command, None))


@pytest.mark.parametrize("kept", ["snapshot", "stored table", "stored steps"])
def test_level_and_owners_survive(kept):
    store = Store()
    table = StoredSessions((), store)
    apply(table, 1, encode_open(9))
    if kept == "stored steps":
        table.store(1)
    apply(table, 2, encode_level(1))
    apply(table, 3, with_owner("shöp", encode_open(9)))
    apply(table, 4, with_owner("shöp", encode_call(3, 1, 0, b"secret")))
    if kept == "snapshot":
        records = [decode_value(encode_value(record)) for record in table.records()]
        table = SessionTable(()).restored(iter(records))
    else:
        table.store(4)
        table = StoredSessions((), store)
        table.load()
    assert table.level == 1
    _, error = apply(table, 5, with_owner("other", encode_call(3, 1, 0, b"again")))
    assert isinstance(error, SessionExpiredError)
    assert apply(table, 6, with_owner("shöp", encode_call(3, 1, 0, b"again"))) == (b"secret", None)
    assert apply(table, 7, with_owner("other", encode_call(1, 1, 0, b"old"))) == (b"old", None)


def test_a_table_of_level_0_has_the_first_format():
    table = SessionTable(())
    apply(table, 1, with_owner("shop", encode_open(9)))
    assert list(table.records()) == [1, [1, 0, {}, False]]


def test_a_level_from_the_future_stops_the_replica():
    with pytest.raises(VersionError, match="feature level 99.*upgrade trioraft"):
        apply(SessionTable(()), 1, encode_level(99))
    with pytest.raises(VersionError, match="feature level 99"):
        SessionTable(()).restored(iter([[3, 99, "another layout", 0]]))
