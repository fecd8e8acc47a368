"""Builds a node's JSON status reports and evaluates its health checks.

`node_report` is the document behind ``/status`` and ``trioraft status``: problems first, most
severe first and each with a next step, then statistics. `group_rows` lists groups, and
`group_report` describes one. `why_not_live` and `why_not_ready` implement the health checks.

`docs/monitoring.md` documents the fields. Adding one is compatible; any other change needs a new
`REPORT_VERSION`. Times are in seconds and sizes in bytes, and infinite or unknown values are null.

A report does not visit healthy groups unless it lists them (see `_monitor`).
"""

from __future__ import annotations

import heapq
import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final

import attrs
import trio

from ..._errors import GroupNotFoundError, explain, name_nodes
from ..._types import GroupId, NodeId
from ...client import PLACED_IDS
from ...group import Driver, Trouble, pending_of
from ...observe import report_with_names, with_names
from ...replicated import Replicated
from .._certificates import warning_period
from .._parts import NodeParts
from .._peers import PeerStatus
from ..repair._problems import find_rebuilt, find_repairs
from ._clock_problems import find_wrong_clocks
from ._cluster_problems import (
    TOO_FEW_REPLICAS,
    describe_loss,
    find_exposure,
    find_lost_groups,
    find_missing_directory,
    find_notes,
    find_short_groups,
)
from ._format import Problem, Report, counted, finite, sentence
from ._identity_problems import find_own_rejection, find_peer_conflicts
from ._memory import find_shortage
from ._pending import has_exchange, report_pending
from ._resources import describe_low_space

REPORT_VERSION: Final = 1

ROWS_MAX: Final = 100
"""The maximum page size of a group list. Building a page blocks the event loop."""


_SHOWN: Final = 20
"""The maximum number of groups with problems in a node's report."""

_FAILURE_AFTER: Final = 3.0
"""Seconds for which an unavailable group counts as a warning before it becomes a failure."""

_SHARED_AFTER: Final = 5
"""Election timeouts for which a group's problem must last before peers are told, unless it is in
`_LASTING`. The others also occur briefly during restarts, elections and bursts of writes.
"""
_LASTING: Final = (Trouble.STOPPED, Trouble.DIFFERS, Trouble.TWO_GROUPS)


def node_report(parts: NodeParts) -> Report:
    """Return a node's health, problems and statistics."""
    monitor, hosting, storage = parts.monitor, parts.hosting, parts.storage
    hosting.checker.poll()
    pending = hosting.checker.pending.report()
    monitor.watch()
    parts.census.update()
    parts.usage.update()
    peers = parts.peer_status()
    problems = _sorted_and_named(parts, _problems(parts, peers))
    # A node that has the directory counts replicas itself.
    ignored = [TOO_FEW_REPLICAS] * parts.census.has_directory
    problems += [*parts.census.peer_problems.describe(problems, parts.book.addresses(), ignored)]
    kinds = Counter(found.trouble.value for found in monitor.troubled.values())
    lost = {each: group for each, group in parts.census.lost.items() if group.is_certain}
    exposed = parts.census.exposures.find()
    identity, age, space = parts.identity, storage.sync_age(), monitor.resources.space
    report = {
        "version": REPORT_VERSION,
        "time": time.time(),
        "node": {
            "id": identity.node_id,
            "cluster": identity.cluster_id,
            "store": identity.store_id,
            "incarnation": identity.incarnation,
            "listens_at": list(parts.bound_addresses),
        },
        "is_well": not problems,
        "headline": problems[0].to_json() if problems else _healthy_headline(parts, peers),
        "problems": [each.to_json() for each in problems],
        "notes": [
            each.to_json(is_note=True) for each in (*find_notes(parts), *find_rebuilt(parts))
        ],
        "nodes": _nodes(parts, peers),
        "groups": {
            "known": _count_groups(parts, monitor.stored()),
            "stored": len(monitor.stored()),
            "open": len(hosting.opened),
            "led_here": monitor.leading[identity.node_id],
            "without_leader": len(hosting.running) - monitor.leading.total(),
            "troubled": dict(sorted(kinds.items())),
            "without_majority": len(lost)
            if parts.census.has_directory
            else max(parts.census.lost_elsewhere().values(), default=0),
            "too_few_replicas": len(parts.census.short) if parts.census.has_directory else None,
            "exposed": len({each.group for each in exposed}),
        },
        "without_majority": [
            {
                "group": group_id,
                "name": lost[group_id].name,
                "nodes": list(lost[group_id].nodes),
                "text": describe_loss(lost[group_id]),
            }
            for group_id in heapq.nsmallest(_SHOWN, lost)
        ],
        "exposed": [each._asdict() | {"name": each.name or None} for each in exposed[:_SHOWN]],
        **_rankings(parts),
        "pending": pending,
        "certificates": [
            {"subject": each.subject, "path": str(each.path), "expires_at": each.expires_at}
            | {"warns_at": each.expires_at - warning_period(each)}
            for each in (() if parts.certificates is None else parts.certificates.chain)
        ],
        "troubled": group_rows(parts, troubled=True, count=_SHOWN),
        "disk": {
            "state": _disk_state(parts),
            "write_waits": finite(age),
            "free": space and space.free,
            "size": space and space.size,
            "is_low": space and space.is_low,
            "syncs": storage.sync_count,
            "sync_method": storage.sync_method,
            "log_memory": parts.node.log_memory,
        },
        "latency": {
            **{name: attrs.asdict(stage) for name, stage in monitor.stages.summary().items()},
            "samples": len(monitor.stages),  # last, because samples may expire meanwhile
        },
        "snapshots": [
            {
                "group": move.group_id,
                "name": parts.directory.name_of(move.group_id),
                "node": move.peer,
                "is_sent": move.is_sent,
                "done": move.done,
                "size": move.size,
            }
            for move in parts.node.snapshot_traffic.moves()
        ],
        "counters": attrs.asdict(parts.node.counters),
        "last_event": monitor.event_history.last,
    }
    return _with_names(parts, report)


