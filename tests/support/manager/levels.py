"""Clusters whose nodes support different feature levels."""

from __future__ import annotations

from contextlib import asynccontextmanager
from unittest.mock import patch

import trio

from tests.support.manager.cluster import Cluster
from trioraft import Replicated, command
from trioraft.objects import calls_of
from trioraft.replicated._methods import of_library


class Levels(Replicated):
    """Records the level at which each command was applied."""

    def __init__(self):
        self.seen = []

    @command
    def note(self):
        self.seen.append(calls_of(self).state.level)
        return self.seen[-1]

    @of_library(1)
    @command
    def added(self):
        return "library"


async def start_old(cluster, *node_ids):
    with patch("trioraft._features.FEATURE_LEVEL", 0):
        await cluster.start(*node_ids)


@asynccontextmanager
async def nodes(*, new=(), old=(), machine=Levels, **options):
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(nursery, machine=machine, **options)
            if new:
                await cluster.start(*new)
            if old:
                await start_old(cluster, *old)
            yield cluster
            nursery.cancel_scope.cancel()


def levels(cluster):
    return {node.group().status().feature_level for node in cluster.running() if node.up.groups}


def machine(cluster, node_id):
    return cluster.nodes[node_id].group().machine


async def lead(cluster, node_id):
    if (leader := await cluster.leader()).node_id != node_id:
        await leader.group().transfer_leadership(node_id)
