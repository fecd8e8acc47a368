"""A new node and a member that runs an earlier release."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager

import pytest
import trio

from examples.launcher.ports import free_ports
from tests.support import progress
from tests.support.compat.releases import RELEASES, environment
from tests.support.progress import fail_if_stalled
from trioraft import ConfigError, load_config, open_node
from trioraft.manager import why_not_ready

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
    ) as manager:
        if hasattr(manager, "admit"):
            await manager.create_group("visits", Counter, replicas=1)
            await manager.admit(4)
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
            assert progress.read_line(process) == b"up\n"
            yield
        finally:
            process.kill()


def node(directory, settings):
    own = {"cluster_id": "test", "node_id": 4, "data_dir": str(directory)}
    return open_node(load_config(overrides=own | settings, environ={}))


async def until(condition):
    with fail_if_stalled():
        while not condition():
            await trio.sleep(0.1)


async def test_an_old_member_is_named_as_the_cause(release, tmp_path):
    old, new = (f"127.0.0.1:{port}" for port in free_ports(2))
    with old_member(release("39edcf2"), old):
        with pytest.raises(ConfigError, match="older release, which does not support joining"):
            async with node(tmp_path, {"join": old, "listen": new}):
                pass
        async with node(tmp_path, {"nodes": {1: old, 4: new}}) as listed:
            await until(lambda: "older release" in (why_not_ready(listed) or ""))


@pytest.mark.parametrize("commit", RELEASES[2:])
async def test_a_node_joins_through_an_old_member(commit, release, tmp_path):
    old, new = (f"127.0.0.1:{port}" for port in free_ports(2))
    with old_member(release(commit), old):
        async with node(tmp_path, {"join": old, "listen": new}) as joined:
            await until(lambda: why_not_ready(joined) is None)
            assert [group.name for group in await joined.list_groups()] == ["visits"]


async def test_an_old_member_accepts_a_restart_and_rejects_an_empty_disk(release, tmp_path):
    old, new = (f"127.0.0.1:{port}" for port in free_ports(2))
    with old_member(release("d51722c2"), old):
        for _ in range(2):
            async with node(tmp_path / "first", {"join": old, "listen": new}) as joined:
                assert [group.name for group in await joined.list_groups()] == ["visits"]
                await until(lambda joined=joined: why_not_ready(joined) is None)
        async with node(tmp_path / "empty", {"nodes": {1: old, 4: new}}) as empty:
            await until(lambda: "node 1 knows it with another disk" in (why_not_ready(empty) or ""))
