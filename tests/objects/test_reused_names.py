"""Subclasses of the locks and the queue may define names that a later release has added."""

from __future__ import annotations

import pytest

from tests.support.client.kit import connect
from tests.support.objects.kit import locks as running
from trioraft import Replicated, command, query
from trioraft.objects import Lock, Queue


@pytest.mark.parametrize("form", ["command", "query", "method", "state"])
@pytest.mark.parametrize("is_mixin", [False, True])
@pytest.mark.parametrize("base", [Lock, Queue])
async def test_a_subclass_keeps_its_own_names(base, is_mixin, form):
    names = ("reject", "set_size") if base is Queue else ("acquire", "revoke")

    def define(name):
        def own(self):
            return "mine"

        own.__name__ = name
        return {"command": command, "query": query}.get(form, lambda plain: plain)(own)

    members = {} if form == "state" else {name: define(name) for name in names}
    mixin = type("Mixin", (Replicated,), members)

    class Mine(*((base, mixin) if is_mixin else (type("Sub", (base,), members),))):
        def __init__(self):
            super().__init__()
            for name in names if form == "state" else ():
                setattr(self, name, "mine")

    async with running(Mine) as (cluster, member), connect(cluster) as client:
        for mine in (member, client.open(1, Mine)):
            for name in names:
                if form == "state":
                    assert getattr(member, name) == "mine"
                else:
                    result = getattr(mine, name)()
                    assert (result if form == "method" else await result) == "mine"
            if base is Queue:
                await mine.put("a")
            async with mine.work() if base is Queue else mine.hold():
                pass
        await cluster.check_replicas()


async def test_an_override_of_take_needs_no_timeout():
    class Mine(Queue):
        async def take(self, lease=5.0):
            return (await super().take(lease)).body

    async with running(Mine) as (_, queue):
        for body in "ab":
            await queue.put(body)
        assert await queue.take() == "a"
        async with queue.work() as job:
            assert job.body == "b"
