"""``trioraft recover``: forced recovery of groups that have permanently lost their majority.

The command verifies the directories completely, probes the other members, and builds a plan.
Nothing changes until the operator confirms it. `storage.offline._rebuild` then re-creates the
groups. Running the command again finishes an interrupted recovery.

A group is left unchanged if:

* the intact replicas in the directories and the responding members form a quorum;
* this node is already its only member, which makes the command idempotent;
* none of its replicas in the directories is intact.

``--new-node`` creates the data directories of nodes that will join the recovered groups.
"""

from __future__ import annotations

import os
import secrets
import sys
from argparse import Namespace
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias
from zlib import crc32

import attrs
import trio

from .._errors import ConfigError, TransportError
from .._types import PLACED_IDS, EntryId, GroupId, GroupKey, Index, Member, NodeId
from ..client import connect_node
from ..core import Configuration, has_quorum
from ..storage import (
    DirectoryReport,
    DirectoryStorage,
    FileStorage,
    GroupRecord,
    GroupReport,
    NodeRecord,
    RealDisk,
    Renewal,
    StorageConfig,
    WalStorage,
    at_work,
    has_copies,
    inspect_directory,
    known_commit,
    make_directories,
)
from ..transport import TcpTransportConfig, TlsConfig, check_distinct
from ._connect import certificates_in
from ._floor import choose_floor, floor_lines
from ._fsck import compare, present_members
from ._names import ids_in_directories
from ._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    RefusedError,
    counted,
    finish,
    nodes,
    position,
    print_line,
    progress,
)

PROBE_TIMEOUT: Final = 3.0
"""How long to wait for a member to respond."""

IN_DOUBT: Final = (
    "If groups use messages or transactions, run `trioraft in-doubt` once the nodes are up, and"
    " resolve what it lists with `trioraft settle`."
)

GROUPS_SHOWN: Final = 50


async def run(options: Namespace) -> int:
    if not options.as_only_voter and not options.new_node:
        raise ConfigError("pass --as-only-voter, or --new-node NODE=DIR")
    check_distinct(dict(options.address), "--address")
    targets = directories_of(options.new_node)
    code = await _recover(options) if options.as_only_voter else EXIT_OK
    if targets and code == EXIT_OK and not options.dry_run:
        keys = await make_joining(await inspect_directory(options.directories[0]), targets)
        for node_id, path in targets.items() if not options.json else ():
            print_line(
                f"{path}: node {node_id} joins {counted(len(keys), 'group')} when it starts there"
            )
    return code


async def _recover(options: Namespace) -> int:
    base_dir = options.directories[0]
    recovered: dict[GroupId, GroupKey] = {}
    floor = choose_floor(options)
    if has_copies(base_dir):
        if options.dry_run:
            raise RefusedError(
                f"{base_dir}: a recovery was interrupted here: run it again without --dry-run"
            )
        recovered = await execute(await inspect_directory(base_dir), {}, floor)
    options.group = await ids_in_directories(options.group, options.directories)
    plan = await make_plan(
        [
            await inspect_directory(directory, deep=True, progress=progress)
            for directory in options.directories
        ],
        options,
    )
    lost = plan.those("recover")
    if not options.json:
        for line in plan_lines(plan):
            print_line(line)
        if recovered:
            print_line(f"{counted(len(recovered), 'group')} of an interrupted recovery finished")
        if lost:
            print_line(split_brain_warning(plan))
    if lost and not options.dry_run:
        question = (
            f"Re-create {counted(len(lost), 'group')} with node {plan.node_id} as the only member?"
        )
        if not options.yes and not _confirm(question):
            raise RefusedError("nothing was changed")
        sources = {group.key.group_id: plan.reports[group.source] for group in lost}
        recovered |= await execute(plan.home, sources, floor)
    has_new = bool(recovered or plan.those("done")) and not options.dry_run
    steps = next_steps(plan) if has_new else []
    lines = list[str]()
    if recovered:
        lines += floor_lines(floor, (group.last.index for group in lost if group.last))
        lines.append(f"{counted(len(recovered), 'group')} recovered. Next:")
        lines += [f"  {number}. {step}" for number, step in enumerate(steps, 1)]
    is_refused = bool(plan.those("alive")) and not lost and not recovered
    code = EXIT_PROBLEM if is_refused or plan.those("damaged") else EXIT_OK
    document = {**_document(plan, recovered, steps), "token_floor": floor if recovered else None}
    return finish(options, document, lines, code)


