"""The status warns when pending work names a command that the running code lacks."""

import pytest
import trio

import trioraft
from tests.support.exchange.kit import Group, restored, settle
from tests.support.exchange.nodes import SLOW_BEAT
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.manager.placement import placing
from trioraft import PlacementConfig, command
from trioraft.manager import node_report
from trioraft.replicated._strict import STRICT_CALL
from trioraft.replicated.exchange import summarize
from trioraft.replicated.exchange._commands import _name_in
from trioraft.wire import encode_value


class Base(trioraft.Replicated):
    declared_errors = (ValueError,)

    @command
    def later(self, name, delay, fails=False):
        self.context.set_timer(name, delay, Before.expire)
        if fails:
            raise ValueError("undone")

    @command
    def cancel(self, name):
        self.context.cancel_timer(name)

    @command
    def post(self, target):
        self.context.send(target, Before.expire).on_error(Before.undo)


class Before(Base):
    @command
    def expire(self):
        raise ValueError("too early")

    @command
    def undo(self):
        pass


def commands(group):
    """Return the summary's commands, which must be those that a restore finds."""
    found, rebuilt = (
        summarize(each._trioraft.state.exchange, ()).commands
        for each in (group.machine, restored(group.machine))
    )
    assert found == rebuilt
    return [*map(tuple, found)]


@pytest.mark.parametrize("length", [1, 23, 24, 255, 256, 70_000])
def test_a_name_is_read_without_the_arguments(length):
    name = "é" * (length // 2) + "x" * (length % 2)
    assert _name_in(encode_value([name, [1], {}])) == name


def test_the_index_follows_drafts_and_restores():
    one, two = Group(1, Before), Group(2, Before)
    one.apply(STRICT_CALL)
    for name in "aabc":
        one.call("later", name, 10)
    one.call("cancel", "c")
    with pytest.raises(ValueError, match="undone"):
        one.call("later", "d", 10, True)
    one.begin(7, (one, "later", "e", 10), (two, "later", "f", 10, True))
    settle(one, two)
    one.call("post", 2)
    assert commands(one) == [
        (None, "expire", "timer", 2),
        (None, "undo", "error handler", 1),
        (2, "expire", "undelivered message", 1),
    ]
    one.time += 10
    settle(one, two)
    assert commands(one) == [(None, "expire", "dead letter", 2)]
    one.entry("retry", ids=[1])
    one.entry("drop", ids=[2])
    assert commands(one) == [(None, "expire", "timer", 1)]


def missing(node):
    problems = node_report(node.up)["problems"]
    return [each["text"] for each in problems if each["kind"] == "missing-command"]


async def test_the_first_node_of_a_rolling_deploy_warns():
    kind = Before
    async with running_cluster(machine=lambda: kind(), config=SLOW_BEAT) as cluster:  # noqa: PLW0108
        leader = await cluster.leader()
        follower = next(each for each in cluster.running() if each is not leader)
        shop = leader.group().machine
        for name in "ab":
            await shop.later(name, 1000)
        await trio.sleep(2)
        await follower.group().snapshot()
        await cluster.stop(follower.node_id, crash=True)
        kind = Base
        await cluster.start(follower.node_id)
        await eventually(lambda: missing(follower))
        for fact in ("2 timers", "expire()", f"node {follower.node_id}", "old name"):
            assert fact in missing(follower)[0]
        assert not missing(leader)
        for name in "ab":
            await shop.cancel(name)
        await eventually(lambda: not missing(follower))


async def test_messages_are_checked_against_the_class_of_a_group_on_other_nodes():
    def placement(node_id):
        return PlacementConfig(objects=[Before, Base], directory=[1, 2, 3])

    async with placing(3, placement=placement) as cluster:
        first = cluster.nodes[1].up
        source = await first.create_group("source", Before, replicas=1)
        target = await first.create_group("target", Base, replicas=1)
        assert source.nodes != target.nodes
        node = cluster.nodes[source.nodes[0]]
        await cluster.crash(*target.nodes)
        await node.up.open("source", Before).post("target")
        await eventually(lambda: missing(node), 15)
        assert (
            "1 undelivered message names the command expire() of group 'target'" in missing(node)[0]
        )
