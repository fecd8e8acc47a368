"""The reports of the testing tools mask the secrets in values of typed collections."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pydantic
import pytest
from pydantic import SecretBytes, SecretStr

from tests.support.testing.bugs import messages_run_twice, participants_always_abort
from trioraft import Replicated, command, step
from trioraft.objects import Map, Queue
from trioraft.testing import PropertyViolation, check, raft_cluster

SECRET = "hunter2"
MASKED = "'user': 'ada', 'password': '**********'"


class Login(pydantic.BaseModel):
    user: str
    password: SecretStr


LOGIN = Login(user="ada", password=SecretStr(SECRET))


class Signup(Replicated):
    @command
    def invite(self) -> None:
        self.context.send(2, Queue[Login].put, LOGIN)


class RandomQueue(Queue[Login]):
    def _plan(self, id: str, record: Any, delay: float) -> None:
        super()._plan(id, record, random.random())


def assert_masked(report: object, shown: str = MASKED) -> None:
    assert SECRET not in str(report)
    assert shown in str(report)


@pytest.mark.parametrize(
    ("kind", "value", "shown"),
    [
        (Login, LOGIN, MASKED),
        (Login, {"user": "ada", "password": SECRET}, MASKED),
        (SecretStr, LOGIN.password, "value='**********'"),
        (list[SecretBytes], [SecretBytes(SECRET.encode())], "value=['**********']"),
        (dict[SecretStr, int], {LOGIN.password: 1}, "'**********'"),
    ],
)
async def test_calls_entries_and_the_timeline(
    kind: Any, value: Any, shown: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIORAFT_RECORD", str(page := tmp_path / "run.html"))
    with pytest.raises(PropertyViolation, match="acknowledged commands are applied") as found:
        async with raft_cluster(Map, nodes=1) as cluster:  # only the caller knows the type
            typed = cluster.open(1, Map[kind])
            await typed.put("key", value)
            await typed.put_many({"other": value})
            entries = cluster.history.entries()
            cluster.history.applied.clear()
    for report in (found.value, entries, cluster.history.asked):
        assert_masked(report, shown)
    assert_masked(page.read_text(), "**********")


async def test_the_result_of_a_query() -> None:
    with pytest.raises(PropertyViolation, match="answers of queries") as found:
        async with raft_cluster(Map[Login], nodes=1) as cluster:
            await cluster.object.put("key", LOGIN)
            assert await cluster.object.get("key") == LOGIN
            cluster.history.asked[-1].arguments["key"] = "other"
    assert_masked(found.value)


async def test_a_message(monkeypatch: pytest.MonkeyPatch) -> None:
    messages_run_twice(monkeypatch)
    with pytest.raises(PropertyViolation, match="messages are applied once") as found:
        async with raft_cluster({1: Signup, 2: Queue}, nodes=1) as cluster:
            await cluster.object.invite()
    assert_masked(found.value)
    assert_masked(cluster.histories[2].entries(), "**********")


async def test_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    participants_always_abort(monkeypatch)
    with pytest.raises(PropertyViolation, match="transactions are atomic") as found:
        async with raft_cluster({1: Map[Login], 2: Queue[Login]}, nodes=1) as cluster:
            users, mails = cluster.objects
            await cluster.atomically(step(users.put, "key", LOGIN), step(mails.put, LOGIN))
    assert_masked(found.value)


@pytest.mark.processes
@pytest.mark.parametrize("given", [(2, "put", {"body": LOGIN}), (1, "invite", {})])
def test_check(given: Any) -> None:
    with pytest.raises(PropertyViolation, match=r"RandomQueue\.put") as found:
        check({1: Signup, 2: RandomQueue}, [given])
    assert_masked(found.value)
