"""The launcher's operator: which actions it chooses, and how it handles the responses."""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs
import pytest
import trio
from kv_node.log_limits import LogLimits
from launcher import churn, churn_actions, scratch_groups
from launcher.churn import DOCUMENTED_KINDS, Churn
from launcher.churn_actions import VOTERS_MIN, ChurnActions
from launcher.http_client import HttpResponse
from launcher.node_process import NodeProcess, NodeState
from launcher.nodes import ClusterNodes
from launcher.operator_client import GroupView, NoOutcomeError, OperatorClient, RejectedError
from launcher.scratch_groups import ScratchGroups, StuckError

import trioraft

JSON = {"configuration": 9, "leader": 2, "index": 5, "is_removed": True}


def view(
    *,
    voters: set[int],
    learners: set[int] = frozenset(),
    with_replica: set[int] | None = None,
    up: set[int] | None = None,
) -> GroupView:  # type: ignore[assignment]  # an empty set
    return GroupView(
        leader=min(voters),
        voters=frozenset(voters),
        learners=frozenset(learners),
        configuration=7,
        incarnation=1,
        up=frozenset(up or {1, 2, 3, 4, 5}),
        with_replica=frozenset(voters | learners if with_replica is None else with_replica),
        with_entries=frozenset({min(voters)}),
    )


@attrs.define
class FakeClient:
    """Records requests. They all succeed, unless `answers` is overridden."""

    asked: list[tuple[int, str, str, Any]] = attrs.Factory(list)
    answers: Callable[[int, str, str], HttpResponse | Exception] = lambda *_request: yes()
    seen: GroupView | None = None

    async def request(
        self, node_id: int, method: str, path: str, value: Any = None, *, seconds: float = 1.0
    ) -> HttpResponse:
        await trio.lowlevel.checkpoint()
        self.asked.append((node_id, method, path, value))
        response = self.answers(node_id, method, path)
        if isinstance(response, Exception):
            raise response
        return response

    async def view(self, group_id: int) -> GroupView | None:
        await trio.lowlevel.checkpoint()
        return self.seen

    @property
    def changes(self) -> list[dict[str, Any]]:
        return [value for _, _, path, value in self.asked if path.endswith("/members")]


def yes(body: bytes = b'{"leader": 2, "index": 5}') -> HttpResponse:
    return HttpResponse(200, {}, body)


# --- possible actions -----------------------------------------------------------------------------


def test_a_group_of_three_voters_loses_none() -> None:
    acts = ChurnActions(FakeClient(), random.Random(1))
    assert acts.possible(1, view(voters={1, 2, 3})) == ["add", "replace", "transfer", "snapshot"]
    assert acts.possible(1, view(voters={1, 2, 3}, with_replica={1, 2, 3, 4, 5})) == [
        "add_again_over_leftovers",
        "replace",
        "transfer",
        "snapshot",
    ]
    more = acts.possible(1, view(voters={1, 2, 3, 4, 5}))
    assert more == ["demote", "remove_and_leave", "remove_for_good", "transfer", "snapshot"]


def test_a_node_that_is_down_is_never_added() -> None:
    acts = ChurnActions(FakeClient(), random.Random(1))
    assert acts.possible(1, view(voters={1, 2, 3}, learners={4}, up={1, 2, 3})) == [
        "remove_and_leave",
        "transfer",
        "snapshot",
    ]


async def test_actions_keep_enough_voters_and_name_the_expected_configuration() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        nodes = rng.sample(range(1, 6), 5)
        voters, learners = set(nodes[: rng.randint(3, 5)]), set(nodes[5 - rng.randint(0, 2) :])
        seen = view(
            voters=voters,
            learners=learners - voters,
            with_replica=voters | learners | set(nodes[: rng.randint(0, 5)]),
        )
        client = FakeClient()
        acts = ChurnActions(client, rng)
        for kind in acts.possible(1, seen):
            await acts.all[kind](1, seen)
        for change in client.changes:
            assert len(change["voters"]) >= VOTERS_MIN
            assert not {*change["voters"]} & {*change["learners"]}
            assert len({*seen.voters} - {*change["voters"]}) <= 1
            assert change["expect"] == 7
        assert all(
            node_id in seen.members & seen.with_replica
            for node_id, _, path, _ in client.asked
            if path.endswith("/members")
        )


