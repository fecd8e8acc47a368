"""Locks, semaphores and elections, with and without node failures."""

from __future__ import annotations

import random
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from tests.support.client.kit import connect
from tests.support.objects import kit
from tests.support.objects.kit import Client, NodeKilledError, locks, running_objects
from tests.support.plugins.clocks import jump
from tests.support.replicated.kit import OneLog
from trioraft import ConfigError, GroupStoppedError
from trioraft._tasks import beside
from trioraft.manager._clock import NodeClock
from trioraft.objects import Election, Grant, LeaseLostError, Lock, Semaphore, _places
from trioraft.objects._leases import keep_lease
from trioraft.testing import UNKNOWN, TimedCall, find_violation

TTL = 4.0


@attrs.define
class Resource:
    """A fenced resource: it rejects any token lower than the highest that it has seen."""

    newest: int = 0
    refused: int = 0

    def use(self, token: int) -> bool:
        self.refused += token < self.newest
        self.newest = max(self.newest, token)
        return token == self.newest


async def test_a_lock_has_one_holder_and_is_handed_over_at_once() -> None:
    async with locks() as (cluster, lock):
        story: list[str] = []
        tokens: list[int] = []

        async def use(node_id: int, owner: str) -> None:
            async with cluster.object(node_id).hold("printer", ttl=2.0, owner=owner) as token:
                tokens.append(token)
                story.append(f"{owner} in")
                assert await lock.holders("printer") == {token: owner}
                await trio.sleep(4)  # renewed meanwhile
                story.append(f"{owner} out")
            ended = trio.current_time()
            async with cluster.object(node_id).hold("another"):
                assert trio.current_time() < ended + 0.1

        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for node_id, owner in enumerate(["Ada", "Bob", "Eve"], 1):
                nursery.start_soon(use, node_id, owner)
        assert trio.current_time() < began + 13
        assert story[::2] == [text.replace("out", "in") for text in story[1::2]]
        assert tokens == sorted(set(tokens))
        await cluster.check_replicas()
        assert lock._taken == {}


async def test_a_semaphore_admits_as_many_holders_as_it_has_slots() -> None:
    async with locks(lambda: Semaphore(3)) as (cluster, semaphore):
        inside: list[Grant] = []
        most = 0

        async def use(number: int) -> None:
            nonlocal most
            async with cluster.object(1 + number % 3).hold() as grant:
                assert grant.place not in {one.place for one in inside}
                inside.append(grant)
                most = max(most, len(inside))
                await trio.sleep(0.5)  # others that were granted a slot have entered by now
                assert set(await semaphore.holders()) == {one.token for one in inside}
                await trio.sleep(0.5)
                inside.remove(grant)

        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(use, number)
        assert most == 3


async def test_the_lock_of_a_process_that_was_killed_is_free_a_quarter_after_its_time() -> None:
    async with locks() as (cluster, _):
        held = trio.Event()

        async def hold(lock: Lock) -> None:
            async with lock.hold(ttl=TTL):
                held.set()
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:

            async def killed() -> None:
                with pytest.raises(NodeKilledError):
                    await cluster.run_in(1, hold)

            nursery.start_soon(killed)
            await held.wait()
            await cluster.kill(1)
            began = trio.current_time()
            async with cluster.object(3).hold():
                assert 1.25 * TTL < trio.current_time() - began < 1.25 * TTL + 1


async def test_a_partitioned_leader_exits_its_block_before_the_next_one_enters() -> None:
    async with locks(Election) as (cluster, election):
        story: list[tuple[str, float]] = []

        async def lead(name: str, node_id: int) -> None:
            with suppress(LeaseLostError):
                async with cluster.object(node_id).lead(ttl=TTL):
                    story.append((f"{name} begins", trio.current_time()))
                    try:
                        await trio.sleep(15)
                    finally:
                        story.append((f"{name} ends", trio.current_time()))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lead, "first", 1)
            await trio.sleep(3)
            cluster.network.isolate(1)
            cut_off = trio.current_time()
            nursery.start_soon(lead, "second", 3)
            await trio.sleep(10)
            cluster.network.heal_all()
        assert [what for what, _ in story] == [
            "first begins",
            "first ends",
            "second begins",
            "second ends",
        ]
        assert TTL * 2 / 3 - 0.1 < story[1][1] - cut_off < TTL
        assert TTL < story[2][1] - cut_off < 1.25 * TTL + 1


async def test_CL_10_a_paused_leader_is_fenced_off_and_then_cancelled() -> None:
    async with locks(Election) as (cluster, _):
        resource = Resource()
        begun, mail, refused = trio.Event(), trio.Event(), trio.Event()

        async def lead(election: Election) -> None:
            async with election.lead(ttl=TTL) as term:
                assert resource.use(term.token)
                begun.set()
                await mail.wait()
                assert not resource.use(term.token)
                refused.set()
                await trio.lowlevel.checkpoint()
                pytest.fail("the former leader goes on")

        async def lead_in_vain() -> None:
            with pytest.raises(LeaseLostError):
                await cluster.run_in(1, lead)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lead_in_vain)
            await begun.wait()
            cluster.stop_process(1)
            mail.set()  # so that the paused task resumes normally, before it is cancelled
            async with cluster.object(3).lead() as term:
                assert resource.use(term.token)
                cluster.resume(1)
                await refused.wait()


