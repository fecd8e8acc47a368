"""``trioraft fsck``: verifies data directories, and checks that they are consistent with each
other.

`trioraft.storage.inspect_directory` finds corruption within one directory. This module compares
several, group by group.

These differences are normal: logs of different lengths, an uncommitted tail from an old leader
(even where others have committed different entries), different votes in one term, and different
snapshots.

These invariants always hold, unless a node lost or changed durable state:

* *Single bootstrap*: all replicas have the same initial voters. If not, nothing else is compared.
* *Log matching* (paper 5.3): if two logs have an entry with the same index and term, they are
  identical up to it. Otherwise a term had two leaders, or an entry was modified.
* *State machine safety* (5.4.3): entries that two nodes both know to be committed are equal.
* *Leader completeness* (5.4): if a node knows in some term that an entry is committed, no log has a
  different entry from a later term at that index.
* *Determinism*: snapshots at the same entry hold the same state. Otherwise the state machine is not
  deterministic, or something other than commands changed it.

Two more hold only if the directories are from the same point in time, as those of stopped nodes
are:

* *No lost commits*: a node that lacks a committed entry cannot win an election. Otherwise nodes
  have lost entries that they acknowledged.
* *One vote per term* (5.2): for every term with entries, the known votes allow some node to have
  won the election.

A node that was removed from a group and added again counts as a different replica.

The **safest survivor** of a group is the intact replica with the most up-to-date log (last term,
then last index; 5.4.1). If the intact replicas form a quorum, they could elect it, so it has every
committed entry.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, pairwise, permutations
from typing import Any

import attrs

from .._errors import StorageError
from .._types import DIRECTORY, EntryId, GroupId, GroupKey, Index, NodeId, Term
from ..core import Configuration, Outline, has_quorum
from ..group import judge
from ..storage import DirectoryReport, Finding, GroupReport, known_commit
from ..wire import SnapshotManifest
from ._inspect import finding_document, headline
from ._names import inspect_with_names, newest_names
from ._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    EXIT_UNUSABLE,
    counted,
    finish,
    nodes,
    position,
    print_error,
    size,
)

Replicas = Mapping[NodeId, GroupReport]
"""The readable replicas of one group that were not removed, by node."""


@attrs.frozen
class Contradiction:
    """A violation of one of the invariants in the module docstring."""

    text: str
    needs_same_time: bool = False
    """The invariant holds only if no node ran while the directories were read or copied."""


def find_contradictions(replicas: Replicas) -> Iterator[Contradiction]:
    """Check all invariants for the replicas of one group."""
    for one, two in combinations(sorted(replicas), 2):
        yield from _log_matching(replicas, one, two)
        yield from _agreement(replicas, one, two)
    for one, two in permutations(sorted(replicas), 2):
        yield from _completeness(replicas, one, two)
    yield from _states(replicas)
    yield from _lost_commits(replicas)
    yield from _impossible_leaders(replicas)


def _two_groups(replicas: Replicas) -> Contradiction | None:
    """Detect a group that was bootstrapped twice, with different initial voters."""
    begun = {
        node_id: sorted(group.configurations[-1][1].founders) for node_id, group in replicas.items()
    }
    known = {node_id: founders for node_id, founders in begun.items() if founders}
    if len(set(map(tuple, known.values()))) <= 1:
        return None
    lists = ", ".join(f"{founders} on node {node_id}" for node_id, founders in known.items())
    return Contradiction(
        f"one beginning: the group was bootstrapped twice, with initial voters {lists}: choose one"
        " to keep"
    )


def present_members(configuration: Configuration, replicas: Replicas) -> set[NodeId]:
    """Return the nodes whose replica is the one that the configuration names.

    This excludes a rejoining replica that still awaits its new replica number. It carries the
    number of its predecessor, but not that replica's log and votes.
    """
    records = {node_id: group.found.record for node_id, group in replicas.items()}
    return {
        node_id
        for node_id, record in records.items()
        if record is not None
        and not record.awaits_number
        and configuration.replicas.get(node_id) == record.me.replica
    }


# --- pairwise checks ------------------------------------------------------------------------------


def _pieces(one: Outline, two: Outline) -> Iterator[tuple[Index, Index, Term, Term]]:
    """Split the overlap of two logs into ranges in which each log has a single term. Yield the
    first and last index of each range, and both terms.
    """
    low, high = max(one.start.index, two.start.index), min(one.last_index, two.last_index)
    bounds = {first for first, _ in (*one.runs, *two.runs) if low < first <= high}
    if low <= high:
        for first, following in pairwise([*sorted({low, *bounds}), high + 1]):
            yield first, following - 1, one.at(first), two.at(first)


def _log_matching(replicas: Replicas, one: NodeId, two: NodeId) -> Iterator[Contradiction]:
    """Where both logs have an entry of the same index and term, they must be equal up to there."""
    a, b = replicas[one], replicas[two]
    pieces = list(_pieces(a.found.durable.outline, b.found.durable.outline))
    equal = [(first, last, term) for first, last, term, other in pieces if term == other]
    if not equal:
        return
    for first, _, term, other in pieces:
        if term != other and first < equal[-1][1]:
            text = (
                f"log matching: nodes {one} and {two} both have entry"
                f" {equal[-1][1]}@{equal[-1][2]}, and before it, {first}@{term} and {first}@{other}"
            )
            yield Contradiction(text)
            return
    for first, last, term in equal:
        index = _first_difference(a, b, first, last)
        if index is not None:
            text = (
                f"log matching: nodes {one} and {two} both have an entry {index}@{term}, with"
                " different bytes"
            )
            yield Contradiction(text)
            return


def _first_difference(a: GroupReport, b: GroupReport, first: Index, last: Index) -> Index | None:
    """Return the first index at which both nodes have a digest and the digests differ."""
    start_a, start_b = a.found.durable.outline.start.index, b.found.durable.outline.start.index
    first = max(first, start_a + 1, start_b + 1)
    if (
        a.digests[first - start_a - 1 : last - start_a]
        == b.digests[first - start_b - 1 : last - start_b]
    ):
        return None
    for index in range(first, last + 1):
        if 0 != a.digest(index) != b.digest(index) != 0:
            return index
    return None


def _agreement(replicas: Replicas, one: NodeId, two: NodeId) -> Iterator[Contradiction]:
    """Entries that both nodes know to be committed must be equal, and so must the configurations in
    snapshots at the same index.
    """
    a, b = replicas[one], replicas[two]
    committed = min(known_commit(a.found), known_commit(b.found))
    for first, _, term, other in _pieces(a.found.durable.outline, b.found.durable.outline):
        if first <= committed and term != other:
            yield Contradiction(
                f"commit agreement: node {one} has committed {first}@{term}, and node {two} has"
                f" committed {first}@{other}"
            )
            return
    snapshots = {each.at.index: each for each in a.snapshots if each.manifest is not None}
    for theirs in b.snapshots:
        ours = snapshots.get(theirs.at.index)
        if ours is None or ours.manifest is None or theirs.manifest is None:
            continue
        if ours.at != theirs.at:
            yield Contradiction(
                f"commit agreement: node {one} has a snapshot {ours.at}, and node {two} one"
                f" {theirs.at}"
            )
        elif ours.manifest.configuration != theirs.manifest.configuration:
            yield Contradiction(
                f"the snapshots {ours.at} of nodes {one} and {two} name different members"
            )


def _completeness(replicas: Replicas, one: NodeId, two: NodeId) -> Iterator[Contradiction]:
    """Node `two` must not have an entry of a later leader in place of one that node `one` knows to
    be committed.
    """
    a, b = replicas[one], replicas[two]
    committed, known_in = known_commit(a.found), a.found.durable.hard_state.term
    for first, _, term, other in _pieces(a.found.durable.outline, b.found.durable.outline):
        if first <= committed and term != other and other > known_in:
            text = (
                f"leader completeness: node {one}, in term {known_in}, has committed"
                f" {first}@{term}, and node {two} has {first}@{other} of a later leader"
            )
            yield Contradiction(text)
            return


# --- checks across all replicas -------------------------------------------------------------------


def _states(replicas: Replicas) -> Iterator[Contradiction]:
    """Snapshots at the same entry must hold the same state, as far as the state machine provides
    digests.
    """
    manifests: dict[EntryId, dict[NodeId, SnapshotManifest]] = {}
    for node_id, group in sorted(replicas.items()):
        for snapshot in group.snapshots:
            if snapshot.manifest is not None and snapshot.manifest.digests:
                manifests.setdefault(snapshot.at, {})[node_id] = snapshot.manifest
    for at, by_node in sorted(manifests.items()):
        configuration = next(iter(by_node.values())).configuration
        verdict = judge(
            configuration, {node_id: manifest.digests for node_id, manifest in by_node.items()}
        )
        for node_id, digests in sorted(verdict.astray.items()):
            names = ", ".join(map(repr, digests))
            yield Contradiction(
                f"replicas differ: in its snapshot at {at}, node {node_id} differs from the"
                f" majority in {names}"
            )
        if verdict.disputed:
            names = ", ".join(map(repr, verdict.disputed))
            text = (
                f"replicas differ: the snapshots at {at} of {nodes(by_node)} differ in {names},"
                " and no majority agrees"
            )
            yield Contradiction(f"{text}: the state machine is not deterministic")


def _lost_commits(replicas: Replicas) -> Iterator[Contradiction]:
    """No node that lacks a committed entry may be able to win an election."""
    if not replicas:
        return
    knowing, index = _newest_commit(replicas)
    committed = EntryId(replicas[knowing].found.durable.outline.at(index), index)
    for node_id, group in sorted(replicas.items()):
        its = group.found.durable.outline
        configuration = group.configurations[-1][1]
        if (
            its.start.index > committed.index
            or its.at(committed.index) == committed.term
            or not configuration.is_voter(node_id)
        ):
            continue
        members = present_members(configuration, replicas)
        voters = {each for each in members if replicas[each].found.durable.outline.last <= its.last}
        if node_id in members and has_quorum(configuration, voters):
            others = voters - {node_id}
            by = f" by {nodes(others)}" if others else ""
            text = (
                f"lost commits: node {knowing} has committed {committed}, but node {node_id},"
                f" whose log ends at {its.last} and lacks it, could be elected{by}: acknowledged"
                " entries were lost, or the directories are from different times"
            )
            yield Contradiction(text, needs_same_time=True)
            return


def _newest_commit(replicas: Replicas) -> tuple[NodeId, Index]:
    """Return the node with the highest known commit index, and that index."""
    commits = {node_id: known_commit(replicas[node_id].found) for node_id in sorted(replicas)}
    knowing = max(commits, key=commits.__getitem__)
    return knowing, commits[knowing]


def _impossible_leaders(replicas: Replicas) -> Iterator[Contradiction]:
    """Where a term has entries, some node must have been able to win its election."""
    seen: set[Term] = set()
    for node_id, group in sorted(replicas.items()):
        for first, term in group.found.durable.outline.runs:
            configuration = group.configuration_at(first - 1)
            # A replica that joined knows no voters before the first configuration entry of its log.
            if term in seen or configuration is None or not configuration.voters:
                continue
            seen.add(term)
            votes = _votes(configuration, term, replicas)
            unknown = configuration.voters | configuration.outgoing
            unknown -= votes.keys()
            # A candidate may have had its known votes plus all unknown ones. A candidate without
            # known votes may have had only the unknown ones.
            chances = [
                unknown | {voter for voter, vote in votes.items() if vote == each}
                for each in {*votes.values()} - {None}
            ]
            if not any(has_quorum(configuration, chance) for chance in (unknown, *chances)):
                listed = ", ".join(
                    f"node {voter} for {vote or 'no node'}" for voter, vote in sorted(votes.items())
                )
                text = (
                    f"one vote per term: node {node_id} has entries of term {term} from index"
                    f" {first}, but no node can have been its leader: {listed} (members"
                    f" {configuration}); a vote was lost, or the directories are from different"
                    " times"
                )
                yield Contradiction(text, needs_same_time=True)


def _votes(
    configuration: Configuration, term: Term, replicas: Replicas
) -> dict[NodeId, NodeId | None]:
    """Return the known votes of a term. A node in a later term no longer records its vote."""
    votes: dict[NodeId, NodeId | None] = {}
    for node_id in present_members(configuration, replicas):
        state = replicas[node_id].found.durable.hard_state
        if configuration.is_voter(node_id) and state.term <= term:
            votes[node_id] = state.vote if state.term == term else None
    return votes


@attrs.frozen
class Survivor:
    """The safest survivor of one group."""

    key: GroupKey
    node_id: NodeId | None
    """None if no replica is intact."""
    last: EntryId | None
    equals: tuple[NodeId, ...]
    """All nodes whose log ends with the same entry, `node_id` included."""
    has_everything: bool
    """Whether the replica has everything that was ever committed."""
    text: str
    """Describes what would be lost."""


def find_survivor(key: GroupKey, replicas: Replicas) -> Survivor:
    """Find the safest survivor of a group.

    Args:
        replicas: all readable replicas, including corrupt ones.
    """
    intact = {node_id: group for node_id, group in replicas.items() if not group.is_damaged}
    if not intact:
        return Survivor(key, None, None, (), False, "no replica in these directories is intact")

    def rank(node_id: NodeId) -> tuple[EntryId, bool, int]:
        group = intact[node_id]
        return (
            group.found.durable.outline.last,
            group.configurations[-1][1].is_voter(node_id),
            -node_id,
        )

    best = max(intact, key=rank)
    last = rank(best)[0]
    equals = tuple(node_id for node_id in sorted(intact) if rank(node_id)[0] == last)
    configuration = intact[best].configurations[-1][1]
    present = present_members(configuration, intact) & {*configuration.voter_ids()}
    voters = f"{len(present)} of {len(configuration.voter_ids())} voters are present and intact"
    if has_quorum(configuration, present):
        text = f"nothing that was committed would be lost: {voters}, and none has a log that goes"
        return Survivor(key, best, last, equals, True, f"{text} further")
    knowing, committed = _newest_commit(replicas)
    if committed > last.index:
        lost = (
            f"committed entries {last.index + 1} to {committed} would be lost (according to node"
            f" {knowing}), and possibly more"
        )
    else:
        lost = f"anything that the others committed after {last} would be lost"
    return Survivor(key, best, last, equals, False, f"{lost}: only {voters}")


@attrs.define(eq=False)
class ClusterReport:
    """The result of comparing several directories."""

    findings: list[str] = attrs.Factory(list)
    notes: list[str] = attrs.Factory(list)
    contradictions: list[tuple[GroupKey, Contradiction]] = attrs.Factory(list)
    survivors: list[Survivor] = attrs.Factory(list)
    names: Mapping[GroupId, str] = attrs.Factory(dict)

    def label(self, key: GroupKey) -> str:
        """Return a group's name, or its key if it has none."""
        return self.names.get(key.group_id) or str(key)


