"""A timer or message that fails is kept, and one for a full queue waits."""

import pytest
import trio

import trioraft
from tests.support.exchange.failures import Shop, letters
from tests.support.exchange.kit import Account, Group, restored, settle
from tests.support.exchange.nodes import boxes, is_drained, last_index, replica_of, stuck
from tests.support.manager.cluster import eventually
from trioraft import BusyError, ConfigError, GroupConfig, command, step
from trioraft.manager.service._methods import METHODS
from trioraft.objects import Queue
from trioraft.replicated import calls_of
from trioraft.replicated._strict import STRICT_CALL
from trioraft.replicated.exchange import _exchange, _letters
from trioraft.wire import decode_value


class Small(Queue):
    def __init__(self):
        super().__init__(size=2)


def strict(id):
    group = Group(id, Shop)
    group.apply(STRICT_CALL)
    return group


def jobs(queue):
    return [record[0] for _, record in queue._jobs.items_from()]


# --- entries --------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_strict", [False, True])
def test_a_failed_timer_is_kept_until_it_is_retried(is_strict):
    group = strict(1) if is_strict else Group(1, Shop)
    group.call("later", 0, ["a"])
    settle(group)
    ((id, letter),) = letters(restored(group.machine)).items()
    assert (letter.target, letter.name, letter.has_started) == (None, "timer a", not is_strict)
    assert letter.reason == ("ValueError", "closed for a")
    assert decode_value(letter.call) == ["work", ["a"], {}]

    group.call("open")
    group.call("later", 50, ["a"])
    settle(group)
    assert group.machine.done == [], "nothing is retried automatically"
    assert [group.entry("retry", ids=[id, 99]), group.entry("retry", ids=[id])] == [[id], []]
    settle(group)
    assert (group.machine.done, letters(group.machine)) == ([("a", None)], {})
    assert len(group.exchange.timers) == 1, "the newer timer of that name stays"


@pytest.mark.parametrize(
    ("target", "has_started"), [("plain", True), ("strict", False), ("old", True)]
)
def test_a_failed_message_returns_to_its_sender(target, has_started):
    one, two = Group(1, Shop), strict(2) if target == "strict" else Group(2, Shop)
    if target == "old":
        two.machine._trioraft.state.level = 4
    one.call("post", 2, ["a", "b"])
    settle(one, two)
    found = letters(one.machine)
    assert [(each.target, each.has_started, each.reason[1]) for each in found.values()] == [
        (2, has_started, "closed for a"),
        (2, has_started, "closed for b"),
    ]
    assert letters(two.machine) == {}
    two.call("open")
    assert (one.entry("drop", ids=[1, 7]), one.entry("retry", ids=[1, 2])) == ([1], [2])
    settle(one, two)
    assert (two.machine.done, letters(one.machine)) == ([("b", None)], {})


def test_a_handler_that_fails_is_retried_with_its_failure():
    one, two = Group(1, Shop), Group(2, Shop)
    one.call("post_handled", 2, "a")
    settle(one, two)
    assert [each.reason[1] for each in letters(one.machine).values()] == ["closed for handler"]
    one.call("open")
    one.entry("retry", ids=[1])
    settle(one, two)
    assert one.machine.done == [("handler", "closed for a")]


def test_calls_that_never_ran_are_kept():
    one, two = Group(1, Shop), Group(2, Shop)
    one.call("post_missing", 2)
    settle(one, two)
    one.call("post", "gone", ["a"])
    one.close("u:gone")
    one.call("later", 0, ["b"])
    (id, _), why = next(one.exchange.timers.earliest()), ["VersionError", "renamed"]
    one.entry("fire", id=id, call=None, failure=why)
    assert [
        (each.target, decode_value(each.call)[:2], each.reason[0], each.has_started)
        for each in letters(one.machine).values()
    ] == [
        (2, ["missing", []], "VersionError", False),
        ("gone", ["work", ["a"]], "GroupNotFoundError", False),
        (None, ["work", ["b"]], "VersionError", False),
    ]


