"""``backup`` and ``restore`` report progress without a terminal."""

from contextlib import AsyncExitStack

import pytest
import trio

from tests.support.cli.kit import run
from tests.support.cli.nodes import cli, node
from trioraft.cli._backup import _commands


@pytest.mark.real
async def test_progress_goes_to_standard_error_unless_it_is_parsed(tmp_path, monkeypatch):
    monkeypatch.setattr(_commands, "_PROGRESS_INTERVAL", 0)
    file = str(tmp_path / "backup")
    with trio.fail_after(100):
        async with AsyncExitStack() as stack:
            for node_id in 1, 2, 3:
                manager = await stack.enter_async_context(node(tmp_path, node_id, 1))
            await manager.create_group("acme", "Shop")
            ran = await cli(tmp_path, "backup", file)
        assert (ran.code, " s] copying group" in ran.err) == (0, True)
        ran = await trio.to_thread.run_sync(run, "restore", file, "--into", f"1={tmp_path}/new")
        assert (ran.code, " s] node 1: restoring group" in ran.err) == (0, True)
        ran = await trio.to_thread.run_sync(run, "backup", "--verify", file, "--json")
        assert (ran.code, ran.err) == (0, "")
