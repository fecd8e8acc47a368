"""``trioraft recover``: forced recovery of groups that have permanently lost their majority.

The command verifies the directories completely, probes the other members, and builds a plan
(`_recovery`). Nothing changes until the operator confirms it. `storage.offline._rebuild` then
re-creates the groups. The group directory comes last, and then the stale replicas are set aside.
Each step leaves a state from which the same command plans the rest.

``--survey`` writes the file that stands for a directory on other hosts. ``--new-node`` creates the
data directories of nodes that will join the recovered groups.
"""

from __future__ import annotations

import os
import secrets
import shlex
from argparse import Namespace
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final
from zlib import crc32

import attrs
import trio

from .._errors import ConfigError, TransportError
from .._types import DIRECTORY, PLACED_IDS, GroupId, GroupKey, Index, Member, NodeId
from ..client import connect_node
from ..core import Configuration
from ..manager import DIRECTORY_CLASS, StoredDirectory
from ..storage import (
    DirectoryReport,
    DirectoryStorage,
    FileStorage,
    GroupRecord,
    NodeRecord,
    RealDisk,
    Renewal,
    StorageConfig,
    WalStorage,
    at_work,
    has_copies,
    inspect_directory,
    make_directories,
)
from ..transport import TcpTransportConfig, TlsConfig, check_distinct
from ._connect import certificates_in
from ._floor import choose_floor, floor_lines
from ._fsck import compare
from ._names import ids_by_names, inspect_with_names, newest_names
from ._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    RefusedError,
    confirm,
    counted,
    finish,
    listed,
    nodes,
    print_line,
    progress,
)
from ._ownership import left_to_owners
from ._recovery._plan import GroupPlan, Plan, make_plan, members_of
from ._recovery._survey import NodeSurvey, read_survey, survey_of, write_survey
from ._recovery._text import groups_document, next_steps, plan_lines, warnings

PROBE_TIMEOUT: Final = 3.0
"""How long to wait for a member to respond."""

IN_DOUBT: Final = (
    "If groups use messages or transactions, run `trioraft in-doubt` once the nodes are up, and"
    " resolve what it lists with `trioraft settle`."
)


@attrs.frozen
class Local:
    """A data directory on this host."""

    report: DirectoryReport
    stored: StoredDirectory | None
    survey: NodeSurvey


async def run(options: Namespace) -> int:
    if options.survey is not None:
        return await _write_survey(options)
    if not options.as_only_voter and not options.new_node:
        raise ConfigError("pass --as-only-voter, or --new-node NODE=DIR, or --survey FILE")
    check_distinct(dict(options.address), "--address")
    targets = directories_of(options.new_node)
    files = [path for path in options.directories if await trio.Path(path).is_file()]
    paths = [path for path in options.directories if path not in files]
    if not paths:
        raise ConfigError(f"{files[0]} is not a directory: pass a node's data directory too")
    code = EXIT_OK
    if options.as_only_voter:
        with left_to_owners(() if options.dry_run else filter(os.path.isdir, paths)):
            code = await _recover(options, paths, files)
    if targets and code == EXIT_OK and not options.dry_run:
        with left_to_owners(targets.values(), like=paths[0]):
            keys = await make_joining(await inspect_directory(paths[0]), targets)
        for node_id, path in targets.items() if not options.json else ():
            print_line(
                f"{path}: node {node_id} joins {counted(len(keys), 'group')} when it starts there"
            )
    return code


async def _write_survey(options: Namespace) -> int:
    if len(options.directories) > 1 or options.as_only_voter or options.new_node or options.group:
        raise ConfigError("--survey takes one directory, and no other action or --group")
    [base_dir] = options.directories
    if has_copies(base_dir):
        raise RefusedError(f"{base_dir}: a recovery was interrupted here: run it again first")
    [local] = (await _inspect([base_dir], force=False)).values()
    node_id = local.survey.node_id
    if not options.dry_run:
        await write_survey(local.survey, options.survey)
    text = (
        f"{options.survey}: the survey of node {node_id}. Keep the node stopped. Copy the surveys"
        " of all survivors to each of their hosts, and pass them after DIR to `trioraft recover`."
    )
    return finish(options, {"directory": base_dir, "node_id": node_id}, [text])


