"""Objects with timers and messages on complete nodes."""

from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio
import trio.lowlevel

from tests.support.manager.cluster import running_cluster
from trioraft import MultiRaftConfig, Replicated, command, query
from trioraft.group import driver_of
from trioraft.manager._manager_base import parts_of
from trioraft.manager._resumption import IDLE_SECONDS
from trioraft.manager.courier import Replica
from trioraft.replicated import calls_of

SLOW_BEAT = MultiRaftConfig(heartbeat_interval=0.5, election_timeout=2.5)
"""Makes a virtual second cheap."""


@dataclass(frozen=True)
class Parcel:
    weight: int


class Other(Replicated):
    """What a sender believes about a target whose code is older."""

    @command
    def missing(self):
        pass

    @command
    def put(self, item, extra):
        pass

    @command
    def all(self):
        pass


class Box(Replicated):
    def __init__(self):
        self.items = []
        self.errors = []

    @command
    def put(self, item):
        self.items.append(item)

    @command
    def weigh(self, parcel: Parcel, unit: str = "kg"):
        self.items.append(f"{parcel.weight} {unit}")

    @command
    def later(self, delay, items):
        for item in items:
            self.context.call_later(delay, Box.put, item)

    @command
    def post_later(self, delay, target, items):
        for item in items:
            self.context.call_later(delay, Box.post, target, [item])

    @command
    def post(self, target, items):
        for item in items:
            self.context.send(target, Box.put, item).on_error(Box.failed, item)

    @command
    def post_odd(self, target):
        send = self.context.send
        send(target, Other.missing).on_error(Box.failed, "method")
        send(target, Other.put, 1, 2).on_error(Box.failed, "arguments")
        send(target, Other.all).on_error(Box.failed, "query")
        send(target, Box.put, "x" * 5000).on_error(Box.failed, "size")
        send(target, Other.missing)
        send(target, Box.weigh, Parcel(3))

    @command
    def failed(self, item):
        self.errors.append((item, self.context.failure.class_name))

    @query
    def all(self):
        return self.items


@asynccontextmanager
async def boxes(nodes=1, groups=2, machine=Box, **options):
    """Yield a cluster, and the objects of its groups on node 1."""
    async with running_cluster(
        nodes=nodes, groups=groups, machine=machine, config=SLOW_BEAT, **options
    ) as cluster:
        with trio.fail_after(300):
            found = [cluster.nodes[1].up.open(id, machine) for id in cluster.group_ids]
            for box in found:
                await box.later(0, [])
            yield cluster, *found


def is_drained(box):
    return not [*calls_of(box).state.exchange.channels.busy()]


def last_index(node, group_id):
    return node.group(group_id).status().last_index


def replica_of(node, group_id):
    return Replica(driver_of(node.group(group_id)))


def stuck(node, group_id=1):
    return parts_of(node.up).node.delivery_errors(group_id)


class Alarm(Replicated):
    def __init__(self):
        self.rung = 0

    @command
    def set(self, delay):
        # No scan of the code could tell that this sets a timer.
        getattr(self.context, "_".join(["call", "later"]))(delay, Alarm.ring)  # noqa: FLY002

    @command
    def ring(self):
        self.rung += 1

    @command
    def post(self, target):
        self.context.send(target, Alarm.ring)


async def restart_all(cluster, *node_ids):
    await cluster.crash(*(node.node_id for node in cluster.running()), keep="none")
    for node in cluster.nodes.values():
        await node.done.wait()
    await cluster.start(*node_ids)


async def become_idle():
    await trio.sleep(2 * IDLE_SECONDS + 0.5)