@pytest.mark.parametrize(
    ("limit", "call"), [("MESSAGES_MAX", ("post", 2)), ("TIMERS_MAX", ("later", 0))]
)
def test_dead_letters_of_a_strict_group_cause_backpressure(monkeypatch, limit, call):
    monkeypatch.setattr(_exchange, limit, 3)
    monkeypatch.setattr(_letters, "LETTERS_MAX", 2)
    one, two = strict(1), Group(2, Shop)
    for item in "abc":
        one.call(*call, [item])
        settle(one, two)
    with pytest.raises(BusyError, match="3 dead letters"):
        one.call(*call, ["d"])
    assert one.entry("retry", ids=[1]) == [1]
    settle(one, two)
    assert [*letters(one.machine)] == [2, 3, 4]
    one.entry("drop", ids=[2])
    one.call(*call, ["d"])


def test_other_groups_drop_the_oldest_dead_letter_and_reject_nothing(monkeypatch):
    monkeypatch.setattr(_exchange, "TIMERS_MAX", 2)
    monkeypatch.setattr(_letters, "LETTERS_MAX", 3)
    group = Group(1, Shop)
    for item in "abcde":
        group.call("later", 0, [item])
        settle(group)
    assert ([*letters(group.machine)], group.exchange.letters.dropped) == ([3, 4, 5], 2)
    assert group.entry("retry", ids=[3, 4, 5]) == [3, 4], "the backlog is full"
    assert [*letters(group.machine)] == [5]


def test_the_bytes_of_dead_letters_are_limited_too(monkeypatch):
    monkeypatch.setattr(_letters, "LETTER_BYTES_MAX", 5 * 1024)
    group = Group(1, Shop)
    for item in "abc":
        group.call("later", 0, [item * 2100])
        settle(group)
    assert [*letters(group.machine)] == [2, 3]


def test_below_level_5_failures_are_only_counted_and_snapshots_are_unchanged():
    one, two = Group(1, Shop), Group(2, Small)
    one.machine._trioraft.state.level = two.machine._trioraft.state.level = 4
    one.call("later", 0, ["a"])
    one.call("enqueue", 2, [1, 2, 3])
    settle(one, two)
    assert (one.exchange.failed, letters(one.machine)) == (2, {})
    header, *records = one.machine.snapshot()
    assert header[1] == 4
    names = {each[0] for each in records if each}
    assert "trioraft.failed" in names
    assert not [name for name in names if "letters" in name or "unavailable" in name]
    with pytest.raises(trioraft.CommandFailedError, match=ConfigError.__name__):
        one.call("later", -1, ["b"])


def test_a_timer_that_is_due_in_the_past_fires_at_once():
    group = Group(1, Shop)
    group.call("open")
    group.call("later", -2e9, ["a"])
    settle(group)
    assert group.machine.done == [("a", None)]
    for delay in (float("nan"), float("-inf")):
        with pytest.raises(trioraft.CommandFailedError, match=ConfigError.__name__):
            group.call("later", delay, ["b"])


def test_only_a_message_without_a_handler_waits_for_a_queue():
    one, two, three = Group(1, Shop), Group(2, Small), Group(3, Shop)
    one.call("enqueue", 2, [1, 2, 3, 4])
    one.deliver(two)
    assert (jobs(two.machine), one.exchange.channels.backlog, one.exchange.failed) == ([1, 2], 2, 0)
    three.call("open")
    three.call("enqueue_handled", 2, 5)
    settle(two, three)
    assert [item for item, _ in three.machine.done] == [5]


def test_a_locked_queue_keeps_places_for_the_calls_ahead_of_a_message():
    one, two, three = Group(1, Account), Group(2, Small), Group(3, Shop)
    one.begin(7, (one, "add", 1), (two, "put", "step"))
    one.deliver(two)
    three.call("enqueue", 2, ["first", "second"])
    three.deliver(two)
    assert three.exchange.channels.backlog == 1
    settle(one, two)
    three.deliver(two)
    assert (jobs(two.machine), three.exchange.channels.backlog) == (["step", "first"], 1)
    assert not [*two.exchange.channels.busy()], "no failure is on its way"


