"""``trioraft inspect``: shows the contents of a data directory.

The JSON fields are documented in ``docs/cli.md``. Fields may be added, but never removed.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any

import attrs

from .._errors import ConfigError
from .._types import NOTHING, EntryId, GroupId
from ..core import Configuration
from ..storage import (
    EVERY_NUMBER,
    DirectoryReport,
    Finding,
    GroupRecord,
    GroupReport,
    inspect_directory,
)
from ._names import ids_in_directories
from ._output import EXIT_OK, EXIT_PROBLEM, NONE, counted, finish, position, progress, size, table


async def run(options: Namespace) -> int:
    report = await inspect_directory(options.directory, progress=progress)
    code, only = EXIT_PROBLEM if report.findings else EXIT_OK, options.group
    if only is not None:
        [only] = await ids_in_directories([only], [options.directory])
        if only not in report.groups:
            raise ConfigError(
                f"{options.directory}: there is no group {only}, and no tombstone of one"
            )
        report.groups = {only: report.groups[only]}
        report.log_files = [each for each in report.log_files if each.group_id in (None, only)]
        report.findings = [each for each in report.findings if each.group_id in (None, only)]
        report.notes = [each for each in report.notes if each.group_id in (None, only)]
    return finish(options, _document(report), _lines(report, only), code)


# --- JSON -----------------------------------------------------------------------------------------


def finding_document(finding: Finding) -> dict[str, Any]:
    return {
        "path": finding.path,
        "offset": finding.offset,
        "group": finding.group_id,
        "text": finding.text,
    }


def _document(report: DirectoryReport) -> dict[str, Any]:
    return {
        "directory": report.base_dir,
        "storage": "wal" if report.has_shared_log else "files",
        "legacy_release": report.legacy_release,
        "in_use_by": report.user,
        "node": None if report.node is None else attrs.asdict(report.node),
        "peers": [attrs.asdict(peer) for _, peer in sorted(report.peers.items())],
        "log_files": [
            {
                "path": file.path,
                "bytes": file.size,
                "batches": file.batches,
                "checkpoint": file.has_checkpoint,
                "torn_from": file.torn_from,
                "group": file.group_id,
            }
            for file in report.log_files
        ],
        "groups": [_group_document(group) for _, group in sorted(report.groups.items())],
        "findings": [finding_document(each) for each in report.findings],
        "notes": [finding_document(each) for each in report.notes],
    }


def _group_document(group: GroupReport) -> dict[str, Any]:
    found, key = group.found, group.key
    durable, record = found.durable, found.record
    failure = None if found.failure is None else str(found.failure)
    return {
        "group": found.group_id,
        "incarnation": None if key is None else key.incarnation,
        "state": "damaged" if failure is not None else "removed" if record is None else "living",
        "failure": failure,
        "member": None
        if record is None
        else {"node_id": record.me.node_id, "replica": position(record.me.replica)},
        "joined": None if record is None else not record.configuration.voters,
        "awaits_number": None if record is None else record.awaits_number,
        "barred": None
        if found.tombstone is None
        else "all"
        if found.barred == EVERY_NUMBER
        else position(found.barred),
        "term": durable.hard_state.term,
        "vote": durable.hard_state.vote,
        "start": position(durable.outline.start),
        "last": position(durable.outline.last),
        "terms": [{"first": first, "term": term} for first, term in group.runs],
        "commit": durable.commit,
        "configurations": [
            {"index": index, **_configuration(each)} for index, each in group.configurations
        ],
        "snapshot": None if durable.snapshot == NOTHING else position(durable.snapshot),
        "snapshots": [
            {**position(each.at), "path": each.path, "bytes": each.size} for each in group.snapshots
        ],
        "at_rest": [
            {"path": each.path, "bytes": each.size, "first": each.first, "last": each.last}
            for each in group.at_rest
        ],
        "log_bytes": group.log_bytes,
    }


def _configuration(configuration: Configuration) -> dict[str, Any]:
    return {
        "configuration_index": configuration.index,
        "voters": sorted(configuration.voters),
        "outgoing": sorted(configuration.outgoing),
        "learners": sorted(configuration.learners),
        "learners_next": sorted(configuration.learners_next),
        "replicas": {
            str(node_id): position(replica)
            for node_id, replica in sorted(configuration.replicas.items())
        },
    }


# --- text -----------------------------------------------------------------------------------------


def headline(report: DirectoryReport) -> str:
    """Return a line with the directory's node, cluster and storage type."""
    node = report.node
    who = "node unknown" if node is None else f"node {node.node_id} of cluster {node.cluster_id!r}"
    kind = "shared log" if report.has_shared_log else "a log for each group (FileStorage)"
    return f"{report.base_dir}: {who}, {kind}"


