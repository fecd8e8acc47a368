"""``trioraft ok-to-stop`` and its HTTP route."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import attrs
import pytest

import trioraft
from tests.support.cli.nodes import command, open_node
from trioraft.cli import _stopping
from trioraft.manager.service._methods import METHODS
from trioraft.web import http_app

pytestmark = pytest.mark.real


async def test_the_answers_and_their_exit_codes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_node("good") as (_, address):
        check = "ok-to-stop", "--node", address
        ran = await command(*check, "1")
        assert (ran.code, ran.out[:4]) == (0, "yes:")
        assert "never tolerate a loss" in ran.out.splitlines()[2]
        ran = await command(*check, "2", "--wait")
        assert (ran.code, "no node 2" in ran.err) == (2, True)

        report = (await command(*check, "1", "--json")).document
        answers = ["no", "unknown", "no", "unknown", "yes"]

        def respond(_parts: Any, _node: int) -> dict[str, Any]:
            return report | {"answer": answers.pop(0) if answers else "no"}

        monkeypatch.setattr(_stopping, "_POLL_SECONDS", 0.01)
        monkeypatch.setitem(METHODS, "ok-to-stop", attrs.evolve(METHODS["ok-to-stop"], run=respond))
        assert [(await command(*check, "1")).code for _ in range(2)] == [1, 2]
        ran = await command(*check, "1", "--wait")
        assert (ran.code, ran.err.count("waiting:"), answers) == (0, 1, [])
        assert (await command(*check, "1", "--wait", "--timeout", "0.05")).code == 1

        monkeypatch.delitem(METHODS, "ok-to-stop")
        ran = await command(*check, "1", "--wait")
        assert (ran.code, "/health/ready" in ran.err) == (2, True)


async def test_the_route(tmp_path: Path) -> None:
    token = "a token of the test"

    async def get(path: str, given: str = token) -> tuple[int, bytes]:
        sent: list[Any] = []

        async def send(message: Any) -> None:
            sent.append(message)

        headers = [(b"authorization", f"Bearer {given}".encode())]
        scope = {"type": "http", "method": "GET", "path": path, "query_string": b""}
        await http_app(manager, token=token)(scope | {"headers": headers}, None, send)
        return sent[0]["status"], sent[1]["body"]

    async with open_node("good") as (manager, _):
        for path in ("/ok-to-stop", "/ok-to-stop/1"):
            status, body = await get(path)
            assert (status, json.loads(body)["answer"]) == (200, "yes")
        assert (await get("/ok-to-stop", "wrong"))[0] == 401
        assert [(await get(f"/ok-to-stop/{each}"))[0] for each in ("2", "x")] == [404, 400]
        await manager.set_address(2, f"unix:{tmp_path}/2")
        await manager.set_address(3, f"unix:{tmp_path}/3")
        await manager.add_group(2, trioraft.objects.Counter(), members={1, 2, 3})
        status, body = await get("/ok-to-stop")
        assert (status, json.loads(body)["answer"]) == (503, "no")