def _confirm(question: str) -> bool:
    """Ask the operator for confirmation.

    Raises:
        RefusedError: standard input is not a terminal.
    """
    if not sys.stdin.isatty():
        raise RefusedError(
            "nothing was changed: there is no terminal for confirmation, so pass --yes"
        )
    progress.clear()
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    return sys.stdin.readline().strip().lower() in ("y", "yes")


# --- the plan -------------------------------------------------------------------------------------

Verdict: TypeAlias = Literal["recover", "done", "alive", "damaged"]


@attrs.frozen
class GroupPlan:
    """The decision for one group."""

    key: GroupKey
    verdict: Verdict
    text: str
    source: NodeId = 0
    """The node with the most up-to-date log, or 0 if no replica is intact."""
    last: EntryId | None = None
    """The last entry of that log."""
    commit: Index = 0
    """The highest index that is known to be committed."""
    members: tuple[NodeId, ...] = ()


@attrs.define(eq=False)
class Plan:
    """The decisions for all groups of one node."""

    home: DirectoryReport
    """The directory of the surviving node."""
    reports: Mapping[NodeId, DirectoryReport]
    groups: list[GroupPlan]
    answering: Mapping[NodeId, str]
    silent: Sequence[NodeId]
    """Members that were probed and did not respond."""
    unasked: Sequence[NodeId]
    """Members whose address is not known."""

    @property
    def node_id(self) -> NodeId:
        return node_of(self.home).node_id

    def those(self, verdict: Verdict) -> list[GroupPlan]:
        return [group for group in self.groups if group.verdict == verdict]

    def others(self) -> list[NodeId]:
        """Return the other members of the groups to recover. After an earlier recovery they are
        unknown, so return all peers.
        """
        members = {member for group in self.those("recover") for member in group.members}
        return sorted((members or {*self.home.peers}) - {self.node_id})


def node_of(report: DirectoryReport) -> NodeRecord:
    if report.node is None:
        raise RefusedError(
            f"{report.base_dir}: node.toml is missing or corrupt, so the directory's node is"
            " unknown: leave it out"
        )
    return report.node


async def make_plan(reports: Sequence[DirectoryReport], options: Namespace) -> Plan:
    """Inspect the directories, probe the members, and decide about each group. The first directory
    is that of the surviving node.

    Raises:
        RefusedError: the directories are unusable or inconsistent.
    """
    by_node = _by_node(reports, force=options.force)
    home, found = node_of(reports[0]), _newest(by_node)
    if missing := sorted({*options.group} - found.keys()):
        raise RefusedError(f"there is no group {missing[0]} in these directories")
    chosen = [found[group_id] for group_id in sorted({*options.group} or found)]
    members = {
        member
        for _, replicas in chosen
        for group in replicas.values()
        if group.configurations
        for member in group.configurations[-1][1].voter_ids()
    } - by_node.keys()
    peers = [peer for report in reports for peer in report.peers.values() if peer.address]
    peers.sort(key=lambda peer: peer.address_version)
    places = {**{peer.node_id: peer.address for peer in peers}, **dict(options.address)}
    asked = {node_id: places[node_id] for node_id in sorted(members) if node_id in places}
    tls = certificates_in(options.certificates) if options.certificates else None
    answering = await probe_members(asked, home.cluster_id, tls)
    return Plan(
        reports[0],
        by_node,
        [
            plan_group(key, replicas, home.node_id, answering, force=options.force)
            for key, replicas in chosen
        ],
        answering,
        sorted(asked.keys() - answering.keys()),
        sorted(members - asked.keys()),
    )