async def test_a_lease_lasts_from_when_its_renewal_was_sent() -> None:
    answers = iter([4.0, 100.0])

    async def renew() -> bool:
        await trio.sleep(next(answers))
        return True

    began = trio.current_time()
    with pytest.raises(LeaseLostError, match="it was lost before the block finished: no renewal"):
        async with keep_lease("it", 9.0, began, renew):
            await trio.sleep_forever()
    assert trio.current_time() == began + 9 / 3 + 9


async def test_a_lock_that_was_renewed_is_not_taken_over() -> None:
    lock = Lock()
    OneLog(lock)
    assert await lock._take("x", "Ada", 1, TTL, []) == (1, 0)
    assert await lock._take("x", "Bob", 2, TTL, []) is None
    ((*seen, _),) = await lock._in_the_way("x")
    assert await lock._renew("x", 1)
    assert await lock._take("x", "Bob", 2, TTL, [tuple(seen)]) is None
    ((*seen, _),) = await lock._in_the_way("x")
    assert await lock._take("x", "Bob", 2, TTL, [tuple(seen)]) == (5, 0)
    assert not await lock._renew("x", 1)


async def test_a_block_that_outlives_its_lease_raises() -> None:
    async with locks() as (cluster, lock):
        with pytest.raises(LeaseLostError, match="Lock 'x' was lost before the block finished"):
            async with lock.hold("x"):
                jump(11)  # code without `await`
        async with cluster.object(3).hold("x"):
            pass  # the lock was released


async def test_an_error_in_the_block_propagates_unchanged() -> None:
    async with locks() as (_, lock):
        with pytest.raises(ZeroDivisionError):
            async with lock.hold():
                raise ZeroDivisionError
        assert await lock.holders() == {}


@pytest.mark.parametrize("steps", range(1, 30, 4))
async def test_a_caller_that_was_cancelled_has_no_lock(steps: int) -> None:
    """The caller is cancelled while it acquires, holds or releases the lock."""
    async with locks() as (cluster, lock):
        with trio.move_on_after(steps / 1000):
            async with lock.hold():
                await trio.sleep(0.01)
        began = trio.current_time()
        async with cluster.object(3).hold():
            assert trio.current_time() < began + 0.2


async def test_cancellation_takes_at_most_a_second_without_a_quorum() -> None:
    async with locks() as (cluster, lock):
        with trio.move_on_after(1) as scope:
            async with lock.hold():
                cluster.network.isolate(1)
                await trio.sleep_forever()
        assert trio.current_time() <= scope.deadline + 1.01


async def test_a_stopped_group_is_named_in_the_error() -> None:
    async with locks() as (cluster, lock):
        with pytest.raises(LeaseLostError, match="group 1 has stopped"):
            async with lock.hold():
                await cluster.nodes[1].up.remove_group(1, force=True)
                await trio.sleep_forever()
        with pytest.raises(GroupStoppedError):
            async with lock.hold():
                pass


async def test_a_client_keeps_its_lock_while_leaders_fail() -> None:
    async with locks() as (cluster, _), connect(cluster) as client:
        lock = client.open(1, Lock)
        async with lock.hold() as token:
            for _ in range(2):
                node_id = (await cluster.leader()).node_id
                await cluster.kill(node_id)
                await trio.sleep(6)
                await cluster.start(node_id)
            assert [*await lock.holders()] == [token]
            with trio.move_on_after(5):
                async with cluster.object(3).hold():
                    pytest.fail("the client has the lock")
        async with cluster.object(3).hold() as later:
            assert later > token


async def test_names_of_crashed_holders_are_reclaimed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_places, "NAMES_MAX", 5)
    async with locks() as (cluster, lock):
        for number in range(4):
            await lock._take(f"left {number}", "", number, 5.0, [])
        async with lock.hold("in use", ttl=5.0):
            began = trio.current_time()
            async with cluster.object(3).hold("new"):
                assert 6.25 <= trio.current_time() - began < 7
                await cluster.check_replicas()
                assert set(lock._taken) == {"in use", "new"}