def _with_names(parts: NodeParts, report: Report) -> Report:
    """Replace the ids of named groups in a report's messages."""
    named: Report = report_with_names(report, parts.directory.name_of)
    return named


def _count_groups(parts: NodeParts, local: Collection[GroupId]) -> int:
    """Count the `local` groups, and the named groups that are only on other nodes."""
    if (directory := parts.census.directory) is None:
        return len(local)
    return len(directory.groups) + sum(each not in directory.groups for each in local)


async def share_problems(parts: NodeParts) -> None:
    """Tell the peers the problems that they cannot see themselves, until cancelled."""
    await parts.census.peer_problems.run(partial(_problems_for_peers, parts))


def _problems_for_peers(parts: NodeParts) -> list[Problem]:
    if parts.hosting.is_stopping:
        return []
    return _sorted_and_named(parts, _problems(parts, parts.peer_status(), for_peers=True))


async def group_rankings(parts: NodeParts) -> Report:
    """Return the node's largest and busiest groups, after measuring all that have changed."""
    await parts.usage.complete()
    return _rankings(parts)


def _rankings(parts: NodeParts) -> Report:
    usage = parts.usage
    return {
        "largest": [
            {"group": group_id, "name": parts.directory.name_of(group_id), "size": size}
            for group_id, size in usage.largest
        ],
        "busiest": [
            {"group": group_id, "name": parts.directory.name_of(group_id), "rate": round(rate, 2)}
            for group_id, rate in usage.busiest
        ],
    }


def group_rows(
    parts: NodeParts, *, troubled: bool = False, after: GroupId = -1, count: int = ROWS_MAX
) -> list[Report]:
    """List this node's groups in order of id.

    Args:
        troubled: list only groups with a problem, as of up to three seconds ago.
        after: list only higher ids. Pass the last id of the previous page.
    """
    known, recovered = parts.monitor.troubled, parts.storage.recovered
    following = sorted(
        group_id for group_id in (known if troubled else recovered) if group_id > after
    )
    # NB: looking up a recovered group is relatively costly, so do it lazily, for this page only.
    found = (each for each in following if troubled or recovered[each].tombstone is None)
    return [_row(parts, group_id) for group_id in islice(found, count)]


