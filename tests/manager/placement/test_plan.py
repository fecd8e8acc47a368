"""The placement planner, tested without nodes."""

from __future__ import annotations

from collections.abc import Collection

from hypothesis import given, strategies as st

from tests.support.manager.planning import Driven

NODES = range(1, 7)


def full(nodes: Collection[int] = (1, 2, 3), groups: int = 4) -> Driven:
    driven = Driven()
    for node_id in nodes:
        driven.register(node_id)
    for number in range(groups):
        driven.create(f"jobs {number}", nodes)
    return driven


def test_nothing_is_planned_for_a_healthy_cluster() -> None:
    assert full().plan([1, 2, 3]) == []


def test_an_unreachable_node_is_replaced_only_once_declared_gone() -> None:
    driven = full()
    driven.register(4)
    assert driven.plan([1, 2, 4], is_balancing=False) == []
    moves = driven.plan([1, 2, 4], gone=[3], is_balancing=False)
    assert [(move.out, move.into) for move in moves] == [(3, 4)] * 4
    assert moves[0].reason == "node 3 leaves: it has been unreachable for too long"


def test_a_group_never_shrinks_automatically() -> None:
    driven = full()
    assert driven.plan([1, 2], gone=[3], is_balancing=False) == []
    assert [(move.out, move.into) for move in driven.plan([1, 2], leaving=[3])] == [(3, None)] * 4


def test_a_group_without_a_majority_is_not_moved() -> None:
    """Without a majority, a group cannot change its membership."""
    driven = full()
    for node_id in (4, 5, 6):
        driven.register(node_id)
    assert driven.plan([1, 4, 5, 6], gone=[2, 3], leaving=[1]) == []


def test_a_group_keeps_a_majority_of_its_replicas() -> None:
    driven = full()
    moves = driven.plan([1, 2, 3], leaving=[2, 3])
    assert [(move.out, move.into) for move in moves] == [(2, None)] * 4


def test_a_member_without_the_class_is_replaced_on_request() -> None:
    driven = full()
    driven.register(4)
    driven.register(2, classes=["Notes"])
    assert driven.plan([1, 2, 3, 4], is_balancing=False) == []
    moves = driven.plan([1, 2, 3, 4])
    assert [(move.out, move.into) for move in moves] == [(2, 4)] * 4
    assert "does not list Jobs in its `objects`" in moves[0].reason


def test_a_full_node_gets_no_more_replicas() -> None:
    driven = full()
    driven.register(4, room=2)
    assert len(driven.plan([1, 2, 3, 4], leaving=[3])) == 4
    assert [move.into for move in driven.plan([1, 2, 3, 4], leaving=[3])] == [4, 4, None, None]


def test_a_stale_report_does_not_complete_a_later_change() -> None:
    """A leader's late report of a finished change must not complete the next change."""
    driven = full([1, 2, 3, 4], groups=1)
    ((group_id, row),) = driven.directory.groups.items()
    out, into = row["nodes"][0], next(iter({1, 2, 3, 4} - {*row["nodes"]}))
    driven.do("move", group_id=group_id, out=out, into=into, is_silent=False)
    first = driven.directory.changing[group_id]["mark"]
    driven.settle()
    driven.do("move", group_id=group_id, out=into, into=out, is_silent=False)
    driven.do("report", node_id=1, done={}, settled={group_id: first})
    assert group_id in driven.directory.changing


def test_a_node_takes_part_in_one_move_at_a_time() -> None:
    driven = full([1, 2, 3], groups=2)
    driven.register(4)
    driven.register(5)
    first, second = driven.directory.groups
    driven.do("move", group_id=first, out=1, into=4, is_silent=False)
    for out, into in ((2, 4), (1, 5)):
        driven.do("move", group_id=second, out=out, into=into, is_silent=False)
        assert driven.directory.groups[second]["nodes"] == [1, 2, 3]
    driven.do("move", group_id=second, out=2, into=5, is_silent=False)
    assert driven.directory.groups[second]["nodes"] == [1, 3, 5]


