"""Planning by zones and hosts, tested without nodes and against brute force."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import combinations, groupby

import pytest
from hypothesis import given, strategies as st

from tests.support.manager.planning import Zoned
from trioraft import ConfigError, PlacementConfig
from trioraft.manager.placement._directory import DIRECTORY
from trioraft.manager.placement._exposure import exposed_groups, layout_warnings
from trioraft.manager.placement._moves import first_moves, start_moves
from trioraft.manager.placement._plan import PlannedMove, Planner
from trioraft.manager.placement._voters import choose_voters

LAYOUTS = st.lists(st.sampled_from(["a/1", "a/2", "a/3", "b/1", "b/2", "c/1", "d/1"]), min_size=1)
LAYOUTS = LAYOUTS.map(lambda labels: dict(enumerate(labels[:8], 1)))


def subsets(nodes: Iterable[int], **sizes: int) -> st.SearchStrategy[set[int]]:
    return st.sets(st.sampled_from(sorted(nodes)), **sizes)


def scattered(data: st.DataObject, room: int = 100) -> Zoned:
    """Groups that were created while arbitrary nodes were down."""
    zoned = Zoned(data.draw(LAYOUTS), room)
    for _ in range(data.draw(st.integers(1, 6))):
        live = data.draw(subsets(zoned.labels, min_size=1))
        zoned.fill(1, live, data.draw(st.integers(1, min(5, len(live)))))
    return zoned


@given(st.data())
def test_a_new_group_has_the_least_skew(data: st.DataObject) -> None:
    zoned = scattered(data)
    zoned.fill(1, replicas=data.draw(st.integers(1, len(zoned.labels))))
    zoned.check_best(zoned.members()[-1], zoned.labels)


@given(st.data(), st.booleans())
def test_a_plan_ends_at_the_least_skew_and_no_step_loses_safety(
    data: st.DataObject, is_balancing: bool
) -> None:
    zoned = scattered(data)
    for move in zoned.plan(zoned.labels, is_balancing=is_balancing):
        row = zoned.directory.groups[move.group]
        before = zoned.survives(row["nodes"])
        zoned.carry_out([move], zoned.labels)
        assert zoned.survives(row["nodes"]) >= before
    for nodes in zoned.members():
        zoned.check_best(nodes, zoned.labels)
    assert zoned.plan(zoned.labels, is_balancing=is_balancing) == []
    exposed = exposed_groups(zoned.directory)
    assert not any(each.is_avoidable for each in exposed)
    assert {(each.group, each.level) for each in exposed} == {
        (group_id, level)
        for group_id, row in zoned.directory.groups.items()
        for level, is_safe in zip(("zone", "host"), zoned.survives(row["nodes"]), strict=True)
        if not is_safe
    }


@given(st.data())
def test_draining_and_resizing_keep_a_group_safe_where_the_nodes_allow(data: st.DataObject) -> None:
    zoned = Zoned(data.draw(LAYOUTS.filter(lambda labels: len(labels) >= 4))).fill(3)
    leaving = data.draw(subsets(zoned.labels, max_size=len(zoned.labels) - 3))
    staying = zoned.labels.keys() - leaving
    for name in zoned.directory.names:
        size = data.draw(st.sampled_from([3, 5])) if len(staying) >= 5 else 3
        zoned.do("resize", name=name, replicas=size)
    plan = zoned.plan(zoned.labels, leaving=leaving)
    for (group_id, is_addition), run in groupby(plan, lambda move: (move.group, move.out is None)):
        row, moves = zoned.directory.groups[group_id], list(run)
        for step in [moves] if is_addition else [[move] for move in moves]:
            before = zoned.survives(row["nodes"])
            zoned.carry_out(step, zoned.labels)
            possible = max(map(zoned.survives, combinations(staying, len(row["nodes"]))))
            assert zoned.survives(row["nodes"]) >= min(before, possible)
    for row in zoned.directory.groups.values():
        assert len({*row["nodes"]} & staying) == row["replicas"]
        zoned.check_best(row["nodes"], staying)


@given(st.data())
def test_a_second_plan_is_empty_whatever_is_down_full_or_leaving(data: st.DataObject) -> None:
    zoned = scattered(data, room=data.draw(st.integers(1, 4)))
    live = data.draw(subsets(zoned.labels))
    for node_id in data.draw(subsets(zoned.labels, max_size=2)):
        zoned.do("decommission", node_id=node_id, force=data.draw(st.booleans()))
    options = {
        "gone": data.draw(subsets(zoned.labels)) - live,
        "leaving": data.draw(subsets(zoned.labels, max_size=1)),
        "is_balancing": data.draw(st.booleans()),
    }
    zoned.carry_out(zoned.plan(live, **options), live)
    assert zoned.plan(live, **options) == []
    for nodes in zoned.members():
        assert nodes
    assert all(row["load"] <= row["groups_max"] for row in zoned.directory.nodes.values())


@given(st.data())
def test_the_directorys_voters_reach_the_least_skew_and_stay(data: st.DataObject) -> None:
    zoned = Zoned(data.draw(LAYOUTS.filter(lambda labels: len(labels) >= 3)))
    voters = frozenset(data.draw(subsets(zoned.labels, min_size=3, max_size=5)))
    for _ in range(len(voters) + 1):
        before = voters
        voters = choose_voters(
            zoned.directory, voters, len(voters), leader=min(voters), live=zoned.labels, unfit=()
        )
        assert len(voters) == len(before)
        assert zoned.survives(voters) >= zoned.survives(before)
    assert voters == before
    zoned.check_best(voters, zoned.labels)


def test_the_directory_replaces_a_voter_within_its_zone_and_keeps_a_live_majority() -> None:
    zoned = Zoned("a b c a b c")

    def choose(voters: set[int], live: Collection[int], unfit: set[int]) -> frozenset[int]:
        return choose_voters(
            zoned.directory, frozenset(voters), len(voters), leader=1, live=live, unfit=unfit
        )

    assert choose({1, 2, 3}, zoned.labels, {3}) == {1, 2, 6}
    assert choose({1}, [1, 2], {1}) == {2}
    assert choose({1, 2, 3}, [1, 2], {2}) == {1, 2, 3}
    zoned.do("decommission", node_id=3, force=False)
    assert choose({1, 2, 3}, [1, 2, 3, 4, 5], {3}) == {1, 2, 3}
    zoned.do("decommission", node_id=3, force=True)
    assert choose({1, 2, 3}, [1, 2, 3, 4, 5], {3}) == {1, 2, 4}


def test_a_replacement_is_compared_with_the_members_that_stay() -> None:
    """The leaving member's zone counts as free, and those of the others as taken."""
    zoned = Zoned("a b c a b c").fill(1, [1, 2, 3]).fill(3, [6], replicas=1)
    assert zoned.swaps(leaving=[3], is_balancing=False) == [(3, 6)]
    assert zoned.swaps([1, 2, 4, 5, 6], gone=[3], is_balancing=False) == [(3, 6)]