def compare(
    reports: Sequence[DirectoryReport], names: Mapping[GroupId, str] | None = None
) -> ClusterReport:
    """Compare the directories of the nodes of one cluster."""
    cluster = ClusterReport(names={DIRECTORY: "directory", **(names or {})})
    by_node = _by_node(reports, cluster)
    in_use = [report.base_dir for report in by_node.values() if report.user is not None]
    if in_use:
        cluster.notes.append(
            f"a node is running on {', '.join(in_use)}: the directories are from different times,"
            " so some findings are only notes"
        )
    groups: dict[GroupKey, dict[NodeId, GroupReport]] = {}
    for node_id, report in by_node.items():
        for group in report.groups.values():
            if group.key is not None:
                groups.setdefault(group.key, {})[node_id] = group
    for key, found in sorted(groups.items()):
        replicas = {
            node_id: group
            for node_id, group in found.items()
            if group.found.record is not None and group.found.failure is None
        }
        if (double_bootstrap := _two_groups(replicas)) is not None:
            # These are unrelated groups, so there is nothing to compare.
            cluster.contradictions.append((key, double_bootstrap))
            continue
        for contradiction in find_contradictions(replicas):
            if in_use and contradiction.needs_same_time:
                cluster.notes.append(f"group {cluster.label(key)}: {contradiction.text}")
            else:
                cluster.contradictions.append((key, contradiction))
        if any(group.found.tombstone is None for group in found.values()):
            cluster.survivors.append(find_survivor(key, replicas))
    return cluster


