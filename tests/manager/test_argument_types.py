"""A node rejects arguments that it could misread."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import trioraft
from tests.support.real_node import node
from trioraft import ConfigError
from trioraft.client import connect_node
from trioraft.objects import Counter


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


@pytest.mark.real
async def test_strings_are_not_booleans_and_addresses_are_distinct() -> None:
    class Odd(Counter):
        blocking: Any = "false"

    false: Any = "false"
    with pytest.raises(ConfigError, match="address of its own"):
        async with trioraft.open_manager(
            **node("data", addresses={1: "localhost:1", 2: "127.0.0.1:1"})
        ):
            pass
    async with (
        trioraft.open_manager(**node("data")) as manager,
        connect_node(manager.bound_addresses[0]) as connection,
    ):
        group = await manager.add_group(1, Counter(), members={1})
        for call in (
            trioraft.open_http(manager, "127.0.0.1:0", insecure=false).__aenter__,
            lambda: manager.add_group(2, Counter(), join=false),
            lambda: manager.add_group(2, Odd(), members={1}),
            lambda: manager.remove_group(1, force=false),
            lambda: connection.call("groups", false),
        ):
            with pytest.raises(ConfigError, match="must be True or False"):
                await call()
        with pytest.raises(ConfigError, match="must be True or False"):
            async with connection.stream("backup", 1, false) as parts:
                await anext(parts)
        with pytest.raises(ConfigError, match="address of its own"):
            await group.change_membership(
                voters={1, 2, 3}, addresses=dict.fromkeys((2, 3), "unix:~/s")
            )