async def test_a_replica_is_created_before_it_becomes_a_member() -> None:
    client = FakeClient()
    await ChurnActions(client, random.Random(1)).all["replace"](
        1, view(voters={1, 2, 3}, up={1, 2, 3, 4})
    )
    assert next((node_id, path, value) for node_id, _, path, value in client.asked) == (
        4,
        "/groups/1",
        {"join": True, "incarnation": 1},
    )
    assert 4 in client.changes[0]["voters"]
    assert len(client.changes[0]["voters"]) == 3


async def test_only_replicas_with_applied_entries_take_snapshots() -> None:
    client = FakeClient()
    for seed in range(20):
        await ChurnActions(client, random.Random(seed)).all["snapshot"](1, view(voters={1, 2, 3}))
    assert {node_id for node_id, *_ in client.asked} == {1}


async def test_a_replica_is_deleted_after_its_removal_commits_and_may_rejoin() -> None:
    client = FakeClient()
    acts = ChurnActions(client, random.Random(1))
    await acts.all["remove_for_good"](1, view(voters={1, 2, 3}, learners={4}))
    assert [(method, path) for _, method, path, _ in client.asked] == [
        ("PUT", "/groups/1/members"),
        ("DELETE", "/groups/1"),
    ]
    assert acts.possible(1, view(voters={1, 2, 3}, up={1, 2, 3, 4}))[0] == "add_again_after_removal"
    client.answers = lambda *_request: RejectedError("change_pending", "no")
    client.asked.clear()
    with pytest.raises(RejectedError):
        await acts.all["remove_for_good"](1, view(voters={1, 2, 3, 5}))
    assert {method for _, method, _, _ in client.asked} == {"PUT"}


async def test_a_replica_unaware_of_its_removal_is_deleted_by_force() -> None:
    client = FakeClient()
    client.answers = lambda _node_id, method, path: (
        RejectedError("group-exists", "it votes")
        if method == "DELETE" and "force" not in path
        else yes()
    )
    text = await ChurnActions(client, random.Random(1)).all["remove_for_good"](
        1, view(voters={1, 2, 3, 4})
    )
    assert client.asked[-1][2] == "/groups/1?force=1"
    assert "deleted by force" in text
    assert (
        churn_actions.REMOVAL_SECONDS
        < trio.current_time()
        < churn_actions.REMOVAL_SECONDS + 1 + trio.current_time()
    )


# --- the verdict ----------------------------------------------------------------------------------


def make_churn(tmp_path: Path, client: FakeClient) -> Churn:
    nodes = ClusterNodes(5, 1, tmp_path, LogLimits(), lambda _: None, replicas=3)
    made = Churn(nodes, 1, 1, lambda _: None)
    made._client = client
    made._actions = ChurnActions(client, random.Random(1))
    return made


def act(kind: str, seen: GroupView, tmp_path: Path, response: Exception | None) -> Churn:
    client = FakeClient(seen=seen)
    if response is not None:
        client.answers = lambda *_request: response
    made = make_churn(tmp_path, client)
    trio.run(made._perform, kind, 1, seen)
    return made


def test_successes_and_failures_are_counted(tmp_path: Path) -> None:
    seen = view(voters={1, 2, 3})
    assert act("snapshot", seen, tmp_path, None).done["snapshot"] == 1
    rejected = act("snapshot", seen, tmp_path, RejectedError("not-leader", "no"))
    assert (rejected.done["snapshot"], rejected.rejected, rejected._problems) == (
        0,
        Counter({"not-leader": 1}),
        [],
    )
    unknown = act("transfer", seen, tmp_path, NoOutcomeError("gone"))
    assert (unknown.unknown, unknown._problems) == (1, [])


def test_an_undocumented_rejection_fails_the_run(tmp_path: Path) -> None:
    made = act("transfer", view(voters={1, 2, 3}), tmp_path, RejectedError("needs_joint", "no"))
    assert "needs_joint" in made.problems()[0]


def test_an_action_that_never_succeeded_fails_the_run(tmp_path: Path) -> None:
    made = make_churn(tmp_path, FakeClient())
    made.done.update({kind: 1 for kind in made.done if kind != "demote"})
    assert made.problems() == ["these churn actions never succeeded: demote"]
    made.done["demote"] = 1
    assert made.problems() == []


async def test_an_action_that_takes_too_long_fails_the_run(tmp_path: Path) -> None:
    made = make_churn(tmp_path, FakeClient())

    async def slow(_group_id: int, _look: GroupView) -> str:
        await trio.sleep(churn.ACTION_SECONDS_MAX + 1)
        return "done"

    made._actions.all["snapshot"] = slow
    await made._perform("snapshot", 1, view(voters={1, 2, 3}))
    assert "took 26.0 s" in made.problems()[0]