async def _recover(options: Namespace, paths: Sequence[str], files: Sequence[str]) -> int:
    recovered: dict[GroupId, GroupKey] = {}
    floor = choose_floor(options)
    for path in filter(has_copies, paths):
        if options.dry_run:
            raise RefusedError(
                f"{path}: a recovery was interrupted here: run it again without --dry-run"
            )
        async with AsyncExitStack() as stack:
            renewal = await _open(stack, await inspect_directory(path), floor)
            await renewal.finish()
            recovered |= renewal.renewed
    here = await _inspect(paths, force=options.force)
    me, home = next(iter(here.items()))
    surveys = await _surveys(here, files)
    names = newest_names((each.report, each.stored) for each in here.values())
    if files:  # all hosts must agree
        names = make_plan(surveys, {}, None, (), force=True).listing.names
    chosen = ids_by_names(options.group, names, listed(options.directories))
    members = members_of(surveys.values()) - surveys.keys()
    known = sorted((at, each) for one in surveys.values() for each, at in one.addresses.items())
    places = {each: address for (_, address), each in known} | dict(options.address)
    asked = {node_id: places[node_id] for node_id in sorted(members) if node_id in places}
    tls = certificates_in(options.certificates) if options.certificates else None
    answering = await probe_members(asked, home.survey.cluster_id, tls)
    silent, unasked = sorted(asked.keys() - answering.keys()), sorted(members - asked.keys())
    plan = make_plan(surveys, answering, None if files else me, chosen, force=options.force)
    lost = plan.those("recover")
    if files and (numbered := [group for group in lost if group.id not in PLACED_IDS]):
        raise RefusedError(
            f"group {numbered[0].id} is a numbered group, which cannot be recovered from surveys:"
            " copy the survivors' directories to one host, and pass those"
        )
    if not options.json:
        for node_id, local in here.items():
            cluster_id = local.survey.cluster_id
            print_line(f"{local.report.base_dir}: node {node_id} of cluster {cluster_id!r}")
        for line in plan_lines(plan, silent, unasked):
            print_line(line)
        if recovered:
            print_line(f"{counted(len(recovered), 'group')} of an interrupted recovery finished")
        for line in warnings(plan) if lost else ():
            print_line(line)
    lines, steps = list[str](), list[str]()
    has_stale = any(_stale(plan, local) for local in here.values())
    if not options.dry_run and (lost or has_stale or plan.recreated()):
        if (lost or has_stale) and not options.yes and not confirm(_question(lost)):
            raise RefusedError("nothing was changed")
        renewed, kept = await execute(plan, here, floor)
        recovered |= renewed
        base_dirs = {node_id: local.report.base_dir for node_id, local in here.items()}
        steps = [*next_steps(plan, base_dirs, files), IN_DOUBT]
        if recovered:
            lines += floor_lines(floor, (group.last.index for group in lost if group.last))
        lines += [f"Replicas that were replaced are kept in {path}" for path in kept]
        lines.append(f"{counted(len(recovered), 'group')} recovered. Next:")
        lines += [f"  {number}. {step}" for number, step in enumerate(steps, 1)]
    is_refused = bool(plan.those("alive")) and not (recovered or has_stale or plan.recreated())
    code = EXIT_PROBLEM if is_refused or plan.those("damaged") else EXIT_OK
    document = {
        "directory": home.report.base_dir,
        "node_id": me,
        "groups": groups_document(plan, recovered),
        "answering": answering,
        "silent": silent,
        "not_asked": unasked,
        "next": steps,
        "token_floor": floor if recovered else None,
    }
    return finish(options, document, lines, code)


def _question(lost: Sequence[GroupPlan]) -> str:
    if not lost:
        return "Set aside the replicas that an earlier recovery has replaced?"
    targets = {group.voters[0] for group in lost}
    who = nodes(targets) if len(targets) == 1 else f"one of {nodes(targets)}"
    return f"Re-create {counted(len(lost), 'group')} with {who} as the only member?"


# --- the inputs -----------------------------------------------------------------------------------


