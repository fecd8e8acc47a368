"""The internal members that `RaftGroup` once exposed still work, through its base class."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import running_cluster
from trioraft import OutcomeUnknownError, RaftGroup
from trioraft.group import Trouble, Waiter, driver_of
from trioraft.wire import RequestKind, encode_value

DEPRECATED = {
    *("begin_session", "code_versions", "compared", "connected", "describe_trouble", "driver"),
    *("fates", "find_trouble", "hand_over", "home", "inbox", "insist", "lags", "leader_supports"),
    *("log_failure", "members", "newest_proposal", "peer_changed", "progress", "put_line"),
    *("receive_snapshot", "snapshot_replied", "successors", "time", "unknown_outcome"),
}


def test_deprecated_members_are_inherited() -> None:
    assert DEPRECATED - set(dir(RaftGroup)) == set()
    assert DEPRECATED & vars(RaftGroup).keys() == set()


@pytest.mark.filterwarnings("ignore:RaftGroup.* is deprecated")
async def test_deprecated_members_forward() -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            group, others = leader.group(), {1, 2, 3} - {leader.node_id}
            assert group.driver is driver_of(group)
            assert group.inbox is group.driver.inbox
            waiter = Waiter()
            group.hand_over(RequestKind.COMMAND, encode_value("x"), waiter)
            assert await waiter.wait() == 1
            assert await group.begin_session().propose("y") == 2
            index = await group.insist(group.read_barrier)
            await trio.sleep(1)
            assert group.progress() == (index, index, index)
            assert set(group.members()) == set(await group.code_versions()) == {1, 2, 3}
            assert set(group.successors()) == others
            assert {group.lags()[node_id] for node_id in others} == {0}
            assert group.newest_proposal() is None
            assert group.leader_supports(0)
            assert isinstance(group.unknown_outcome("lost"), OutcomeUnknownError)
            assert group.find_trouble() is None
            cluster.network.isolate(leader.node_id)
            await trio.sleep(10)
            assert group.find_trouble() is Trouble.NO_LEADER
            assert group.describe_trouble(Trouble.NO_LEADER) == group.explain()