def test_the_least_frequent_action_is_chosen_next(tmp_path: Path) -> None:
    made = make_churn(tmp_path, FakeClient())
    made.done.update(add=2, replace=2, transfer=1, snapshot=2)
    assert made._choose(1, view(voters={1, 2, 3})) == "transfer"


def test_the_kinds_are_those_of_the_documentation() -> None:
    documented = set()
    for error in (trioraft.ChangeRefusedError, trioraft.TransferRefusedError):
        documented |= set(re.findall(r"^ *``(\w+)``", error.__doc__ or "", re.MULTILINE))
    assert {kind for kind in DOCUMENTED_KINDS if "_" in kind} | {
        "leads",
        "pending",
        "silent",
        "timeout",
    } <= documented


# --- scratch groups -------------------------------------------------------------------------------


def make_scratch(tmp_path: Path, client: FakeClient) -> ScratchGroups:
    nodes = ClusterNodes(5, 1, tmp_path, LogLimits(), lambda _: None, replicas=3)
    nodes.nodes = {
        node_id: NodeProcess(node_id, 1, 1, tmp_path, (), state=NodeState.UP)
        for node_id in range(1, 6)
    }
    return ScratchGroups(nodes, client, 9, random.Random(1), Counter())


async def test_a_scratch_group_is_created_checked_and_removed_on_three_nodes(
    tmp_path: Path,
) -> None:
    client = FakeClient()
    client.answers = lambda _node_id, method, _path: (
        RejectedError("no-such-group", "") if method == "DELETE" else yes(b"old")
    )
    scratch = make_scratch(tmp_path, client)
    await scratch.cycle()
    begun = [
        (node_id, value)
        for node_id, method, path, value in client.asked
        if (method, path) == ("PUT", "/groups/9")
    ]
    members = begun[0][1]["members"]
    assert sorted(node_id for node_id, _ in begun) == members
    assert len(members) == 3
    assert len({value["incarnation"] for _, value in begun}) == 1
    assert [node_id for node_id, method, _, _ in client.asked if method == "DELETE"][5:] == [
        node_id for node_id, _ in begun
    ]
    assert len(scratch.problems) == 2  # both readers saw a value from an earlier incarnation
    assert "b'old'" in scratch.problems[0]


async def test_an_unresponsive_node_aborts_the_scratch_cycle(tmp_path: Path) -> None:
    client = FakeClient()
    client.answers = lambda *_request: NoOutcomeError("gone")
    with pytest.raises(StuckError, match="gone"):
        await make_scratch(tmp_path, client).cycle()
    assert len(client.asked) > scratch_groups.STUCK_SECONDS


async def test_the_operator_stops_on_request(tmp_path: Path) -> None:
    client = FakeClient(seen=view(voters={1, 2, 3}))
    made = make_churn(tmp_path, client)
    made._scratch.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(made.run)
        await trio.sleep(20)
        made.stop()
    assert sum(made.done.values()) > 20
    assert made._idle == {1}


async def test_error_responses_are_classified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = ClusterNodes(1, 1, tmp_path, LogLimits(), lambda _: None)
    nodes.nodes[1] = NodeProcess(1, 1, 1, tmp_path, (), state=NodeState.UP)
    answers: list[HttpResponse] = []

    async def request(*_: Any) -> HttpResponse:
        await trio.lowlevel.checkpoint()
        return answers.pop()

    monkeypatch.setattr("launcher.http_client.HttpConnection.request", request)
    client = OperatorClient(nodes)
    answers.append(
        HttpResponse(
            409, {}, b'{"error": "change-refused", "kind": "learner_behind", "text": "wait"}'
        )
    )
    with pytest.raises(RejectedError) as rejected:
        await client.request(1, "PUT", "/groups/1/members", {})
    assert rejected.value.kind == "learner_behind"
    answers.append(HttpResponse(503, {}, b'{"error": "not-leader", "text": "ask again"}'))
    with pytest.raises(RejectedError) as rejected:
        await client.request(1, "PUT", "/groups/1/members", {})
    assert rejected.value.kind == "not-leader"
    answers.append(HttpResponse(504, {}, b'{"error": "outcome-unknown", "text": "who knows"}'))
    with pytest.raises(NoOutcomeError, match="who knows"):
        await client.request(1, "PUT", "/groups/1/members", {})