def group_report(parts: NodeParts, group_id: GroupId) -> Report:
    """Describe this node's replica of a group.

    Raises:
        GroupNotFoundError: the group is not on this node.
    """
    found = parts.storage.recovered.get(group_id)
    if found is None or found.tombstone is not None:
        raise GroupNotFoundError(f"group {group_id} is not on node {parts.node_id}")
    row, group = _row(parts, group_id), parts.hosting.opened.get(group_id)
    if group is None:
        return row
    status, peers = group.status(), parts.peer_status()
    versions = parts.node.versions.announced(group)
    watch = pending_of(group)
    return row | {
        "pending": None if watch is None else _with_names(parts, report_pending(watch)),
        "incarnation": status.incarnation,
        "feature_level": status.feature_level,
        "version_in_use": group.machine.version_in_use
        if isinstance(group.machine, Replicated)
        else None,
        "configuration": status.configuration_index,
        "outgoing": sorted(status.outgoing),
        "is_removed": status.is_removed,
        "first_index": status.first_index,
        "last_index": status.last_index,
        "durable_index": status.persisted_index,
        "snapshot_index": status.snapshot.index,
        "members": [
            {
                "node": node_id,
                "replica": str(replica),
                "votes": node_id in status.voters | status.outgoing,
                "is_live": node_id == parts.node_id or (node_id in peers and peers[node_id].live),
                "code_version": versions.get(node_id),
                "match_index": status.match.get(node_id),
                "applied_index": status.applied_index
                if node_id == parts.node_id
                else status.applied.get(node_id),
            }
            for node_id, replica in sorted(status.replicas.items())
        ],
        "waiting": status.waiting + status.held,
        "calls": status.calls,
        "parked": status.parked,
        "delay": status.delay,
        "memory": status.memory_bytes,
    }


def _row(parts: NodeParts, group_id: GroupId) -> Report:
    group = parts.hosting.opened.get(group_id)
    row: Report = {"group": group_id, "role": None, "term": None, "leader": None}
    if (name := parts.directory.name_of(group_id)) is not None:
        row["name"] = name
    if group is not None:
        status = group.status()
        row |= {
            "role": status.role.value,
            "term": status.term,
            "leader": status.leader,
            "voters": sorted(status.voters),
            "learners": sorted(status.learners),
            "commit_index": status.commit_index,
            "applied_index": status.applied_index,
            "warnings": list(status.warnings),
        }
        if (pending := status.pending) is not None:
            row |= {"timers": pending["timers"], "messages": pending["messages"]}
        if has_exchange(group.machine):
            row["has_exchange"] = True
    row["trouble"] = _trouble(parts, group_id, group)
    return _with_names(parts, row)


def _trouble(parts: NodeParts, group_id: GroupId, group: Driver | None) -> Report | None:
    if group is not None:
        trouble = group.find_problem()
        text = None if trouble is None else group.describe_problem(trouble)
    else:
        failure = parts.hosting.failure_of(group_id)
        trouble = None if failure is None else Trouble.STOPPED
        text = None if failure is None else f"the group cannot be opened: {explain(failure)}"
    if trouble is None:
        return None
    known = parts.monitor.troubled.get(group_id)
    return {
        "kind": trouble.value,
        "text": text,
        "answers": trouble.is_bearable,
        "since": None if known is None else round(trio.current_time() - known.since, 1),
    }


def why_not_live(parts: NodeParts) -> str | None:
    """Return why the process must be restarted, or None if it need not be."""
    return "the log has failed" if _disk_state(parts) == "failed" else None


def why_not_ready(parts: NodeParts) -> str | None:
    """Return why requests should go to other nodes for now, or None if this node is ready."""
    if parts.hosting.is_stopping:
        return "the node is stopping"
    if (disk := _disk_state(parts)) != "works":
        return f"disk state: {disk}"
    if (rejection := find_own_rejection(parts)) is not None:
        return f"{rejection.title}: {rejection.text}"
    if reason := parts.joiner.why_not_admitted() or parts.joiner.why_not_reached():
        return reason
    if reason := parts.join_requests.why_not_registered():
        return reason
    if _is_isolated(parts, parts.peer_status()):
        return "no peer is reachable"
    return parts.hosting.startup.why_not_ready()


def _is_isolated(parts: NodeParts, peers: dict[NodeId, PeerStatus]) -> bool:
    """Return whether no peer is live although local groups have other members."""
    return not any(peer.live for peer in peers.values()) and any(
        map(parts.hosting.has_group_with, peers)
    )


# --- problems -------------------------------------------------------------------------------------


def _sorted_and_named(parts: NodeParts, problems: Iterable[Problem]) -> list[Problem]:
    """Put failures first, and finish the wording: a peer quotes it, and may lack the directory."""
    name = partial(with_names, name_of=parts.directory.name_of)
    named = (
        attrs.evolve(each, title=name(each.title), text=name(sentence(each.text)))
        for each in problems
    )
    return sorted(named, key=lambda each: not each.is_failure)


