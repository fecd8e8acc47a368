"""A survey: the summary of a stopped node's data directory from which a recovery is planned.

It holds no application data, so it is cheap to copy between hosts. Hosts that have the same surveys
compute the same plan, and each carries out its own part.

The file has two lines: the format's name and version with a checksum, and a JSON document.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final
from zlib import crc32

import attrs
import trio

from ..._errors import ConfigError
from ..._types import NOTHING, EntryId, GroupId, GroupKey, Index, NodeId
from ...core import Configuration
from ...manager import Listing
from ...storage import DirectoryReport, GroupReport, NodeRecord, known_commit

_FORMAT: Final = b"trioraft survey 1"
_BYTES_MAX: Final = 1 << 30


@attrs.frozen
class Replica:
    """One node's replica of a group, or its tombstone."""

    key: GroupKey
    state: str
    """``intact``; ``empty`` if it has joined but received nothing; ``corrupt``; or ``removed``."""
    class_name: str = ""
    number: EntryId = NOTHING
    last: EntryId = NOTHING
    commit: Index = 0
    configuration: Configuration = attrs.Factory(lambda: Configuration(()))


@attrs.frozen
class NodeSurvey:
    """One node's replicas."""

    cluster_id: str
    node_id: NodeId
    store_id: str
    addresses: Mapping[NodeId, tuple[int, str]]
    """The version and the value of each peer's address."""
    peers: tuple[NodeId, ...]
    replicas: Mapping[GroupId, Replica]
    listing: Listing | None
    """The contents of the node's replica of the group directory, if that is readable."""


def survey_of(report: DirectoryReport, node: NodeRecord, listing: Listing | None) -> NodeSurvey:
    peers = report.peers.values()
    return NodeSurvey(
        node.cluster_id,
        node.node_id,
        node.store_id,
        {peer.node_id: (peer.address_version, peer.address) for peer in peers if peer.address},
        tuple(peer.node_id for peer in peers if peer.address or not peer.address_version),
        {group_id: _replica_of(group) for group_id, group in report.groups.items()},
        listing,
    )


def _replica_of(group: GroupReport) -> Replica:
    found = group.found
    key, record = group.key or GroupKey(found.group_id), found.record
    if found.tombstone is not None:
        return Replica(key, "removed")
    if record is None:
        return Replica(key, "corrupt")
    last, configuration = found.durable.outline.last, group.configurations[-1][1]
    is_empty = record.awaits_number or not (last.index or configuration.voters)
    state = "corrupt" if group.is_damaged else "empty" if is_empty else "intact"
    commit = known_commit(found)
    return Replica(key, state, record.class_name, record.me.replica, last, commit, configuration)


async def write_survey(survey: NodeSurvey, path: str) -> None:
    """Write a survey to a file, which may replace only another survey.

    Raises:
        ConfigError: the file is something else, or cannot be written.
    """
    document = {
        **attrs.asdict(survey, recurse=False),
        "addresses": [*survey.addresses.items()],
        "replicas": [_encode(replica) for replica in survey.replicas.values()],
        "listing": survey.listing and [[*part.items()] for part in survey.listing],
    }
    body, file = json.dumps(document).encode(), trio.Path(path)
    try:
        if await file.exists() and not (await _read(path)).startswith(_FORMAT):
            raise ConfigError(f"{path} exists, and is not a survey: choose another name")
        await file.write_bytes(b"%s %08x\n%s" % (_FORMAT, crc32(body), body))
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None


async def read_survey(path: str) -> NodeSurvey:
    """Read a file from `write_survey`.

    Raises:
        ConfigError: the file is unreadable, corrupt, or not a survey.
    """
    try:
        head, _, body = (await _read(path)).partition(b"\n")
        if head != b"%s %08x" % (_FORMAT, crc32(body)):
            raise ValueError(head)
        document = json.loads(body)
        replicas, listing = map(_decode, document["replicas"]), document["listing"]
        return NodeSurvey(
            document["cluster_id"],
            document["node_id"],
            document["store_id"],
            {node_id: (version, at) for node_id, (version, at) in document["addresses"]},
            tuple(document["peers"]),
            {replica.key.group_id: replica for replica in replicas},
            listing and Listing(*map(dict, listing)),
        )
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except (LookupError, TypeError, ValueError):
        raise ConfigError(
            f"{path} is neither a data directory nor an intact survey of this release: write one"
            " with `trioraft recover DIR --survey FILE`"
        ) from None


async def _read(path: str) -> bytes:
    async with await trio.open_file(path, "rb") as file:
        start = await file.read(len(_FORMAT))
        size = min((await trio.Path(path).stat()).st_size, _BYTES_MAX)
        return start + (await file.read(size) if start == _FORMAT else b"")


def _encode(replica: Replica) -> list[Any]:
    members = replica.configuration
    sets = members.voters, members.outgoing, members.learners, members.learners_next
    return [
        *attrs.astuple(replica, recurse=False)[:-1],
        [*map(sorted, sets)],
        [*members.replicas.items()],
    ]


def _decode(row: list[Any]) -> Replica:
    key, state, class_name, number, last, commit, (voters, outgoing, learners, later), numbers = row
    members = Configuration(voters, outgoing, learners, later, dict(numbers))
    return Replica(
        GroupKey(*key), state, class_name, EntryId(*number), EntryId(*last), commit, members
    )
