"""A deprecated member warns at the line of the program that uses it, and nowhere else."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import warnings

import attrs
import pytest
import trio

import trioraft
import trioraft.blocking
from tests.support.real_node import node
from trioraft.core import Durable, Outline
from trioraft.objects import Counter

OWNERS = (
    trioraft.RaftGroup,
    trioraft.Cluster,
    trioraft.MemoryNetwork,
    trioraft.MemoryTransport,
    Durable,
)

MEMBERS = {
    f"{owner.__name__}.{name}": (owner, member)
    for owner in OWNERS
    for base in owner.__mro__
    if base.__name__.startswith("Deprecated")
    for name, member in vars(base).items()
    if not name.startswith("_")
}


@contextlib.contextmanager
def warns_once(*facts):
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        yield
    (warning,) = caught
    assert warning.filename == __file__
    assert [fact for fact in facts if fact not in str(warning.message)] == []


def lone_node():
    transport = trioraft.MemoryTransport(trioraft.MemoryNetwork())
    storage = trioraft.MemoryStorage()
    return {"node_id": 1, "cluster_id": "c", "storage": storage, "transport": transport}


def test_every_owner_has_deprecated_members():
    assert {owner for owner, _ in MEMBERS.values()} == set(OWNERS)


@pytest.mark.parametrize("name", MEMBERS)
def test_every_deprecated_member_warns_before_it_does_anything(name):
    owner, member = MEMBERS[name]
    functions = [member.fget, member.fset] if isinstance(member, property) else [member]
    for function in filter(None, functions):
        with pytest.raises(DeprecationWarning, match=rf"^{name} is deprecated: \w+"):
            result = function(object.__new__(owner))
            if inspect.iscoroutine(result):
                result.send(None)


async def test_the_warning_names_the_replacement_and_the_users_line():
    async with trioraft.open_manager(**lone_node()) as manager:
        group = await manager.add_group(1, Counter(), members={1})
        with warns_once("RaftGroup.members", "status().voters"):
            assert set(group.members()) == {1}
        with warns_once("RaftGroup.fates", "OutcomeUnknownError.fate()"):
            assert group.fates is not None
        with warns_once("RaftGroup.insist", "Session"), trio.fail_after(30):
            assert await group.insist(group.read_barrier) > 0


@pytest.mark.real
def test_a_blocking_proxy_warns_in_the_callers_thread():
    with trioraft.blocking.open_manager(**lone_node()) as manager:
        group = manager.add_group(1, Counter(), members={1})
        with warns_once("members", "status().voters"):
            assert set(group.members()) == {1}
        with warns_once("inbox"):
            assert group.inbox is not None


@pytest.mark.real
def test_an_asyncio_proxy_warns_in_the_callers_task():
    async def main():
        async with trioraft.open_manager(**lone_node()) as manager:
            group = await manager.add_group(1, Counter(), members={1})
            await group.wait_leader()
            with warns_once("code_versions", "upgrade()"):
                assert set(await group.code_versions()) == {1}

    asyncio.run(main())


@pytest.mark.real
def test_a_proxy_warns_when_a_deprecated_property_is_set(tmp_path):
    address = f"unix:{tmp_path}/s"
    arguments = node(tmp_path / "data", server=trioraft.RpcServerConfig(bind_addr=address))
    with trioraft.blocking.open_manager(**arguments), trioraft.blocking.connect(address) as cluster:
        with warns_once("patience", "connect()"):
            cluster.patience = 5
        with warns_once("patience"):
            assert cluster.patience == 5


def test_deprecated_arguments_warn():
    with warns_once("codec"):
        trioraft.MemoryNetwork(codec=False)
    with warns_once("queue_bytes_max", "TcpTransportConfig"):
        trioraft.MemoryNetwork(queue_bytes_max=1 << 20)
    with warns_once("terms", "outline"):
        durable = Durable(terms=Outline(runs=[(1, 1)], last_index=4))
    assert attrs.evolve(durable, commit=2).outline.last_index == 4


@pytest.mark.parametrize("module", ["", ".core", ".group", ".client", ".transport"])
def test_importing_all_names_does_not_warn(module):
    names = {}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        exec(f"from trioraft{module} import *", names)
    assert len(names) > 5
    assert caught == []