def _healthy_headline(parts: NodeParts, peers: dict[NodeId, PeerStatus]) -> Report:
    # Without a factory, a closed group that is not named waits for `add_group`.
    local = parts.monitor.stored() if parts.hosting.has_factory else parts.hosting.running
    groups, nodes = _count_groups(parts, local), len(peers) + 1
    text = (
        f"{counted(groups, 'group')} {'is' if groups == 1 else 'are'} available, and"
        f" {counted(nodes, 'node')} {'is' if nodes == 1 else 'are'} up"
    )
    return {"title": "All is well", "text": sentence(text)}


def _problems(
    parts: NodeParts, peers: dict[NodeId, PeerStatus], *, for_peers: bool = False
) -> Iterator[Problem]:
    """Yield the node's problems, most severe first.

    Args:
        for_peers: omit those that every node finds itself, and those that may still pass. NB: this
            runs once per election timeout on every node, so the rest must be cheap.
    """
    me, disk = parts.node_id, _disk_state(parts)
    if disk != "works":
        yield Problem(f"disk-{disk}", *_describe_disk(me, disk), is_failure=True)
    if (rejection := find_own_rejection(parts)) is not None:
        yield rejection
        return
    if (reason := parts.joiner.why_not_admitted()) is not None:
        # Its peers and groups are unreachable only for this reason.
        yield Problem("not-admitted", f"Node {me} is not admitted", reason, is_failure=True)
        return
    if (reason := parts.joiner.why_not_reached()) is not None:
        yield Problem("not-reached", f"No member has reached node {me}", reason, is_failure=True)
        return
    yield from find_peer_conflicts(parts)
    replaced = parts.duplicates.with_other_store()
    is_alone = len(peers) > 1 and _is_isolated(parts, peers) and not replaced
    if is_alone and not for_peers:
        title = f"Node {me} cannot reach any peer"
        text = (
            "check its network, or start the other nodes. If their disks are permanently lost, see"
            " forced recovery in docs/backup.md"
        )
        yield Problem("alone", title, text, is_failure=True)
    if not for_peers:
        yield from find_lost_groups(parts)
    yield from find_repairs(parts)
    yield from _group_problems(parts, "groups-stuck", for_peers)
    # With the address, because other nodes show these texts too.
    override = f"`trioraft mark-ready --node {parts.book.addresses().get(me, 'ADDRESS')}`"
    if stopped := parts.hosting.startup.stopped:
        text = (
            f"group {min(stopped)} failed to open or to replay its log after the"
            " start, so /health/ready fails: if this node runs a new release, roll it back. To"
            f" continue without the group, run {override}"
        )
        yield Problem("not-ready", f"Node {me} is not ready", text, is_failure=True)
    elif (unreadable := parts.hosting.startup.unreadable) is not None:
        text = (
            f"its replica of group {unreadable} could not be read from disk, so"
            " /health/ready fails until it is rebuilt: do not stop another node"
            f" (docs/troubleshooting.md). To continue without it, run {override}"
        )
        yield Problem("not-ready", f"Node {me} is not ready", text, is_failure=True)
    if not for_peers:
        for node_id, peer in sorted(peers.items()):
            if not peer.live and not is_alone and node_id not in replaced:
                yield Problem("node", *_describe_unreachable(parts, node_id, peer))
        yield from find_missing_directory(parts)
    yield from find_short_groups(parts)
    yield from _group_problems(parts, "groups-impaired", for_peers)
    yield from _node_warnings(parts, for_peers)
    if not for_peers:
        yield from _differences(parts)
        yield from find_exposure(parts)
    for kind in _WARNING_KINDS.values():
        yield from _group_problems(parts, kind, for_peers)


def _node_warnings(parts: NodeParts, for_peers: bool) -> Iterator[Problem]:
    """Yield the problems that concern the node as a whole."""
    resources = parts.monitor.resources
    if resources.space is not None and resources.space.is_low and not parts.storage.is_full:
        title = f"Node {parts.node_id} is running out of disk space"
        yield Problem("disk-space", title, describe_low_space(resources.space))
    for event in () if parts.certificates is None else parts.certificates.expiring():
        state = "is about to expire" if event.days else "has expired"
        title = f"A certificate of node {parts.node_id} {state}"
        yield Problem("certificate", title, str(event), is_failure=not event.days)
    if (volatility := parts.monitor.volatility) is not None:
        yield Problem("tmpfs", f"Node {parts.node_id} keeps its data in memory", volatility)
    if (shortage := resources.shortage if for_peers else find_shortage()) is not None:
        yield Problem("memory", f"Node {parts.node_id} is running out of memory", shortage)
    for node_id, address in parts.join_requests.waiting().items():
        text = f"it is at {address}. If you expect it, run `trioraft admit {node_id}`"
        yield Problem("node-waiting", f"Node {node_id} is waiting to join", text)