def _by_node(
    reports: Sequence[DirectoryReport], cluster: ClusterReport
) -> dict[NodeId, DirectoryReport]:
    """Return the comparable directories by node: all from one cluster, and one per node."""
    by_node: dict[NodeId, DirectoryReport] = {}
    stores: dict[str, str] = {}
    cluster_id = None
    for report in reports:
        node = report.node
        if node is None:
            cluster.notes.append(f"{report.base_dir} is not compared: its node.toml cannot be read")
            continue
        cluster_id = cluster_id or node.cluster_id
        other = by_node.get(node.node_id)
        if node.cluster_id != cluster_id:
            cluster.findings.append(
                f"{report.base_dir} belongs to cluster {node.cluster_id!r}, the others to"
                f" {cluster_id!r}; it is not compared"
            )
        elif node.store_id in stores:
            text = (
                f"{report.base_dir} and {stores[node.store_id]} have the same store id"
                f" {node.store_id}: one is a copy of the other"
            )
            cluster.findings.append(f"{text}; it is not compared")
        elif other is not None:
            cluster.findings.append(
                f"{report.base_dir} and {other.base_dir} both belong to node {node.node_id}; the"
                " former is not compared"
            )
        else:
            by_node[node.node_id] = report
        stores.setdefault(node.store_id, report.base_dir)
    for node_id, report in sorted(by_node.items()):
        for peer_id, peer in sorted(report.peers.items()):
            its = by_node[peer_id].store_id if peer_id in by_node else None
            if its is not None and peer.store_id not in (None, its):
                text = (
                    f"node {node_id} knows node {peer_id} as store {peer.store_id}; its directory"
                    f" {by_node[peer_id].base_dir} is store {its}"
                )
                cluster.notes.append(f"{text}: it was wiped or replaced")
    return by_node


