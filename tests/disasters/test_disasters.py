"""A seed picks a cluster and a sequence of disasters, and an `Operator` repairs each one.

Clients write throughout. A group whose majority survives must keep every acknowledged write, and a
group with any surviving replica must serve again, with the writes that had reached it.
``--seeds 100`` runs that many seeds, and a failure shows its seed and the operator's transcript.
"""

from __future__ import annotations

import random
import re
import shutil
from collections import Counter
from collections.abc import Collection
from pathlib import Path

import attrs
import pytest
import trio

from tests.support.disasters.history import History
from tests.support.disasters.operator import Operator
from tests.support.disasters.site import COPY, RELEASE_STEP, Code, Site, open_site
from tests.support.manager.repair import batches, flip
from tests.support.replicated.batch_counts import counting_batches
from trioraft._types import DIRECTORY


@attrs.define
class Scene:
    site: Site
    history: History
    operator: Operator

    async def holders(self) -> dict[str, set[int]]:
        return {group.name: {*group.nodes} for group in await self.site.any().list_groups()}

    async def serving(self, without: Collection[int]) -> list[str]:
        """Return the groups that have a majority without some nodes."""
        holders = await self.holders()
        return [name for name in self.history.required if has_majority(holders[name], without)]

    async def stop(self, node_ids: Collection[int]) -> None:
        crash = self.site.rng.random() < 0.6
        self.site.note(f"nodes {sorted(node_ids)} {'crash' if crash else 'stop'}")
        await self.site.stop(node_ids, crash=True, abrupt=crash)


def has_majority(voters: Collection[int], without: Collection[int]) -> bool:
    return 2 * len({*voters}.difference(without)) > len(voters)


async def lost_disks(scene: Scene, count: int) -> None:
    """Disks are lost, maybe while one node is behind. Their nodes may return empty."""
    site, history, rng = scene.site, scene.history, scene.site.rng
    holders, lost = await scene.holders(), {*rng.sample(site.node_ids, count)}
    voters = site.any().get_group(DIRECTORY).status().voters
    lagging, lags_since = {rng.choice(site.node_ids)}, trio.current_time()
    if rng.random() < 0.5:
        await scene.stop(lagging)
        await history.write_all(await scene.serving(lagging))
    serving = [name for name in history.required if has_majority(holders[name], lost)]
    await scene.stop(lost)
    site.note(f"DISASTER: nodes {sorted(lost)} lose their disks. The groups were on {holders}")
    for node_id in lost:
        shutil.rmtree(f"d{node_id}")
    scene.operator.lost |= lost
    for name in [*history.required]:
        if holders[name] <= lost:
            del history.required[name]
        elif name not in serving:
            is_behind = holders[name] - lost == lagging
            history.excuse(name, (lags_since if is_behind else trio.current_time()) - 1)
    returning = [each for each in sorted(lost) if rng.random() < 0.6]
    starting = [*(lagging - lost - site.up.keys()), *returning]
    rng.shuffle(starting)
    site.note(f"nodes {starting} start")
    await site.try_start(starting)
    if has_majority(voters, lost):
        await history.write_all(serving)


async def one_lost_disk(scene: Scene) -> None:
    await lost_disks(scene, 1)


async def several_lost_disks(scene: Scene) -> None:
    await lost_disks(scene, scene.site.rng.randint(2, len(scene.site.node_ids) - 1))


async def restored_backup(scene: Scene) -> None:
    """All disks are lost after a backup. The new cluster may have another size."""
    site, history, rng = scene.site, scene.history, scene.site.rng
    await trio.sleep(0.01)  # virtual time may not have passed since the last write
    began, file = trio.current_time(), f"{rng.getrandbits(32):x}.backup"
    assert (await site.run(f"backup {file}", rng.choice(site.node_ids))).code == 0
    await history.write_all([*history.required])
    await scene.stop(site.node_ids)
    site.note("DISASTER: all nodes lose their disks")
    for node_id in site.node_ids:
        shutil.rmtree(f"d{node_id}")
    for name in history.required:
        history.excuse(name, began)
    if rng.random() < 0.5:
        site.node_ids = range(1, rng.randint(3, 6) + 1)
    site.joining.clear()
    ran = await site.run(f"restore {file} --into {' '.join(f'{n}=d{n}' for n in site.node_ids)}")
    assert ran.code == 0
    [site.cluster_id] = re.findall(r"Start each node .* cluster_id='(.*)'", ran.out)
    await site.start([int(each) for each in re.findall(r"(?m)^d\d+: node (\d+) ", ran.out)])