def test_replacements_crowd_into_two_zones_and_return_unasked() -> None:
    zoned, live = Zoned("a b c a b").fill(1), [1, 2, 4, 5]
    zoned.carry_out(zoned.plan(live, gone=[3], is_balancing=False), live)
    assert [each[2:] for each in exposed_groups(zoned.directory)] == [("zone", "a", True)]
    assert zoned.swaps(live, gone=[3], is_balancing=False) == []
    (move,) = zoned.plan(zoned.labels, is_balancing=False)
    zoned.do("move", group_id=move.group, out=move.out, into=move.into, is_silent=False)
    assert exposed_groups(zoned.directory), "the old voters still count"
    zoned.settle()
    assert exposed_groups(zoned.directory) == []


def test_uneven_zones_do_not_trade_safety_for_load() -> None:
    zoned = Zoned("a a a a b c").fill(12)
    assert [row["load"] for row in zoned.directory.nodes.values()] == [3, 3, 3, 3, 12, 12]
    assert zoned.swaps() == []


def test_no_live_voter_is_moved_for_skew_while_another_is_down() -> None:
    zoned = Zoned("a a b c").fill(1, [1, 2, 3])
    assert zoned.swaps([1, 3, 4], is_balancing=False) == []
    assert zoned.swaps([1, 3, 4], leaving=[1], gone=[2], is_balancing=False)[0] == (2, 4)


def test_a_node_that_returns_with_another_zone_is_a_reason_for_moves() -> None:
    zoned = Zoned("a b c c").fill(1)
    zoned.register(3)
    zoned.locate(3, "a")
    assert zoned.swaps(is_balancing=False) in ([(1, 4)], [(3, 4)])


def test_a_safe_group_does_not_grow_halfway_into_an_unsafe_one() -> None:
    zoned = Zoned("a b c a b").fill(1)
    zoned.do("resize", name=next(iter(zoned.directory.names)), replicas=5)
    assert zoned.swaps([1, 2, 3, 4]) == []
    assert zoned.swaps() == [(None, 4), (None, 5)]
    assert first_moves(zoned.directory, zoned.plan(zoned.labels), 1) == []