# --- the command ----------------------------------------------------------------------------------


async def run(options: Namespace) -> int:
    inspected, failures = [], list[str]()
    for directory in options.directories:
        try:
            inspected.append(await inspect_with_names(directory))
        except StorageError as error:
            failures.append(str(error))
            print_error(str(error), error)
    reports = [report for report, _ in inspected]
    names = {DIRECTORY: "directory", **(newest_names(inspected) or {})}
    cluster = compare(reports, names) if len(options.directories) > 1 else None
    count = sum(len(report.findings) for report in reports)
    if cluster is not None:
        count += len(cluster.findings) + len(cluster.contradictions)
    lines = [line for report in reports for line in _directory_lines(report, names)]
    if cluster is not None:
        lines += _cluster_lines(cluster)
    lines += ["", counted(count, "finding") if count else "no findings"]
    code = EXIT_UNUSABLE if failures else EXIT_PROBLEM if count else EXIT_OK
    document = _document(reports, failures, cluster, names, code == EXIT_OK)
    return finish(options, document, lines, code)


def _directory_lines(report: DirectoryReport, names: Mapping[GroupId, str]) -> Iterator[str]:
    def named(finding: Finding) -> str:
        name = None if finding.group_id is None else names.get(finding.group_id)
        return f"group {name}: {finding}" if name else str(finding)

    yield headline(report)
    living = [group for group in report.groups.values() if group.found.tombstone is None]
    entries = sum(len(group.digests) for group in living)
    snapshots = sum(len(group.snapshots) for group in living)
    parts = (
        counted(len(report.log_files), "log file"),
        counted(len(living), "group"),
        counted(entries, "entry", "entries"),
        counted(snapshots, "snapshot"),
        f"{size(report.bytes_read)} read",
    )
    yield f"  checked {', '.join(parts)}"
    if report.user is not None:
        yield (
            f"  warning: IN USE by {report.user}: this is a point-in-time view; stop the node for"
            " a reliable check"
        )
    yield from (f"  FOUND {named(each)}" for each in report.findings)
    yield from (f"  note  {named(each)}" for each in report.notes)


