"""Random transactions and messages, whose deliveries are lost, repeated and reordered."""

import contextlib
import graphlib
import itertools
import random
from collections import Counter

import pytest

from tests.support.exchange.kit import Group, encode, settle
from tests.support.manager.cluster import slow
from trioraft import Replicated, TransactionAbortedError, VersionError, command
from trioraft.objects import Queue
from trioraft.replicated import Call, check_call
from trioraft.replicated._strict import STRICT_CALL
from trioraft.replicated.exchange import PREFIX
from trioraft.wire import decode_value


class History(Replicated):
    declared_errors = (KeyError,)

    def __init__(self):
        self.items, self.mail, self.index = [], [], 0

    def _check_index(self):
        assert self.context.index > self.index
        self.index = self.context.index

    @command
    def append(self, item, to, fails):
        self._check_index()
        self.items.append(item)
        self.context.send(to, History.receive, self.context.group_id, item)
        if fails:
            raise KeyError
        return len(self.items) - 1

    @command
    def receive(self, source, item):
        self._check_index()
        self.mail.append((source, item))


def deliver_some(rng, network, sender, groups):
    sender.tick()
    for target in groups:
        network += [(sender, target, each) for each in sender.deliveries(target)[:2]]
    rng.shuffle(network)
    for source, target, delivery in network[:3]:
        position = target.entry("deliver", **delivery)
        if rng.random() < 0.7:
            source.confirm(target, delivery, position)
    network[:] = network[2:8]


@pytest.mark.parametrize("seed", [*range(2), *slow(*range(2, 40))])
def test_the_history_is_serializable_and_each_message_arrives_once(seed):
    rng, groups = random.Random(seed), [Group(id, History, compare_every=50) for id in range(3)]
    plans, network, targets = {}, [], {}
    for key in range(200):
        group, action = rng.choice(groups), rng.random()
        if action < 0.12:
            chosen = rng.choices(groups, k=rng.randint(2, 3))
            steps = [(each, (key, place)) for place, each in enumerate(chosen)]
            plans[key] = steps = sorted(steps, key=lambda step: step[0].id)
            targets |= {item: rng.randrange(3) for _, item in steps}
            calls = [(g, "append", item, targets[item], rng.random() < 0.1) for g, item in steps]
            steps[0][0].begin(key, *calls)
        elif action < 0.2:
            targets[key, 0] = rng.randrange(3)
            with contextlib.suppress(VersionError):  # locked
                group.call("append", (key, 0), targets[key, 0], False)
        elif action < 0.23 and group.lock:
            if key % 2:
                group.entry("abort", key=group.lock.key, reason="too slow")
            else:
                group.entry("time-out", key=group.lock.key, reason="down", group=group.lock.awaited)
        else:
            deliver_some(rng, network, group, groups)
    settle(*groups)

    committed = 0
    for key, steps in plans.items():
        places = [[at for at, it in enumerate(g.machine.items) if it == item] for g, item in steps]
        try:
            expected = [[place] for place in steps[0][0].results(key)]
            committed += 1
        except (KeyError, TransactionAbortedError):
            expected = [[]] * len(steps)
        assert places == expected
    assert committed >= 5
    order = graphlib.TopologicalSorter()
    for source in groups:
        assert (source.lock, source.exchange.failed) == (None, 0)
        assert not source.exchange.transactions.unavailable
        for (before, _), (after, _) in itertools.pairwise(source.machine.items):
            if before != after:
                order.add(after, before)
        for target in groups:
            sent = [item for item in source.machine.items if targets[item] == target.id]
            assert [item for id, item in target.machine.mail if id == source.id] == sent
    order.prepare()  # raises if there is a cycle


class Moody(Replicated):
    def __init__(self):
        self.done = []

    @command
    def ask(self, item, to):
        if to is None:
            self.context.call_later(-1, Moody.work, item)
        else:
            self.context.send(to, Queue.put if to == QUEUE else Moody.work, item)

    @command
    def work(self, item):
        if self.context.index % 2:
            raise ValueError(item)
        self.done.append(item)


class Small(Queue):
    def __init__(self):
        super().__init__(size=2)


QUEUE = 3


def letters_of(group):
    """Return the item of each dead letter, by id."""
    found = group.exchange.letters.oldest() if group.exchange else ()
    calls = {id: decode_value(letter.call) for id, letter in found}
    return {id: [*given, *named.values()][0] for id, (_, given, named) in calls.items()}


@pytest.mark.parametrize("seed", [*range(2), *slow(*range(2, 40))])
def test_work_is_applied_once_or_dead_or_dropped_and_jobs_wait_in_order(seed):
    rng, queue = random.Random(seed), Group(QUEUE, Small, compare_every=20)
    plain, strict, old = senders = [Group(id, Moody, compare_every=20) for id in range(3)]
    strict.apply(STRICT_CALL)
    old.machine._trioraft.state.level = 4  # it only echoes return addresses
    groups, network, asked, dropped, jobs, retries = [*senders, queue], [], {}, [], [], 0

    def take_job():
        for id, (body, *_) in [*queue.machine._jobs.items_from()][:1]:
            queue.call("remove", id)
            jobs.append((int(id[1:]), body))

    for item in range(400):
        group, action = rng.choice((plain, strict)), rng.random()
        if action < 0.2:
            to = rng.choice((None, *range(4)))
            group.call("ask", item, to)
            asked[item] = group.id, to
        elif action < 0.3:
            letters, name = letters_of(group), rng.choice(("retry", "retry", "drop"))
            ids = rng.choices(range(max(letters, default=0) + 2), k=8)  # also unknown and repeated
            resolved = group.entry(name, ids=ids)
            assert resolved == [id for id in dict.fromkeys(ids) if id in letters]
            dropped += [letters[id] for id in resolved if name == "drop"]
            retries += len(resolved) * (name == "retry")
        elif action < 0.32:
            take_job()
        else:
            group.fire()
            deliver_some(rng, network, rng.choice(groups), groups)
    while queue.machine._jobs or any(each.deliveries(queue) for each in senders):
        take_job()
        for each in senders:
            each.deliver(queue)
    settle(*groups)

    done = [item for group in senders for item in group.machine.done]
    dead = [item for group in senders for item in letters_of(group).values()]
    bodies = [body for _, body in sorted(jobs)]
    assert Counter([*done, *dead, *dropped, *bodies]) == Counter([*asked])
    assert all([done, dead, dropped, retries])
    for group in (plain, strict):
        sent = [item for item, route in asked.items() if route == (group.id, QUEUE)]
        assert [item for item in bodies if item in sent] == sent


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("retry", {"ids": [1]}),
        ("drop", {"ids": ["one"]}),
        ("time-out", {"key": 7, "reason": "late", "group": []}),
    ],
)
def test_a_client_cannot_propose_the_entries_of_a_node(name, arguments):
    with pytest.raises(VersionError, match=name):
        check_call(Moody(), encode(Call(PREFIX + name, 1, arguments)))