def _lines(report: DirectoryReport, only: GroupId | None) -> Iterator[str]:
    yield headline(report)
    if report.user is not None:
        yield (
            f"  IN USE by {report.user}: this is a point-in-time view, and writes in progress may"
            " look torn"
        )
    if report.node is not None:
        yield f"  store {report.node.store_id}, started {counted(report.node.incarnation, 'time')}"
    if only is None:
        yield from _node_lines(report)
        yield from _group_table(report)
    else:
        yield from _group_lines(report.groups[only])
    for title, findings in (("corruption", report.findings), ("notes", report.notes)):
        if findings:
            yield from ("", title)
            yield from (f"  {each}" for each in findings)


def _node_lines(report: DirectoryReport) -> Iterator[str]:
    peers = [
        (peer.node_id, peer.store_id or NONE, peer.address or NONE, peer.address_version)
        for _, peer in sorted(report.peers.items())
        if peer.store_id or peer.address_version  # other records only hold local settings
    ]
    if peers:
        yield from ("", "peers")
        yield from table(("node", "store", "address", "version"), peers)
    yield from ("", f"log files ({size(sum(file.size for file in report.log_files))})")
    files = [
        (
            PurePath(file.path).relative_to(report.base_dir),
            file.size,
            file.batches,
            "complete" if file.has_checkpoint else "none",
            "" if file.torn_from is None else f"torn or zeroed from offset {file.torn_from}",
        )
        for file in report.log_files
    ]
    yield from table(("file", "bytes", "batches", "checkpoint", "end"), files)


def _group_table(report: DirectoryReport) -> Iterator[str]:
    removed = [group for group in report.groups.values() if group.found.tombstone is not None]
    living = [
        group for group_id, group in sorted(report.groups.items()) if group.found.tombstone is None
    ]
    yield from (
        "",
        f"groups ({counted(len(living), 'group')}, {counted(len(removed), 'tombstone')})",
    )
    head = (
        "group",
        "member",
        "term",
        "vote",
        "start",
        "last",
        "commit",
        "snapshot",
        "log",
        "segments",
        "members",
    )
    yield from table(head, [_group_row(group) for group in living])
    if removed:
        yield from ("", "tombstones")
        rows = [
            (group.key, _barred(group.found.barred))
            for group in sorted(removed, key=lambda group: group.key or ())
        ]
        yield from table(("group", "retired replica numbers"), rows)


def _group_row(group: GroupReport) -> tuple[object, ...]:
    found = group.found
    name = str(group.key or f"g{found.group_id}")
    if found.failure is not None or found.record is None:
        return (name, "CORRUPT", *("" for _ in range(9)))
    durable, state = found.durable, found.durable.hard_state
    configurations = group.configurations
    return (
        name,
        _member(found.record),
        state.term,
        state.vote or NONE,
        _shown(durable.outline.start),
        _shown(durable.outline.last),
        durable.commit or NONE,
        _shown(durable.snapshot),
        size(group.log_bytes),
        size(sum(file.size for file in group.at_rest)),
        configurations[-1][1],
    )


def _group_lines(group: GroupReport) -> Iterator[str]:
    found = group.found
    yield from ("", f"group {group.key or found.group_id}")
    if found.failure is not None:
        yield f"  CORRUPT: {found.failure}"
    elif found.record is None:
        yield "  removed; its tombstone blocks older incarnations"
        yield f"  retired replica numbers of this incarnation: {_barred(found.barred)}"
    else:
        yield from _active_lines(group, found.record)
    if group.snapshots:
        yield from ("", "snapshots")
        yield from table(
            ("snapshot", "bytes", "file"),
            [(str(each.at), each.size, each.path) for each in group.snapshots],
        )
    if group.at_rest:
        yield from ("", "segment files")
        rows = [
            (each.first or NONE, each.last or NONE, each.size, each.path) for each in group.at_rest
        ]
        yield from table(("first", "last", "bytes", "file"), rows)


def _active_lines(group: GroupReport, record: GroupRecord) -> Iterator[str]:
    durable = group.found.durable
    facts = [
        ("member", _member(record)),
        ("origin", "bootstrapped" if record.configuration.voters else "joined"),
        ("term", str(durable.hard_state.term)),
        ("vote", str(durable.hard_state.vote or NONE)),
        ("log starts after", _shown(durable.outline.start)),
        ("last entry", _shown(durable.outline.last)),
        ("commit hint", str(durable.commit or NONE)),
        ("snapshot", _shown(durable.snapshot)),
        ("in log files", size(group.log_bytes)),
    ]
    yield from (f"  {name.ljust(17)}  {value}" for name, value in facts)
    yield from ("", "configurations")
    yield from table(
        ("from", "index", "members"),
        [(index, each.index, str(each)) for index, each in group.configurations],
    )
    if group.runs:
        yield from ("", "terms")
        yield from table(("from", "term"), group.runs)


def _member(record: GroupRecord) -> str:
    """Format a member with its replica number, which a joining replica learns from the leader."""
    return f"{record.me} awaits a number" if record.awaits_number else str(record.me)


def _barred(number: EntryId) -> str:
    return (
        "all"
        if number == EVERY_NUMBER
        else f"up to {_shown(number)}"
        if number != NOTHING
        else "that of a bootstrap member"
    )


def _shown(at: EntryId) -> str:
    return str(at) if at.index else NONE