def _cluster_lines(cluster: ClusterReport) -> Iterator[str]:
    yield from ("", "across nodes")
    yield from (f"  FOUND {text}" for text in cluster.findings)
    yield from (
        f"  FOUND group {cluster.label(key)}: {each.text}" for key, each in cluster.contradictions
    )
    yield from (f"  note  {text}" for text in cluster.notes)
    equal = [each for each in cluster.survivors if each.has_everything and len(each.equals) > 1]
    for each in cluster.survivors:
        if each not in equal:
            who = (
                "no safe survivor"
                if each.node_id is None
                else f"safest survivor is node {each.node_id}, with {each.last}"
            )
            yield f"  group {cluster.label(each.key)}: {who}; {each.text}"
    by_nodes: dict[tuple[NodeId, ...], list[Survivor]] = {}
    for each in equal:
        by_nodes.setdefault(each.equals, []).append(each)
    for node_ids, survivors in sorted(by_nodes.items()):
        names = ", ".join(cluster.label(each.key) for each in survivors[:10]) + (
            f" and {len(survivors) - 10:,} more" if len(survivors) > 10 else ""
        )
        yield (
            f"  {counted(len(survivors), 'group')} ({names}): {nodes(node_ids)} are equally safe;"
            " nothing that was committed would be lost"
        )