def node_of(report: DirectoryReport) -> NodeRecord:
    if report.node is None:
        raise RefusedError(
            f"{report.base_dir}: node.toml is missing or corrupt, so the directory's node is"
            " unknown: leave it out"
        )
    return report.node


async def _inspect(paths: Sequence[str], *, force: bool) -> dict[NodeId, Local]:
    """Verify the directories, and return them by node, in order.

    Raises:
        RefusedError: the directories are unusable or inconsistent.
    """
    inspected = [await inspect_with_names(path) for path in paths]
    found = dict[NodeId, Local]()
    for report, stored in inspected:
        node = node_of(report)
        if report.user is not None:
            raise RefusedError(
                f"{report.base_dir} is in use by {report.user}: stop that node first"
            )
        survey = survey_of(report, node, stored.listing if stored else None)
        found[node.node_id] = Local(report, stored, survey)
    cluster = compare([report for report, _ in inspected], newest_names(inspected))
    if cluster.findings:
        raise RefusedError(f"{cluster.findings[0]}. Name directories of one cluster, each once")
    # NB: ignore the invariants that assume one point in time. An old copy of a disk is better than
    # none.
    against = [each for each in cluster.contradictions if not each[1].needs_same_time]
    if against and not force:
        key, contradiction = against[0]
        raise RefusedError(
            f"the directories contradict each other in group {cluster.label(key)}:"
            f" {contradiction.text}. Leave out the directory that is wrong, or pass --force with"
            " --group to use the most up-to-date log anyway"
        )
    return found


async def _surveys(here: Mapping[NodeId, Local], files: Sequence[str]) -> dict[NodeId, NodeSurvey]:
    """Return the surveys to plan from: those in the files if there are any, so that the plan is the
    same on every host and in every run.

    Raises:
        RefusedError: the files do not match each other or the directories.
    """
    if not files:
        return {node_id: local.survey for node_id, local in here.items()}
    surveys, cluster_id = dict[NodeId, NodeSurvey](), next(iter(here.values())).survey.cluster_id
    for path in files:
        survey = await read_survey(path)
        if survey.cluster_id != cluster_id:
            raise RefusedError(f"{path} is from cluster {survey.cluster_id!r}, not {cluster_id!r}")
        if surveys.setdefault(survey.node_id, survey) is not survey:
            raise RefusedError(f"{path} is a second survey of node {survey.node_id}: pass only one")
    for node_id, local in here.items():
        base_dir, then = local.report.base_dir, surveys.get(node_id)
        if then is None or then.store_id != local.survey.store_id:
            raise RefusedError(
                f"pass the survey of {base_dir} too, so that all hosts plan from the same files:"
                f" trioraft recover {shlex.quote(base_dir)} --survey node-{node_id}.survey"
            )
        for group_id, now in local.survey.replicas.items():
            old = then.replicas.get(group_id)
            # An earlier run may have re-created the group, or set it aside.
            is_new = now.key.is_drawn and (old is None or now.key > old.key)
            if now.state in ("intact", "corrupt") and now != old and not is_new:
                raise RefusedError(
                    f"{base_dir} has changed since its survey, so the node has run: stop all"
                    " survivors, and write all surveys again"
                )
    return surveys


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


# --- executing the plan ---------------------------------------------------------------------------


async def _open(stack: AsyncExitStack, report: DirectoryReport, floor: Index) -> Renewal:
    node, storage = node_of(report), storage_kind(report)(StorageConfig(base_dir=report.base_dir))
    await stack.enter_async_context(at_work(storage, node.node_id, node.cluster_id))
    return Renewal(
        storage,
        RealDisk(),
        node.node_id,
        node.cluster_id,
        secrets.randbelow,
        lambda key: progress(f"group {key} recovered", 0),
        floor,
    )


def _stale(plan: Plan, local: Local) -> list[GroupPlan]:
    """Return the groups whose replica in a directory has yet to be set aside. A corrupt one cannot
    be copied and cannot run, so it stays.
    """
    me, replicas = local.survey.node_id, local.survey.replicas
    return [
        group
        for group in plan.groups
        if me in group.stale
        and replicas[group.id].state in ("intact", "empty")
        and replicas[group.id].key <= group.key
    ]