async def running_copy(scene: Scene) -> None:
    """A copy of a node's directory starts beside the original. Then any node may restart."""
    site, history, rng = scene.site, scene.history, scene.site.rng
    original = rng.choice(site.node_ids)
    shutil.rmtree(f"d{COPY + original}", ignore_errors=True)
    shutil.copytree(f"d{original}", f"d{COPY + original}")
    await history.write_all([*history.required])
    site.note(f"DISASTER: a copy of node {original} starts")
    await site.start([COPY + original])
    await trio.sleep(rng.uniform(0, 8))
    await history.write_all([*history.required])
    if rng.random() < 0.4:
        await scene.stop(restarted := [rng.choice(site.node_ids)])
        await trio.sleep(rng.uniform(0, 4))
        await site.start(restarted)


async def corrupt_file(scene: Scene) -> None:
    """A byte flips in a node's log or in a snapshot, but not in the only copy of a group."""
    site, history, rng = scene.site, scene.history, scene.site.rng
    victim = rng.choice(site.node_ids)
    held = {group.id: group for group in await site.any().list_groups() if victim in group.nodes}
    last_copies = {each for each in held if len(held[each].nodes) == 1}
    group_id = rng.choice([DIRECTORY, *sorted(held.keys() - last_copies)])
    await site.up[victim].get_group(group_id).snapshot()
    await history.write_all([*history.required])
    serving = await scene.serving([victim])
    await scene.stop([victim])
    snapshots = Path(f"d{victim}/group-{group_id}/snapshots").glob("*.snap")
    places = [(max(snapshots, key=lambda each: int(each.name.partition("-")[0])), 80)]
    log = max(Path(f"d{victim}/wal").glob("*.wal"))
    # A corrupt last batch cannot be told from a torn one.
    if found := [(at, ids) for at, ids in batches(log)[1:-1] if last_copies.isdisjoint(ids)]:
        start, ids = rng.choice(found)
        places.append((log, start + 72 + 8 * len(ids)))
        if not last_copies:  # a corrupt header affects all groups
            places.append((log, start + 20))
    path, offset = rng.choice(places)
    site.note(f"DISASTER: byte {offset} of {path} flips. The node has {[*held.values()]}")
    flip(path, offset)
    await site.start([victim])
    await history.write_all(serving)
    if rng.random() < 0.4:
        await trio.sleep(rng.uniform(0, 4))
        await scene.stop([victim])
        await site.start([victim])


async def deploy_and_move(scene: Scene) -> None:
    """A changed method body is deployed with clean stops. Then groups grow, and nodes drain."""
    site, history, rng = scene.site, scene.history, scene.site.rng
    await site.stop(site.node_ids)
    site.note("DISASTER: a method body changes without a version")
    Code.offset += RELEASE_STEP
    await site.start(site.node_ids)
    await site.settle()
    small = [group.name for group in await site.any().list_groups() if group.replicas < 3]
    lines = [f"resize-group {name} --replicas 3" for name in small if rng.random() < 0.5]
    for node_id in rng.sample(site.node_ids, 2):
        lines += [f"rebalance --without {node_id} --wait", "rebalance --wait"]
    for line in lines:
        # Without a spare node, a drain reports the replicas that it cannot add.
        assert (await site.run(line)).code in ({0, 1} if "rebalance" in line else {0})
    await history.write_all([*history.required])


DISASTERS = [
    one_lost_disk,
    *[several_lost_disks, corrupt_file] * 2,
    restored_backup,
    running_copy,
]


async def check(scene: Scene) -> None:
    """Check that the nodes are one cluster, in which each group serves with all its replicas."""
    site, history = scene.site, scene.history
    assert site.up.keys() == {*site.node_ids}
    await history.write_all([*history.required])
    required = {name: [*lines] for name, lines in history.required.items()}
    await site.settle()
    groups = await site.any().list_groups()
    assert {group.name for group in groups} == history.required.keys()
    for group in groups:
        assert len(group.nodes) == min(group.replicas, len(site.node_ids)), group
        for node_id in group.nodes:
            replica = site.up[node_id].get_group(group.id)
            assert replica.status().voters == {*group.nodes}, group
            assert {*required[group.name]} <= {*replica.machine.lines}, (group, node_id)


async def test_a_cluster_survives_random_disasters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    count, disasters = rng.randint(3, 6), rng.choices(DISASTERS, k=rng.randint(2, 3))
    disasters.insert(rng.randint(0, len(disasters)), deploy_and_move)
    async with open_site(tmp_path, monkeypatch, count, rng) as site, trio.open_nursery() as clients:
        scene = Scene(site, History(site), Operator(site))
        site.note(f"seed {seed}: {count} nodes, {[each.__name__ for each in disasters]}")
        for name in "abc":
            await scene.history.create(name, rng.choice([1, 2, 3, 3, 3, min(count, 5)]))
        clients.start_soon(scene.history.keep_writing)
        for number, disaster in enumerate(disasters):
            await disaster(scene)
            await scene.operator.repair()
            with counting_batches(totals := Counter[str]()):
                await check(scene)
                await scene.history.create(f"after-{number}", 3)
            assert totals["batches applied"]
            await site.settle()
        clients.cancel_scope.cancel()
