"""Dead letters, and a lock whose coordinator is gone."""

import trioraft
from tests.support.exchange.kit import Account, Group
from tests.support.exchange.nodes import Other, replica_of
from trioraft import command
from trioraft.objects import Queue
from trioraft.replicated import calls_of


class Shop(trioraft.Replicated):
    def __init__(self):
        self.is_open, self.done = False, []

    @command
    def open(self):
        self.is_open = True

    @command
    def work(self, item, mark="!"):
        if not self.is_open:
            raise ValueError(f"closed for {item}")
        self.done.append((item, self.context.failure and self.context.failure.text))

    @command
    def later(self, delay, items):
        for item in items:
            self.context.set_timer(f"timer {item}"[:20], delay, Shop.work, item)

    @command
    def post(self, target, items):
        for item in items:
            self.context.send(target, Shop.work, item)

    @command
    def post_handled(self, target, item):
        self.context.send(target, Shop.work, item).on_error(Shop.work, "handler")

    @command
    def post_missing(self, target):
        self.context.send(target, Other.missing)

    @command
    def enqueue(self, target, items):
        for item in items:
            self.context.send(target, Queue.put, item)

    @command
    def enqueue_handled(self, target, item):
        self.context.send(target, Queue.put, item).on_error(Shop.work, item)


def letters(machine):
    return dict(calls_of(machine).state.exchange.letters.oldest())


async def lock_for_a_lost_coordinator(node, group_id):
    """Lock a group for a transaction whose coordinator never decides."""
    stand_in, target = Group(99, Account), Group(100, Account)
    stand_in.begin(5, (stand_in, "add", 0), (target, "add", 0))
    await replica_of(node, group_id).propose("deliver", **stand_in.deliveries(target)[0])
