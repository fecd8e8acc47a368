"""A new node and a member that runs the previous release."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager

import pytest

from examples.launcher.ports import free_ports
from tests.manager.test_new_nodes import until
from trioraft import ConfigError, load_config, open_node
from trioraft.manager import why_not_ready

from .releases import RELEASES, environment

pytestmark = pytest.mark.processes

MEMBER = """
import sys, trio, trioraft
from trioraft.objects import Counter

async def main(address):
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="test",
        storage=trioraft.MemoryStorage(),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr=address),
        addresses={1: address},
        placement=trioraft.PlacementConfig(objects=[Counter], directory=[1]),
    ):
        print("up", flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)

trio.run(main, sys.argv[1])
"""


@contextmanager
def old_member(checkout, address):
    with subprocess.Popen(
        [sys.executable, "-P", "-c", MEMBER, address],
        env=environment(checkout),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            assert process.stdout.readline() == b"up\n"
            yield
        finally:
            process.kill()


async def test_an_old_member_is_named_as_the_cause(release, tmp_path):
    old, new = (f"127.0.0.1:{port}" for port in free_ports(2))

    def node(settings):
        own = {"cluster_id": "test", "node_id": 4, "data_dir": str(tmp_path)}
        return open_node(load_config(overrides=own | settings, environ={}))

    with old_member(release(RELEASES[-1]), old):
        with pytest.raises(ConfigError, match="older release, which does not support joining"):
            async with node({"join": old, "listen": new}):
                pass
        async with node({"nodes": {1: old, 4: new}}) as listed:
            await until(lambda: "older release" in (why_not_ready(listed) or ""))