async def test_a_groups_later_move_does_not_overtake_one_that_waits() -> None:
    zoned = Zoned("a b c a b").fill(2, [1, 2, 3])
    busy, other = zoned.directory.groups
    zoned.do("move", group_id=busy, out=1, into=4, is_silent=False)
    moves = [
        PlannedMove(group=other, name="", out=out, into=into, reason="")
        for out, into in ((1, 4), (2, 5))
    ]
    assert await start_moves(zoned.directory, moves, zoned.labels) == moves


def test_any_node_that_dies_while_a_group_grows_is_replaced() -> None:
    zoned = Zoned("a b c a b c").fill(1)
    (group_id,) = zoned.directory.groups
    zoned.do("grow", group_id=group_id, nodes=[4, 5])
    assert zoned.swaps([1, 2, 3, 4, 6], gone=[5], is_balancing=False) == [(5, 6)]
    zoned.do("move", group_id=group_id, out=5, into=6, is_silent=True)
    assert zoned.members() == [[1, 2, 3, 4, 6]]
    assert zoned.swaps([1, 2, 3, 5, 6], gone=[4], is_balancing=False) == [(4, 5)]


def test_only_a_forced_decommission_raises_the_skew() -> None:
    zoned = Zoned("a b c a").fill(1)
    zoned.do("decommission", node_id=3, force=False)
    planner = Planner(zoned.directory, zoned.labels, leaving=())
    assert list(planner.moves(is_balancing=True)) == []
    ((_, node_id, reason),) = planner.stuck()
    assert (node_id, "in one zone" in reason) == (3, True)
    zoned.do("decommission", node_id=3, force=True)
    assert zoned.swaps() == [(3, 4)]


@pytest.mark.parametrize("labels", ["/ / / / / /", "a a b b c c"])
def test_equal_nodes_get_different_replica_sets_and_equal_loads(labels: str) -> None:
    zoned = Zoned(labels).fill(60)
    assert len({*map(tuple, zoned.members())}) >= 8
    assert {row["load"] for row in zoned.directory.nodes.values()} == {30}


def test_processes_of_one_host_do_not_share_a_group() -> None:
    zoned = Zoned("/x /x /x /y /y /z").fill(6)
    assert all(zoned.counts(nodes)[1] == [1, 1, 1] for nodes in zoned.members())
    zoned.locate(1, "a/x")  # its neighbours have no zone yet, and are still its neighbours
    assert zoned.swaps() == []


def test_a_node_gets_no_group_before_its_labels_are_known() -> None:
    zoned = Zoned("a a b")
    zoned.register(4)
    assert zoned.fill(1, [1, 2, 3, 4]).members() == [[1, 2, 3]]
    assert zoned.swaps([1, 2, 3, 4]) == []


def test_without_labels_nothing_is_reported() -> None:
    zoned = Zoned("/ / /").fill(1).fill(1, replicas=1).fill(1, replicas=2)
    assert exposed_groups(zoned.directory, [1]) == []
    assert layout_warnings(zoned.directory) == []


@pytest.mark.parametrize(
    ("labels", "text"),
    [
        ("a a b", "two zones (a and b) cannot be made safe"),
        ("/x /x /y", "two hosts (x and y) cannot be made safe"),
        ("a/x a/x a/y", "two hosts (x and y) cannot be made safe"),
        ("a b /", "`zone` is set on some nodes, but not on node 3"),
    ],
)
def test_a_layout_that_cannot_be_safe_is_described(labels: str, text: str) -> None:
    (warning,) = layout_warnings(Zoned(labels).directory)
    assert text in warning


def test_the_directory_itself_is_reported() -> None:
    zoned = Zoned("a/x a/y b/x c/x")
    assert layout_warnings(zoned.directory) == []
    assert exposed_groups(zoned.directory, [1, 3, 4]) == []
    assert exposed_groups(zoned.directory, [1, 2, 3]) == [
        (DIRECTORY, "directory", "zone", "a", True)
    ]


@pytest.mark.parametrize("field", ["zone", "host"])
@pytest.mark.parametrize("label", ["", " a", "a\x1b[2J", "x" * 256, 1])
def test_a_bad_label_is_rejected(field: str, label: object) -> None:
    with pytest.raises(ConfigError, match=f"{field} must be a name"):
        PlacementConfig(objects=[], directory=[1], **{field: label})