def test_a_quota_or_an_overridden_put_does_not_make_a_message_wait():
    class Own(Small):
        @command
        def put(self, body, delay=0.0, id=""):
            return self._trioraft_add(body, delay, id)

    one, two, three = Group(1, Shop), Group(2, Small), Group(3, Own)
    two.call("set_quota", 0)
    one.call("enqueue", 2, [1])
    one.call("enqueue", 3, [1, 2, 3])
    settle(one, two, three)
    assert [(each.reason[0], each.has_started) for each in letters(one.machine).values()] == [
        ("QuotaExceededError", False),
        ("QueueFullError", True),
    ]


# --- nodes ----------------------------------------------------------------------------------------


async def test_messages_wait_in_order_for_a_queue_without_filling_its_log():
    async with boxes(groups=1, machine=Shop) as (cluster, shop):
        node, queue = cluster.nodes[1], Small()
        await node.up.add_group(2, queue, members={1})
        await shop.enqueue(2, [*range(30)])
        await eventually(lambda: jobs(queue) == [0, 1])
        await trio.sleep(1)
        before = last_index(node, 2)
        await trio.sleep(30)
        assert last_index(node, 2) == before
        assert "full queue" in stuck(node)["u#2"].error
        await queue.set_size(4)
        await eventually(lambda: jobs(queue) == [0, 1, 2, 3])
        await queue.set_size(2)
        for expected in range(30):
            async with queue.work() as job:
                assert job.body == expected
        await eventually(lambda: is_drained(shop))
        assert calls_of(shop).state.exchange.failed == 0


@pytest.mark.parametrize("is_old", [False, True])
async def test_nodes_bring_failed_messages_back(monkeypatch, is_old):
    if is_old:
        monkeypatch.delitem(METHODS, "deliver-returnable")
    async with boxes(machine=Shop) as (cluster, a, b):
        await a.post(2, ["a"])
        await a.post_missing(2)
        await eventually(lambda: is_drained(a) and calls_of(a).state.exchange.failed == 2)
        assert [each.reason[0] for each in letters(a).values()] == ["ValueError", "VersionError"]
        await b.open()
        assert await replica_of(cluster.nodes[1], 1).propose("retry", ids=[1]) == [1]
        await eventually(lambda: b.done == [("a", None)])


async def test_a_message_that_is_too_large_for_its_target_is_kept():
    async with boxes(groups=1, machine=Shop) as (cluster, a):
        b, config = Shop(), GroupConfig(entry_bytes_max=4096)
        await cluster.nodes[1].up.add_group(2, b, members={1}, config=config)
        await b.open()
        await a.post(2, ["a", "x" * 5000, "b"])
        await eventually(lambda: len(b.done) == 2 and is_drained(a))
        assert b.done == [("a", None), ("b", None)]
        ((letter),) = letters(a).values()
        assert (letter.reason[0], decode_value(letter.call)[1]) == (
            "EntryTooLargeError",
            ["x" * 5000],
        )


async def test_a_dead_letter_that_is_too_large_for_its_sender_waits_for_a_higher_limit():
    class Wordy(Shop):
        @command
        def post_long(self, target):
            self.context.send(target, Shop.work, "x" * 5000)

    async with boxes(groups=1, machine=Wordy) as (cluster, _):
        node, source = cluster.nodes[1], Wordy()
        config = GroupConfig(entry_bytes_max=4096)
        await node.up.add_group(2, source, members={1}, config=config)
        await source.post_long(1)
        await trio.sleep(5)
        assert "entry_bytes_max of group 2" in stuck(node)["l#2"].error
        await cluster.stop(1, crash=True)
        await cluster.start(1)  # with the default limit
        source = node.up.open(2, Wordy)
        await trio.sleep(30)
        assert [each.target for each in letters(source).values()] == [1]


async def test_a_timer_that_is_set_in_a_transaction_becomes_a_dead_letter_once():
    async with boxes(machine=Shop) as (cluster, a, b):
        await cluster.nodes[1].up.atomically(step(a.later, 0, ["a"]), step(b.later, -5, ["b"]))
        await trio.sleep(5)
        assert [len(letters(each)) for each in (a, b)] == [1, 1]