_WARNING_KINDS: Final = {
    Trouble.STATE: "state",
    Trouble.QUOTA: "quota",
    Trouble.DELIVERY: "delivery",
    Trouble.BACKLOG: "backlog",
    Trouble.MISSING_COMMAND: "missing-command",
    Trouble.DEAD_LETTERS: "dead-letters",
    Trouble.WARNING: "group-warning",
}
"""The problem kind under which each group warning is reported."""

_GROUP_TITLES: Final = {
    "groups-stuck": ("is unavailable", "are unavailable"),
    "groups-impaired": ("is degraded", "are degraded"),
    "state": ("has a problem with its state", "have a problem with their state"),
    "quota": ("is running out of quota", "are running out of quota"),
    "delivery": ("cannot deliver messages", "cannot deliver messages"),
    "backlog": ("has a backlog", "have a backlog"),
    "missing-command": ("needs a command that is missing", "need commands that are missing"),
    "dead-letters": ("has dead letters", "have dead letters"),
    "group-warning": ("needs attention", "need attention"),
}
"""The predicate of each kind's title, in singular and plural."""


def _kind_of(trouble: Trouble) -> str:
    return _WARNING_KINDS.get(trouble, "groups-impaired" if trouble.is_bearable else "groups-stuck")


def _group_problems(parts: NodeParts, kind: str, for_peers: bool) -> Iterator[Problem]:
    """Summarize all groups with one kind of problem, quoting the longest-affected group."""
    if not parts.monitor.troubled:
        return
    grace = for_peers * _SHARED_AFTER * parts.node.timing.election_timeout / 1000
    settled = trio.current_time() - grace
    troubles = [trouble for trouble in Trouble if _kind_of(trouble) == kind]
    # A named group whose new member is receiving a snapshot makes progress, however long it takes.
    moving = {each.group_id for each in parts.node.snapshot_traffic.moves()}
    moving = {each for each in moving if each in PLACED_IDS}
    found = {
        group_id: found.since
        for group_id, found in parts.monitor.troubled.items()
        if found.trouble in troubles
        and (found.since <= settled or found.trouble in _LASTING)
        and not parts.census.is_excused(group_id, found)
        and not (found.trouble is Trouble.CHANGE_WAITS and group_id in moving)
    }
    # Skip groups that have recovered since the monitor last polled them.
    for group_id in heapq.nsmallest(
        _SHOWN, found, key=lambda group_id: (found[group_id], group_id)
    ):
        trouble = _trouble(parts, group_id, parts.hosting.opened.get(group_id))
        if trouble is not None and Trouble(trouble["kind"]) in troubles:
            break
    else:
        return
    count, text = len(found), trouble["text"]
    who = f"Group {group_id}" if count == 1 else counted(count, "group")
    if count > 1:
        text = f"group {group_id}: {text}"
    # A normal leader election finishes within this time.
    is_failure = not trouble["answers"] and trio.current_time() - found[group_id] >= _FAILURE_AFTER
    yield Problem(kind, f"{who} {_GROUP_TITLES[kind][count > 1]}", text, is_failure=is_failure)


def _describe_unreachable(parts: NodeParts, node_id: NodeId, peer: PeerStatus) -> tuple[str, str]:
    timeout = parts.node.timing.election_timeout / 1000
    if peer.silence < timeout / 2:  # its heartbeats arrive, yet it is not live
        if math.isinf(peer.sync_age):
            return _describe_disk(node_id, "failed")
        if peer.sync_age >= timeout:
            return _describe_disk(node_id, "slow")
        title = f"Node {node_id} is not receiving this node's heartbeats"
        return title, "its messages do arrive here: check the network between the two nodes"
    title = f"Node {node_id} is unreachable"
    named_groups = _placement(parts, node_id)["named_groups"]
    if not named_groups and not parts.hosting.has_group_with(node_id):
        text = (
            "no group on this node needs it. If it is permanently gone, run `trioraft forget-node"
        )
        return title, f"{text} {node_id}`"
    if (refusal := parts.node.why_refused([node_id])) is not None:
        return title, refusal
    if math.isinf(peer.silence):
        heard = "it has not been seen since this node started"
    else:
        heard = f"it was last seen {peer.silence:.0f} s ago"
    text = f"{heard}: start it, or check the network"
    if named_groups:
        text += (
            f". If it is permanently gone, move its groups with `trioraft decommission {node_id}`"
        )
    return title, text