def test_an_initial_voter_never_bootstraps_twice() -> None:
    driven = full(groups=0)
    driven.do("create", name="jobs", class_name="Jobs", replicas=3, live=[1, 2, 3])
    ((group_id, row),) = driven.directory.groups.items()
    assert row["unbegun"] == [1, 2, 3]
    driven.do("report", node_id=2, done={group_id: driven.index}, settled={})
    assert row["unbegun"] == [1, 3]
    driven.do("compare", node_id=2, found={group_id: 0}, differing=[])
    assert row["unbegun"] == [1, 3], "it joins"
    assert driven.directory.changing[group_id]["anew"] == [2]


def test_a_node_is_not_forgotten_while_its_move_can_be_reverted() -> None:
    driven = full([1, 2, 3], groups=1)
    driven.register(4)
    ((group_id, _),) = driven.directory.groups.items()
    driven.do("move", group_id=group_id, out=3, into=4, is_silent=True)
    driven.do("forget", node_id=3)
    driven.do("take_back", group_id=group_id, mark=driven.directory.changing[group_id]["mark"])
    assert driven.members() == [[1, 2, 3]]
    assert driven.directory.nodes[3]["load"] == 1
    driven.settle()
    driven.do("forget", node_id=4)
    assert 4 not in driven.directory.nodes


def test_a_node_that_dies_while_it_joins_a_group_is_replaced() -> None:
    driven = full([1, 2, 3], groups=1)
    driven.register(4)
    driven.register(5)
    ((group_id, _),) = driven.directory.groups.items()
    driven.do("move", group_id=group_id, out=3, into=4, is_silent=False)
    assert driven.plan([1, 2, 3, 5], is_balancing=False) == []
    (move,) = driven.plan([1, 2, 3, 5], gone=[4], is_balancing=False)
    assert (move.out, move.into) == (4, 3)
    driven.carry_out([move], [1, 2, 3, 5])
    assert driven.members() == [[1, 2, 3]]


def test_ids_are_not_used_again_after_the_directory_was_lost() -> None:
    driven = Driven()
    driven.do(
        "register",
        node_id=1,
        classes=["Jobs"],
        groups_max=9,
        newest_id=10**12 + 77,
        joins=False,
    )
    driven.create("jobs", [1], 1)
    assert [*driven.directory.groups] == [10**12 + 78]


@given(st.data())
def test_any_plan_can_be_carried_out_and_leaves_nothing_to_do(data: st.DataObject) -> None:
    driven = Driven()
    for node_id in NODES:
        classes = data.draw(st.sampled_from([["Jobs"], ["Jobs"], ["Jobs"], []]))
        driven.register(node_id, classes, data.draw(st.integers(3, 30)))
    for number in range(data.draw(st.integers(0, 8))):
        live = data.draw(st.sets(st.sampled_from(NODES), min_size=1))
        driven.create(f"jobs {number}", live, data.draw(st.integers(1, 3)))
    before = driven.members()
    for node_id in data.draw(st.sets(st.sampled_from(NODES))):  # redeploy with other classes
        driven.register(node_id, data.draw(st.sampled_from([["Jobs"], []])))
    live = data.draw(st.sets(st.sampled_from(NODES)))
    leaving = data.draw(st.sets(st.sampled_from(NODES), max_size=2))
    moves = driven.plan(live, leaving=leaving)
    driven.carry_out(moves, live)
    assert driven.plan(live, leaving=leaving) == [], "a second plan goes on"
    directory = driven.directory
    for was, row in zip(before, directory.groups.values(), strict=True):
        assert len(row["nodes"]) >= min(len(was), row["replicas"] // 2 + 1)
        added = {*row["nodes"]} - {*was}
        assert added <= live - leaving
        assert all("Jobs" in directory.nodes[node_id]["classes"] for node_id in added)
    for node_id, node in directory.nodes.items():
        assert node["load"] == sum(node_id in nodes for nodes in driven.members())