def _by_node(reports: Sequence[DirectoryReport], *, force: bool) -> dict[NodeId, DirectoryReport]:
    for report in reports:
        node_of(report)
        if report.user is not None:
            raise RefusedError(
                f"{report.base_dir} is in use by {report.user}: stop that node first"
            )
    cluster = compare(reports)
    if cluster.findings:
        raise RefusedError(f"{cluster.findings[0]}. Name directories of one cluster, each once")
    # NB: ignore the invariants that assume one point in time. An old copy of a disk is better than
    # none.
    against = [each for each in cluster.contradictions if not each[1].needs_same_time]
    if against and not force:
        key, contradiction = against[0]
        raise RefusedError(
            f"the directories contradict each other in group {key}: {contradiction.text}. Pass"
            " only the surviving node's directory, or --force to use the most up-to-date log"
            " anyway"
        )
    return {node_of(report).node_id: report for report in reports}


Replicas: TypeAlias = dict[NodeId, GroupReport]


def _newest(reports: Mapping[NodeId, DirectoryReport]) -> dict[GroupId, tuple[GroupKey, Replicas]]:
    """Return the newest incarnation of each group, with its replicas. Removed groups are
    skipped.
    """
    found: dict[GroupKey, Replicas] = {}
    for node_id, report in reports.items():
        for group_id, group in report.groups.items():
            if group.found.tombstone is None:
                found.setdefault(group.key or GroupKey(group_id), {})[node_id] = group
    return {key.group_id: (key, found[key]) for key in sorted(found)}


async def probe_members(
    addresses: Mapping[NodeId, str], cluster_id: str, tls: TlsConfig | None
) -> dict[NodeId, str]:
    """Probe nodes concurrently. Return those that may be alive, with a description of each.

    A listener that fails the handshake counts as alive, because it may be a node that requires TLS.

    Raises:
        ConfigError: an address or a certificate is invalid.
    """
    config = TcpTransportConfig(connect_timeout=PROBE_TIMEOUT, insecure=True)
    found: dict[NodeId, str] = {}
    wrong = list[ConfigError]()

    async def ask(node_id: NodeId, address: str) -> None:
        try:
            async with connect_node(
                address, cluster_id=cluster_id, tls=tls, config=config
            ) as connection:
                found[node_id] = f"node {connection.node_id} responds at {address}"
        except TransportError as error:
            if error.kind not in ("away", "wrong-cluster"):
                found[node_id] = (
                    f"something listens at {address}, but the handshake failed ({error.kind})"
                )
        except ConfigError as error:
            wrong.append(error)

    async with trio.open_nursery() as nursery:
        for node_id, address in addresses.items():
            nursery.start_soon(ask, node_id, address)
    if wrong:
        raise wrong[0]
    return found


def plan_group(
    key: GroupKey, replicas: Replicas, home: NodeId, answering: Iterable[NodeId], *, force: bool
) -> GroupPlan:
    """Decide whether to recover a group, and from which replica."""
    intact = {
        node_id: group
        for node_id, group in replicas.items()
        if not group.is_damaged and group.found.record and not group.found.record.awaits_number
    }
    if not intact:
        text = "no replica here is intact: add the directory of another member"
        return GroupPlan(key, "damaged", text)
    # The most up-to-date log (paper 5.4.1) has everything that any of them knows to be committed.
    best = max(intact, key=lambda each: (intact[each].found.durable.outline.last, each == home))
    last = intact[best].found.durable.outline.last
    commit = max(known_commit(group.found) for group in replicas.values())
    configuration = intact[best].configurations[-1][1]
    there = present_members(configuration, intact) | {*answering}
    verdict: Verdict = "recover"
    if best == home and configuration.members() == (home,):
        verdict, text = "done", f"node {home} is the only member"
    elif not force and has_quorum(configuration, there):
        voters = there & {*configuration.voter_ids()}
        verdict, text = "alive", f"{nodes(voters)} are a majority: start them, and nothing is lost"
    elif commit > last.index:
        text = f"committed entries {last.index + 1} to {commit} are lost, and possibly more"
    else:
        text = f"known to be committed up to {commit}"
        if commit < last.index:
            text += (
                f"; entries {commit + 1} to {last.index} may never have been acknowledged, but"
                " will be committed"
            )
        text += f"; any entries after {last} on other nodes are lost"
    return GroupPlan(key, verdict, text, best, last, commit, configuration.members())


# --- printing the plan ----------------------------------------------------------------------------

