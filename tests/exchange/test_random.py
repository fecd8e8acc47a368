"""Random transactions and messages, whose deliveries are lost, repeated and reordered."""

import contextlib
import graphlib
import itertools
import random

import pytest

from tests.manager.cluster import slow
from trioraft import Replicated, TransactionAbortedError, VersionError, command

from .kit import Group, settle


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
            group.entry("abort", key=group.lock.key, reason="too slow")
        else:
            group.tick()
            for target in groups:
                network += [(group, target, each) for each in group.deliveries(target)[:2]]
            rng.shuffle(network)
            for source, target, delivery in network[:3]:
                position = target.entry("deliver", **delivery)
                if rng.random() < 0.7:
                    source.confirm(target, delivery, position)
            network = network[2:8]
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
        for (before, _), (after, _) in itertools.pairwise(source.machine.items):
            if before != after:
                order.add(after, before)
        for target in groups:
            sent = [item for item in source.machine.items if targets[item] == target.id]
            assert [item for id, item in target.machine.mail if id == source.id] == sent
    order.prepare()  # raises if there is a cycle