@pytest.mark.parametrize(
    "arguments, text",
    [
        ({"ttl": 0.5}, "ttl must be a number of seconds from 1 to 86400, not 0.5"),
        ({"ttl": float("nan")}, "not nan"),
        ({"ttl": "10"}, "not '10'"),
        ({"name": "x" * 257}, "a name must be a text of up to 256 characters, not 'xxx"),
        ({"owner": 5}, "an owner must be a text of up to 256 characters, not 5"),
    ],
)
async def test_bad_arguments_are_rejected(arguments: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        async with Lock().hold(**arguments):
            pass


@pytest.mark.parametrize("places", [0, 1001, True, "3"])
def test_an_invalid_semaphore_capacity_is_rejected(places: Any) -> None:
    with pytest.raises(ConfigError, match="places must be a whole number from 1 to 1000"):
        Semaphore(places)


# --- under faults ---------------------------------------------------------------------------------

Held = tuple[int, int] | None
"""The holder's key and token. The token is 0 until a result reveals it."""


def model(state: tuple[int, Held], call: TimedCall) -> Iterable[tuple[int, Held]]:
    """Model a lock as the highest token so far and the current holder."""
    newest, held = state
    match call.name:
        case "_take":
            key = call.args[2]
            if held is not None and held[0] != key:
                return [state] * call.fits(None)
            if call.result is UNKNOWN:
                return [state if held else (newest, (key, 0))]
            if call.result is None:
                return []
            token, place = call.result
            fits = token > newest if held is None or not held[1] else token == held[1]
            return [(token, (key, token))] * (fits and place == 0)
        case "_renew":
            return [state] * call.fits(held is not None and held[0] == call.args[1])
        case "_leave":
            return [(newest, None) if held is not None and held[0] == call.args[1] else state]
    if held is None:
        return [state] * call.fits({})
    if call.result is UNKNOWN:
        return [state]
    match list(call.result.items()):
        case [(token, owner)] if owner == str(held[0]):
            fits = token > newest if not held[1] else token == held[1]
            return [(token, (held[0], token))] * fits
    return []


async def contend(client: Client) -> None:
    """Acquire and release the lock with the low-level commands."""
    key = client.number + 1
    for _ in range(6):
        await trio.sleep(client.rng.expovariate(3))
        taken = None
        while taken is None:
            taken = await client.call("_take", "x", str(key), key, 10.0, [])
            await client.call("holders", "x")
            await trio.sleep(client.rng.expovariate(3))
        await client.call("_renew", "x", key)
        while await client.call("_leave", "x", key) is UNKNOWN:
            pass


async def test_histories_of_a_lock_are_linearizable(seed: int) -> None:
    with trio.fail_after(3600):
        async with running_objects(Lock, seed=seed) as cluster:
            await cluster.run_clients(contend)
            await cluster.check_replicas()
    violation = find_violation(cluster.history, model, (0, None))
    assert violation is None, "\n".join(map(str, violation))


@attrs.define
class Mail:
    """An event that leaders wait for."""

    came: trio.Event = attrs.Factory(trio.Event)
    at: float = 0.0


@attrs.define
class Work:
    """The workload that the leaders share, and its statistics."""

    resource: Resource = attrs.Factory(Resource)
    bodies: int = 0
    mail: Mail = attrs.Factory(Mail)

    async def send_mail(self) -> None:
        while True:
            await trio.sleep(0.1)
            mail, self.mail = self.mail, Mail()
            mail.at = trio.current_time()
            mail.came.set()

    async def lead(self, client: Client, seconds: float) -> None:
        """Repeatedly run for election on a random node."""
        cluster, end = client.cluster, trio.current_time() + seconds
        while trio.current_time() < end:
            await trio.sleep(0.1)
            if running := cluster.running():
                node_id = client.rng.choice(running).node_id
                with suppress(NodeKilledError, LeaseLostError, GroupStoppedError):
                    await cluster.run_in(node_id, partial(self._lead_once, client.rng))

    async def _lead_once(self, rng: random.Random, election: Election) -> None:
        async with election.lead(ttl=3.0) as term:
            assert term.token > self.resource.newest, "a new leader is taken for an old one"
            self.bodies += 1
            for _ in range(rng.randrange(100)):
                assert self.resource.use(term.token), "two bodies run at once"
                mail = self.mail
                await mail.came.wait()
                if trio.current_time() > mail.at:
                    self.resource.use(term.token)  # after a pause, the token may be stale
                    await trio.lowlevel.checkpoint()


async def test_no_two_leaders_work_at_once(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes' wall clocks are minutes apart, and processes pause for longer than the lease."""
    rng, follow = random.Random(seed), NodeClock.follow_wall_clock
    ahead: dict[NodeClock, int] = {}

    def follow_wrong_clock(clock: NodeClock) -> None:
        follow(clock)
        clock.wall.offset += ahead.setdefault(clock, rng.randrange(-600_000, 600_000))

    monkeypatch.setattr(NodeClock, "follow_wall_clock", follow_wrong_clock)
    monkeypatch.setattr(kit, "TROUBLE", (1.0, 10.0))
    work = Work()
    with trio.fail_after(3600):
        async with (
            beside(work.send_mail),
            running_objects(Election, seed=seed) as cluster,
        ):
            await cluster.run_clients(lambda client: work.lead(client, 40))
            await cluster.check_replicas()
    print(work.bodies, "bodies,", work.resource.refused, "refused")
    assert work.bodies > 1
