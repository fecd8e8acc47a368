"""An unavailable participant costs its coordinator one timeout."""

import pytest
import trio

from tests.support.exchange.failures import lock_for_a_lost_coordinator
from tests.support.exchange.kit import Account, Group, restored, settle
from tests.support.exchange.nodes import SLOW_BEAT, is_drained, replica_of
from tests.support.manager.cluster import eventually, running_cluster
from trioraft import TransactionAbortedError, step
from trioraft.manager.courier._courier import TRANSACTION_TIMEOUT
from trioraft.replicated import calls_of


def marked():
    """Return a coordinator that has given up on the last of its two participants."""
    one, two, three = groups = [Group(id, Account) for id in (1, 2, 3)]
    for key in (7, 8):
        one.begin(key, *[(each, "add", 1) for each in groups])
    settle(one, two)
    assert one.entry("time-out", key=7, reason="late", group=3)
    one.tick()
    return one, two, three


def test_later_transactions_abort_before_they_lock_anything():
    one, two, _ = marked()
    with pytest.raises(TransactionAbortedError, match="group 3 is unavailable"):
        one.results(8)
    settle(one, two)
    assert (one.lock, two.lock, one.call("add", 1)) == (None, None, 11)
    assert [*calls_of(restored(one.machine)).state.exchange.transactions.unavailable] == [3]
    one.begin(9, (one, "add", 1), (two, "add", 1))
    settle(one, two)
    assert one.results(9) == [12, 11]


@pytest.mark.parametrize("sign", ["confirmation", "vote", "deletion"])
def test_the_mark_ends(sign):
    one, _, three = marked()
    prepare, _ = one.deliveries(three)
    position = three.entry("deliver", **prepare)
    assert one.exchange.transactions.unavailable
    if sign == "confirmation":
        one.confirm(three, prepare, position)
    elif sign == "vote":
        three.deliver(one)
    else:
        one.close("l#3")
    assert not one.exchange.transactions.unavailable


def test_a_participant_that_has_voted_meanwhile_is_not_marked():
    one, two, _ = groups = [Group(id, Account) for id in (1, 2, 3)]
    one.begin(7, *[(each, "add", 1) for each in groups])
    settle(one, two)
    assert one.entry("time-out", key=7, reason="late", group=2)
    assert not one.exchange.transactions.unavailable


def test_a_coordinator_that_returns_cannot_use_the_vote_of_an_aborted_participant():
    one, two = Group(1, Account), Group(2, Account)
    one.begin(7, (one, "add", -1), (two, "add", 1))
    one.deliver(two)
    assert two.entry("settle", key=7, is_committed=False)
    settle(one, two)
    with pytest.raises(TransactionAbortedError, match="an operator has settled"):
        one.results(7)
    assert (one.ask("get"), two.ask("get"), two.exchange.failed) == (10, 10, 0)


def test_a_decision_that_contradicts_a_settlement_is_reported():
    one, two = Group(1, Account), Group(2, Account)
    one.begin(7, (one, "add", -1), (two, "add", 1))
    one.deliver(two)
    two.deliver(one)
    assert two.entry("settle", key=7, is_committed=False)
    settle(one, two)
    ((_, what, _, text),) = two.exchange.failures
    assert "0000000000000007" in what
    assert "decided to commit" in text


async def aborts(node, *steps):
    with pytest.raises(TransactionAbortedError):
        await node.atomically(*steps)


@pytest.mark.parametrize("has_accepted", [False, True])
async def test_a_line_of_transactions_waits_for_one_timeout(has_accepted):
    async with running_cluster(nodes=2, groups=0, machine=Account, config=SLOW_BEAT) as cluster:
        a, node = Account(), cluster.nodes[1].up
        await node.add_group(1, a, members={1})
        for each in cluster.nodes.values():
            await each.up.add_group(2, Account(), members={1, 2})
        steps = step(a.add, 1), step(node.open(2, Account).add, 1)
        await node.atomically(*steps)
        await eventually(lambda: is_drained(a))
        if has_accepted:
            await lock_for_a_lost_coordinator(cluster.nodes[1], 2)
        else:
            await cluster.crash(2)
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(aborts, node, *steps)
            await trio.sleep(1)
            if has_accepted:
                assert is_drained(a)
                await cluster.crash(2)
            assert await a.add(1) == 12
        await aborts(node, *steps)
        assert trio.current_time() - begun < TRANSACTION_TIMEOUT + 0.5

        await trio.sleep(300)
        await cluster.start(2)
        cluster.nodes[2].up.open(2, Account)
        await cluster.leader(2)
        await eventually(lambda: not calls_of(a).state.exchange.transactions.unavailable, 10)
        if not has_accepted:
            assert await node.atomically(*steps) == (13, 12)


async def test_a_participant_that_waits_for_another_lock_is_not_unavailable():
    async with running_cluster(nodes=1, groups=2, machine=Account, config=SLOW_BEAT) as cluster:
        node = cluster.nodes[1]
        a, b = node.up.open(1, Account), node.up.open(2, Account)
        await b.add(0)
        await lock_for_a_lost_coordinator(node, 2)
        steps = step(a.add, 1), step(b.add, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(aborts, node.up, *steps)
            await trio.sleep(1)
            nursery.start_soon(node.up.atomically, *steps)
            await trio.sleep(TRANSACTION_TIMEOUT + 1)
            await replica_of(node, 2).propose("settle", key=5, is_committed=False)
        assert (await a.get(), await b.get()) == (11, 11)