_VERDICTS: Final[dict[Verdict, str]] = {
    "recover": "lost its majority",
    "done": "needs nothing",
    "alive": "UNCHANGED",
    "damaged": "CORRUPT",
}


def plan_lines(plan: Plan) -> Iterator[str]:
    yield f"{plan.home.base_dir}: node {plan.node_id} of cluster {node_of(plan.home).cluster_id!r}"
    for group in plan.groups[:GROUPS_SHOWN]:
        log = "" if group.last is None else f", log up to {group.last}"
        where = "" if group.source in (0, plan.node_id) else f" of node {group.source}"
        yield f"  group {group.key}: {_VERDICTS[group.verdict]}{log}{where}; {group.text}"
    if (more := len(plan.groups) - GROUPS_SHOWN) > 0:
        rest = Counter(group.verdict for group in plan.groups[GROUPS_SHOWN:])
        kinds = ", ".join(f"{count:,} {_VERDICTS[verdict]}" for verdict, count in rest.items())
        yield f"  and {more:,} more groups: {kinds}; --json lists them all"
    for node_id, answer in sorted(plan.answering.items()):
        yield f"  node {node_id} is alive: {answer}"
    if plan.silent:
        yield f"  {nodes(plan.silent)}: no response"
    if plan.unasked:
        yield (
            f"  {nodes(plan.unasked)}: not probed, because no address is known; pass --address"
            f" {plan.unasked[0]}=HOST:PORT"
        )


def split_brain_warning(plan: Plan) -> str:
    """Return the split-brain warning that precedes the confirmation."""
    others = plan.others()
    return (
        "Make sure that the old replicas of these groups on"
        f" {nodes(others) if others else 'other nodes'} never run again. Otherwise the old and the"
        " new groups could accept different writes (split brain)."
    )


def next_steps(plan: Plan) -> list[str]:
    """Return the operator's next steps after a recovery, in order."""
    base_dir, me, others = plan.home.base_dir, plan.node_id, plan.others()
    running = [node_id for node_id in others if node_id in plan.answering]
    gone = [node_id for node_id in others if node_id not in plan.answering]
    steps = [f"Start node {me} as before. It serves these groups alone."]
    numbered = [group for group in plan.groups if group.key.group_id not in PLACED_IDS]
    if running:
        rejoin = "add_group(ID, join=True, incarnation=NEW)" if numbered else "restart the node"
        steps.append(
            f"On {nodes(running)} (still running): keep a copy of the data directory. Then call"
            f" remove_group(ID, force=True) for each of these groups, and {rejoin}."
        )
    if gone:
        rest = " ".join(f"{node_id}=NEW-DIRECTORY" for node_id in gone)
        steps.append(
            f"Move the old directories of {nodes(gone)} away, if there are any, together with any"
            " state that their state machines store elsewhere. Keep them until the recovery is"
            " verified."
        )
        steps += [
            f"Create new ones: trioraft recover {base_dir} --new-node {rest}",
            f"Start {nodes(gone)} there, as before.",
        ]
    if others and len(numbered) < len(plan.groups):
        steps.append("Placement adds them to the named groups again: watch `trioraft status`.")
    if others and numbered:
        which = "numbered group" if len(numbered) < len(plan.groups) else "group"
        voters = ",".join(map(str, sorted([me, *others])))
        steps.append(f"Add them to each {which}: trioraft change-members GROUP --voters {voters}")
    return [*steps, IN_DOUBT]


def _document(plan: Plan, recovered: Mapping[GroupId, GroupKey], steps: Sequence[str]) -> Any:
    new = {group_id: key.incarnation for group_id, key in recovered.items()}
    return {
        "directory": plan.home.base_dir,
        "node_id": plan.node_id,
        "groups": [
            {
                "group": group.key.group_id,
                "incarnation": group.key.incarnation,
                "verdict": group.verdict,
                "text": group.text,
                "source": group.source or None,
                "last": group.last and position(group.last),
                "committed": group.commit,
                "new_incarnation": new.get(group.key.group_id),
            }
            for group in plan.groups
        ],
        "answering": plan.answering,
        "silent": plan.silent,
        "not_asked": plan.unasked,
        "next": steps,
    }


