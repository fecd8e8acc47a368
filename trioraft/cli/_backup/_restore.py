"""Creates the data directories of a new cluster from backups.

Every member of a group gets its full state, so the group can elect a leader immediately. The
cluster has a new id and its groups have new incarnations, so old nodes cannot interfere, even at
the same addresses. `storage.make_directories` ensures that no directory is usable until all are
complete.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import count
from typing import Final

import attrs
import trio

from ..._types import EntryId, GroupId, GroupKey, Index, Member, NodeId
from ...core import Configuration
from ...manager import DIRECTORY
from ...storage import (
    DirectoryStorage,
    Disk,
    FileStorage,
    GroupRecord,
    RealDisk,
    StorageConfig,
    WalStorage,
    at_work,
    draw_incarnation,
    fill_group,
    inspect_directory,
    make_directories,
    take_groups,
)
from ...wire import BackupPart, GroupCopied, GroupCopy, check_cluster_id
from .._names import ids_of
from .._output import RefusedError, listed, nodes, progress
from .._ownership import left_to_owners
from .._recover import node_of
from ._contents import BackupFile, Contents, open_parts
from ._part_file import PIECE_BYTES

_DIRECTORY_VOTERS: Final = 3
_SHOWN: Final = 20


@attrs.frozen
class Restored:
    """The new cluster."""

    cluster_id: str
    members: dict[GroupId, list[NodeId]]
    """The nodes that hold each group."""
    floor: Index = 0
    """The token floor."""


def labels(group_ids: Sequence[GroupId], names: Mapping[GroupId, str]) -> str:
    """Format groups as ``7, 'users' and 3 more``."""
    shown = [repr(names[each]) if each in names else str(each) for each in group_ids[:_SHOWN]]
    return listed(shown + [f"{len(group_ids) - _SHOWN:,} more"] * (len(group_ids) > _SHOWN))


def name_groups(group_ids: Sequence[GroupId], names: Mapping[GroupId, str]) -> str:
    """Format groups as ``groups 7 and 'users'``."""
    return f"group{'s' * (len(group_ids) > 1)} {labels(group_ids, names)}"


async def make_cluster(
    contents: Contents,
    targets: Mapping[NodeId, str],
    *,
    cluster_id: str | None = None,
    groups: Sequence[GroupId | str] = (),
    members: Mapping[GroupId, Collection[NodeId]] | None = None,
    incomplete: bool = False,
    floor: Index = 0,
    kind: type[WalStorage | FileStorage] = WalStorage,
    disk: Disk | None = None,
    randbelow: Callable[[int], int] = secrets.randbelow,
) -> Restored:
    """Create a data directory for each node of a new cluster.

    Args:
        targets: the directories, by node.
        cluster_id: None adds a random suffix to the old one.
        groups: the ids or names of the groups to restore. Empty means all.
        members: the voters of numbered groups.
        incomplete: accept backups that lack groups.
        floor: the token floor; see `fill_group`.
        disk: holds all directories. By default it is the real one.

    Raises:
        RefusedError: the arguments do not match the backups. Nothing was changed.
        GroupNotFoundError: a name is unknown.
        ConfigError: the cluster id is invalid.
        StorageError: see `make_directories`.
    """
    if cluster_id == contents.cluster_id:
        raise RefusedError(
            f"the backup is from cluster {cluster_id!r}: the new cluster needs another id, so that"
            " old nodes cannot connect to it"
        )
    keys = {
        group_id: GroupKey(
            group_id,
            draw_incarnation(
                contents.sources[group_id].copies[group_id].key.incarnation, randbelow
            ),
        )
        for group_id in _choose(contents, groups, incomplete=incomplete)
    }
    new_id = f"{contents.cluster_id}-{randbelow(1 << 32):08x}" if cluster_id is None else cluster_id
    check_cluster_id(new_id)
    configurations, directory = _place(contents, keys, sorted(targets), members or {})
    node_ids = {path: node_id for node_id, path in targets.items()}

    filled, idle = list[str](), dict[GroupKey, EntryId]()

    async def create(
        storage: DirectoryStorage, me: NodeId, copy: GroupCopy, parts: AsyncIterator[BackupPart]
    ) -> None:
        group_id = copy.key.group_id
        configuration = configurations[group_id]
        record = GroupRecord(keys[group_id], Member(me), configuration, class_name=copy.class_name)
        await fill_group(storage, record, copy, parts, floor)
        if not copy.has_exchange and copy.snapshot == copy.last:
            idle[record.key] = storage.recovered[group_id].durable.outline.last

    async def fill(base_dir: str) -> None:
        filled.append(base_dir)
        me, storage = node_ids[base_dir], kind(StorageConfig(base_dir=base_dir), disk)
        mine = {each for each, found in configurations.items() if me in found.members_by_id}
        total = len(mine - {DIRECTORY})
        numbers = count(1)

        async def take(file: BackupFile, copy: GroupCopy, parts: AsyncIterator[BackupPart]) -> None:
            group_id = copy.key.group_id
            is_wanted = group_id in mine and group_id != DIRECTORY
            if is_wanted and contents.sources[group_id] is file and file.copies[group_id] == copy:
                mine.remove(group_id)  # a copy may be followed by an equal one
                progress.show(f"node {me}: restoring group {next(numbers):,} of {total:,}")
                await create(storage, me, copy, parts)

        async with at_work(storage, me, new_id):
            if resumed := mine & {c.key.group_id for c in contents.copies if c.has_exchange}:
                await storage.write_resume_markers(dict.fromkeys(sorted(resumed), True))
            for file in contents.files:
                async with open_parts(file.path) as parts:
                    await take_groups(parts, partial(take, file))
            if directory:
                old = contents.sources[DIRECTORY].copies[DIRECTORY]
                copy = attrs.evolve(old, snapshot=old.last, snapshot_bytes=len(directory))
                async with aclosing(_parts_of(copy, directory)) as parts:
                    await create(storage, me, copy, parts)
            storage.note_idle_log_ends(idle)
            idle.clear()

    digests = ",".join(file.digest for file in contents.files)
    chosen = ",".join(map(str, keys)) if groups else "all"
    given = "".join(f" {each}={sorted(ids)}" for each, ids in sorted((members or {}).items()))
    where = " ".join(f"{node_id}={path}" for node_id, path in targets.items())
    purpose = f"restore of {digests} groups {chosen}{given} cluster {cluster_id}: {where}"
    with left_to_owners(node_ids if disk is None else ()):
        await make_directories(disk or RealDisk(), purpose, list(node_ids), fill)
    if not filled and disk is None:
        # NB: an interrupted run has filled the directories, with its own id and floor.
        report = await inspect_directory(next(iter(node_ids)))
        new_id = node_of(report).cluster_id
        starts = [group.found.durable.snapshot.index for group in report.groups.values()]
        floor = min([floor, *(start - 1 for start in starts)])
    holders = {each: sorted(configurations[each].members_by_id) for each in keys}
    return Restored(new_id, holders, floor)


async def _parts_of(copy: GroupCopy, snapshot: bytes) -> AsyncGenerator[BackupPart]:  # noqa: ASYNC900  # the caller closes it
    for start in range(0, len(snapshot), PIECE_BYTES):
        await trio.lowlevel.checkpoint()
        yield snapshot[start : start + PIECE_BYTES]
    yield GroupCopied(copy)


def lacks(
    missing: Sequence[GroupId],
    unreachable: Collection[NodeId],
    names: Mapping[GroupId, str],
    inconsistent: Sequence[GroupId] = (),
) -> str:
    """Describe what an incomplete backup lacks."""
    parts = [name_groups(missing, names)] if missing else []
    if unreachable:
        parts.append(f"any groups that only {nodes(unreachable)} held")
    if inconsistent:
        parts.append(f"a consistent cut of {name_groups(inconsistent, names)}")
    return ", and ".join(parts)


def gaps_of(contents: Contents) -> str:
    return lacks(contents.missing, contents.unreachable, contents.names, contents.inconsistent)


def _choose(
    contents: Contents, groups: Sequence[GroupId | str], *, incomplete: bool
) -> list[GroupId]:
    """Return the ids of the groups to restore."""
    known = list(contents.sources)
    if not groups:
        if not contents.is_complete and not incomplete:
            gaps = gaps_of(contents)
            raise RefusedError(
                f"the backup is incomplete: it lacks {gaps}. Add backups that have them,"
                " or restore without them: pass --incomplete, or name each group with --group"
            )
        return known
    listed_groups = contents.directory.groups if contents.directory else {}
    names = {group.name: group.id for group in listed_groups.values()}
    where = listed([file.path for file in contents.files])
    chosen = {*ids_of(groups, names if contents.directory else None, where)}
    if absent := sorted(chosen.difference(known)):
        raise RefusedError(
            f"group {labels(absent[:1], contents.names)} is not in the backup, which has"
            f" {labels(known, contents.names)}"
        )
    # Without the directory, a named group could not be found.
    return sorted(chosen | {DIRECTORY} if chosen & listed_groups.keys() else chosen)


def _place(
    contents: Contents,
    keys: Mapping[GroupId, GroupKey],
    node_ids: Sequence[NodeId],
    members: Mapping[GroupId, Collection[NodeId]],
) -> tuple[dict[GroupId, Configuration], bytes]:
    """Return the members of each group, and the new directory's snapshot, if there is one.

    The application opens numbered groups on nodes of its choice. So they stay where they were if
    the node ids are the same, and otherwise go to all nodes.
    """
    old = {
        each: file.members[each] for each, file in contents.sources.items() if each in file.members
    }
    is_same = {*node_ids} == {node_id for each in old.values() for node_id in each.members_by_id}
    everywhere = Configuration.bootstrap(node_ids)
    placed = dict.fromkeys(keys, everywhere)
    if is_same:
        for group_id in keys.keys() & old.keys():
            voters = old[group_id].voters
            learners = old[group_id].members_by_id.keys() - voters
            placed[group_id] = Configuration(voters, learners=learners, founders=voters)
    snapshot, named = b"", dict[GroupId, tuple[NodeId, ...]]()
    if contents.directory is not None and DIRECTORY in keys:
        first, others = node_ids[:_DIRECTORY_VOTERS], node_ids[_DIRECTORY_VOTERS:]
        if not is_same:
            placed[DIRECTORY] = Configuration(first, learners=others, founders=first)
        else:  # a node that was not a member yet needs a replica, or it might bootstrap another
            voters = placed[DIRECTORY].voters
            placed[DIRECTORY] = Configuration(
                voters, learners={*node_ids} - voters, founders=voters
            )
        at = contents.sources[DIRECTORY].copies[DIRECTORY].last
        snapshot, named = contents.directory.restored(keys, node_ids, placed[DIRECTORY], at)
        placed |= {group_id: Configuration.bootstrap(ids) for group_id, ids in named.items()}
    for group_id, ids in members.items():
        if group_id not in keys or group_id in named or group_id == DIRECTORY:
            raise RefusedError(f"--members: {group_id} is not a numbered group of this restore")
        if unknown := {*ids}.difference(node_ids):
            raise RefusedError(f"--members: --into has no directory for {nodes(unknown)}")
        placed[group_id] = Configuration.bootstrap(ids)
    return placed, snapshot