async def execute(
    plan: Plan, here: Mapping[NodeId, Local], floor: Index
) -> tuple[dict[GroupId, GroupKey], list[str]]:
    """Carry out the part of a plan that concerns these directories. Return the new group keys, and
    the files with the replicas that were set aside.
    """
    keys, kept = dict[GroupId, GroupKey](), list[str]()
    pending = [
        group
        for group in plan.those("recover")
        if group.source in here and here[group.source].survey.replicas[group.id].key == group.key
    ]
    async with AsyncExitStack() as stack:
        opened = {at: await _open(stack, local.report, floor) for at, local in here.items()}

        async def set_aside(node_id: NodeId, *, is_target: bool) -> None:
            stale = _stale(plan, here[node_id])
            if ids := [group.id for group in stale if (node_id in group.voters) == is_target]:
                kept.append(await opened[node_id].set_aside(ids))

        for node_id, renewal in opened.items():
            await set_aside(node_id, is_target=True)
            mine = [each for each in pending if each.voters == (node_id,) and each.id != DIRECTORY]
            await renewal.recover({group.id: opened[group.source].storage for group in mine})
            keys |= renewal.renewed
        for group in pending:
            stored = here[group.source].stored
            if group.id == DIRECTORY and stored is not None and group.last is not None:
                locations = plan.locations | {
                    each: plan.locations[each]._replace(incarnation=keys[each].incarnation)
                    for each in keys.keys() & plan.locations.keys()
                }
                state = stored.recover(locations, plan.survivors(), group.key, group.last)
                renewal = opened[group.voters[0]]
                await renewal.recover({DIRECTORY: opened[group.source].storage}, {DIRECTORY: state})
                keys |= renewal.renewed
        for node_id, renewal in opened.items():
            await set_aside(node_id, is_target=False)
            await _join(renewal, plan, keys)
            await renewal.forget_stores(
                plan.survivors(), has_new_directory=plan.has_new_directory()
            )
    return keys, kept


async def _join(renewal: Renewal, plan: Plan, keys: Mapping[GroupId, GroupKey]) -> None:
    """Give a node empty replicas in place of its stale ones, so that the application opens the new
    incarnations. Placement does that for named groups, and for the directory if its key is unknown.
    """
    for group in plan.recreated():
        key = keys.get(group.id) if group.verdict == "recover" else group.key
        is_due = renewal.node_id in group.stale and (
            group.id == DIRECTORY or group.id not in PLACED_IDS
        )
        if key and is_due and (old := renewal.storage.recovered[group.id].tombstone) and old < key:
            await renewal.storage.create_group(_joining(key, renewal.node_id))


def _joining(key: GroupKey, node_id: NodeId) -> GroupRecord:
    name = DIRECTORY_CLASS if key.group_id == DIRECTORY else ""
    return GroupRecord(key, Member(node_id), Configuration(()), awaits_number=True, class_name=name)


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
    drawn = [group for group in report.groups.values() if group.key and group.key.is_drawn]
    directory = report.groups.get(DIRECTORY)
    # A recovery on another host leaves only a tombstone of the group directory here.
    if not any(group.found.tombstone is None for group in drawn) and not (
        directory and directory.found.tombstone
    ):
        raise RefusedError(
            "nothing was changed: to add a node to a group that has its majority, see"
            " docs/troubleshooting.md#replaced-disks. --new-node is only for recovered groups, and"
            f" {report.base_dir} has none. Only if a majority is permanently lost, recover them"
            " with --as-only-voter"
        )

    # The group directory assigns the named groups.
    keys = sorted(
        group.key
        for group in drawn
        if group.key and group.key.group_id not in PLACED_IDS
        if group.found.tombstone is None
    )
    keys += [directory.key] if directory and directory.key else []

    async def fill(node_id: NodeId, storage: DirectoryStorage) -> None:
        for key in keys:
            await storage.create_group(_joining(key, node_id))

    purpose = f"to join the groups of node {node.node_id} ({crc32(repr(keys).encode()):08x})"
    await make_nodes(targets, node.cluster_id, storage_kind(report), purpose, fill)
    return keys
