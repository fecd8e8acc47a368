"""``trioraft serve --join`` and ``trioraft admit``."""

from __future__ import annotations

import pytest
import trio

from examples.launcher.ports import free_ports
from tests.support.cli.kit import run
from tests.support.manager.faults import live_peers, until
from tests.support.serve.kit import rejection
from trioraft import ConfigError, load_config, open_node

JOINING = {
    "cluster_id": "test",
    "node_id": 4,
    "data_dir": "four",
    "join": "127.0.0.1:5001",
    "listen": "127.0.0.1:5004",
}


def load(**changes):
    overrides = {key: value for key, value in (JOINING | changes).items() if value is not None}
    return load_config(overrides=overrides, environ={})


def test_a_joining_node_needs_no_list():
    config = load()
    assert (config.nodes, config.placement.directory) == ({4: "127.0.0.1:5004"}, ())
    config = load(listen="*:5004", advertise="d.example:5004", insecure=True)
    assert (config.nodes, config.server.bind_addr) == ({4: "d.example:5004"}, "*:5004")
    assert load(nodes={1: "127.0.0.1:5001"}).placement.directory == ()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"listen": "*:5004"}, "other nodes cannot dial *:5004: set advertise"),
        ({"listen": "127.0.0.1:0"}, "other nodes cannot dial"),
        ({"listen": None}, "needs an address: set listen"),
        ({"advertise": "*:5004"}, "names no host"),
        ({"advertise": "127.0.0.1:1", "nodes": {4: "127.0.0.1:2"}}, "set only one of them"),
        ({"node_id": None}, "--node-id"),
        ({"join": "127.0.0.1:5004"}, "is this node"),
        ({"join": "a.example:5001"}, "join: a.example:5001 is not a loopback address"),
        ({"admit_by_certificate": True}, "without TLS, anyone could join"),
    ],
)
def test_mistakes_are_named(changes, message):
    assert message in rejection(load, **changes)


@pytest.mark.real
async def test_one_command_admits_a_node():
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))

    async def cli(*words, at=first):
        return await trio.to_thread.run_sync(run, *words, "--node", at)

    founder = load(node_id=1, data_dir="one", join=None, listen=None, nodes={1: first})
    async with open_node(founder) as member:
        for changes, message in [({"node_id": 1}, "in use"), ({"cluster_id": "x"}, "cluster id")]:
            with pytest.raises(ConfigError, match=message):
                async with open_node(load(join=first, listen=second, **changes)):
                    pass
        assert not await trio.Path("four").exists()  # so the corrected command works
        assert (await cli("admit")).out == "no node waits to be admitted\n"
        async with open_node(load(join=first, listen=second)):
            waiting = (await cli("admit", "--json")).document["waiting"]
            assert waiting == [{"node": 4, "address": second}]
            assert "trioraft admit 4" in (await cli("status", at=second)).out
            assert (await cli("admit", "4")).out == f"node 4 at {second} is admitted\n"
            await until(lambda: live_peers(member) == {4})
        assert "a member already" in (await cli("admit", "4")).out
        assert "when it starts" in (await cli("admit", "5")).out
        assert [(await cli("admit", "5", "--cancel")).code for _ in range(2)] == [0, 2]
    async with open_node(load(join=first, listen=second)) as restarted:
        assert restarted.addresses == {1: first, 4: second}