# --- executing the plan ---------------------------------------------------------------------------


async def execute(
    home: DirectoryReport, sources: Mapping[GroupId, DirectoryReport], floor: Index
) -> dict[GroupId, GroupKey]:
    """Re-create groups in `home`, each from its source directory, which may be `home` itself.
    Finish any interrupted recovery first. Return the new group keys.
    """
    storages: dict[DirectoryReport, DirectoryStorage] = {}
    async with AsyncExitStack() as stack:
        for report in {home, *sources.values()}:
            node, kind = node_of(report), storage_kind(report)
            storages[report] = kind(StorageConfig(base_dir=report.base_dir))
            await stack.enter_async_context(
                at_work(storages[report], node.node_id, node.cluster_id)
            )
        renewal = Renewal(
            storages[home],
            RealDisk(),
            node_of(home).node_id,
            node_of(home).cluster_id,
            secrets.randbelow,
            lambda key: progress(f"group {key} recovered", 0),
            floor,
        )
        await renewal.recover({group_id: storages[report] for group_id, report in sources.items()})
        await renewal.forget_stores()
        return renewal.renewed


def storage_kind(report: DirectoryReport) -> type[WalStorage | FileStorage]:
    return WalStorage if report.has_shared_log else FileStorage


# --- new directories ------------------------------------------------------------------------------


def directories_of(pairs: Sequence[tuple[NodeId, str]]) -> dict[NodeId, str]:
    """Return the new directories by node, in order.

    Raises:
        ConfigError: a node or a directory is named twice, or one directory is inside another.
    """
    directories = dict(sorted(pairs))
    real = {Path(os.path.realpath(path)) for path in directories.values()}
    if len(real) < len(pairs):
        raise ConfigError("name each node and each directory once")
    for path in real:
        if outer := real.intersection(path.parents):
            raise ConfigError(f"{path} is inside {min(outer)}: give each node a separate directory")
    return directories


async def make_nodes(
    targets: Mapping[NodeId, str],
    cluster_id: str,
    kind: type[WalStorage | FileStorage],
    purpose: str,
    fill: Callable[[NodeId, DirectoryStorage], Awaitable[None]],
) -> None:
    """Create the data directories of new nodes; see `make_directories`.

    Args:
        targets: the directories, by node.
        fill: creates the groups in one node's storage.
    """
    node_ids = {path: node_id for node_id, path in targets.items()}

    async def fill_directory(base_dir: str) -> None:
        storage = kind(StorageConfig(base_dir=base_dir))
        async with at_work(storage, node_ids[base_dir], cluster_id):
            await fill(node_ids[base_dir], storage)

    where = " ".join(f"{node_id}={path}" for node_id, path in targets.items())
    await make_directories(RealDisk(), f"{purpose}: {where}", list(node_ids), fill_directory)


async def make_joining(report: DirectoryReport, targets: Mapping[NodeId, str]) -> list[GroupKey]:
    """Create the directories of nodes that will join the recovered groups, and return those
    groups.
    """
    node = node_of(report)
    if node.node_id in targets:
        raise RefusedError(f"node {node.node_id} is the surviving node: list only the others")
    classes = {
        group.key: group.found.record.class_name if group.found.record else ""
        for group in report.groups.values()
        if group.key is not None and group.key.is_drawn and group.found.tombstone is None
    }
    keys = sorted(classes)
    if not keys:
        raise RefusedError(
            "nothing was changed: to add a node to a group that has its majority, see"
            " docs/backup.md#replace-a-lost-disk. --new-node is only for recovered groups, and"
            f" {report.base_dir} has none. Only if a majority is permanently lost, recover them"
            " with --as-only-voter"
        )

    async def fill(node_id: NodeId, storage: DirectoryStorage) -> None:
        for key in keys:
            me, nothing, name = Member(node_id), Configuration(()), classes[key]
            await storage.create_group(
                GroupRecord(key, me, nothing, awaits_number=True, class_name=name)
            )

    purpose = f"to join the groups of node {node.node_id} ({crc32(repr(keys).encode()):08x})"
    await make_nodes(targets, node.cluster_id, storage_kind(report), purpose, fill)
    return keys