def _disk_state(parts: NodeParts) -> str:
    """Return ``works``, ``full``, ``slow`` or ``failed``."""
    age = parts.storage.sync_age()
    if math.isinf(age):
        return "failed"
    if parts.storage.is_full:
        return "full"
    return "slow" if age * 1000 >= parts.node.timing.election_timeout else "works"


def _describe_disk(node_id: NodeId, state: str) -> tuple[str, str]:
    return {
        "failed": (
            f"The log of node {node_id} has failed",
            "its groups have stopped: check the disk, and restart the node",
        ),
        "full": (
            f"The disk of node {node_id} is full",
            "free some space: the node is suspended until then, and nothing is lost",
        ),
        "slow": (
            f"The disk of node {node_id} is stalled",
            "a write has not completed: check the disk. Other nodes lead until it recovers",
        ),
    }[state]


# --- sections of the report -----------------------------------------------------------------------


def _nodes(parts: NodeParts, peers: dict[NodeId, PeerStatus]) -> list[Report]:
    leading, addresses = parts.monitor.leading, parts.book.addresses()
    own = {"is_live": _disk_state(parts) != "failed", "silence": 0.0, "round_trip": 0.0}
    rows: dict[NodeId, Report] = {parts.node_id: own}
    for node_id, peer in peers.items():
        rows[node_id] = {
            "is_live": peer.live,
            "silence": finite(peer.silence),
            "round_trip": peer.round_trip_ms / 1000 if peer.live else None,
        }
    return [
        {
            "node": node_id,
            "is_this": node_id == parts.node_id,
            **row,
            "leads": leading[node_id],
            "behind": parts.monitor.behind.get(node_id, 0),
            "address": addresses.get(node_id),
            "problems": len(parts.census.peer_problems.of(node_id)) if node_id in peers else None,
            **_placement(parts, node_id),
            **_software(parts, node_id),
        }
        for node_id, row in sorted(rows.items())
    ]


def _placement(parts: NodeParts, node_id: NodeId) -> Report:
    """Return what the group directory says about a node."""
    directory = parts.census.directory
    at = None if directory is None else directory.locations.get(node_id)
    row = None if directory is None else directory.nodes.get(node_id)
    return {
        "zone": (at and at["zone"]) or None,
        "host": (at and at["host"]) or None,
        "named_groups": row and row["load"],
        "is_decommissioned": directory is not None and node_id in directory.decommissioned,
    }


def _software(parts: NodeParts, node_id: NodeId) -> Report:
    """Return the versions that a node announced last. Those that are unknown are None."""
    settings = parts.peers.settings_of(node_id)
    classes = parts.node.versions.of_node(node_id)
    return {
        "feature_level": settings and settings.feature_level,
        "python": settings and _dotted(settings.python),
        "sqlite": settings and _dotted(settings.sqlite),
        "code": {name: classes[name] for name in sorted(classes)},
    }


def _dotted(version: int) -> str | None:
    digits = version // 1_000_000, version // 1_000 % 1_000, version % 1_000
    return ".".join(map(str, digits)) if version else None


def _differences(parts: NodeParts) -> Iterator[Problem]:
    """Warn about differing clocks and settings, and Python or SQLite versions."""
    yield from find_wrong_clocks(parts)
    for difference in parts.peers.differences():
        yield Problem("settings", "Nodes have different settings", str(difference))
    rows = {each: _software(parts, each) for each in (parts.node_id, *parts.peers)}
    for key, name in (("sqlite", "SQLite"), ("python", "Python")):
        nodes = defaultdict[str, list[NodeId]](list)
        for node_id, row in sorted(rows.items()):
            if row[key] is not None:
                nodes[row[key]].append(node_id)
        if len(nodes) > 1:
            found = "; ".join(f"{version} on {name_nodes(ids)}" for version, ids in nodes.items())
            text = f"{found}. Replicas may compute different results: use one version on all nodes"
            yield Problem(f"{key}-versions", f"Nodes have different versions of {name}", text)