def _document(
    reports: Sequence[DirectoryReport],
    failures: Sequence[str],
    cluster: ClusterReport | None,
    names: Mapping[GroupId, str],
    is_well: bool,
) -> dict[str, Any]:
    document: dict[str, Any] = {
        "ok": is_well,
        "directories": [
            {
                "directory": report.base_dir,
                "node_id": None if report.node is None else report.node.node_id,
                "legacy_release": report.legacy_release,
                "in_use_by": report.user,
                "groups": sum(group.found.tombstone is None for group in report.groups.values()),
                "entries": sum(len(group.digests) for group in report.groups.values()),
                "bytes_read": report.bytes_read,
                "findings": [finding_document(each) for each in report.findings],
                "notes": [finding_document(each) for each in report.notes],
            }
            for report in reports
        ],
        "unreadable": list(failures),
        "names": {str(group_id): name for group_id, name in sorted(names.items())},
    }
    if cluster is not None:
        document["cluster"] = {
            "findings": [
                *({"group": None, "incarnation": None, "text": text} for text in cluster.findings),
                *(
                    {"group": key.group_id, "incarnation": key.incarnation, "text": each.text}
                    for key, each in cluster.contradictions
                ),
            ],
            "notes": cluster.notes,
            "survivors": [
                {
                    "group": each.key.group_id,
                    "incarnation": each.key.incarnation,
                    "node_id": each.node_id,
                    "last": each.last and position(each.last),
                    "equals": list(each.equals),
                    "has_everything": each.has_everything,
                    "text": each.text,
                }
                for each in cluster.survivors
            ],
        }
    return document
