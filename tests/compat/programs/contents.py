"""Describes all that a storage holds, in a form that is the same for every release."""

from __future__ import annotations

import json
import zlib
from typing import Any

from trioraft.core import EntryKind, LoadEntries, decode_configuration
from trioraft.wire import SnapshotDecoder


def members(configuration: Any) -> list[Any]:
    return [configuration.index, str(configuration), sorted(configuration.replicas.items())]


async def contents(storage: Any) -> dict[str, Any]:
    found = {str(group): await _group(storage, each) for group, each in storage.recovered.items()}
    found["peers"] = [
        [peer.node_id, peer.store_id, peer.address, peer.address_version]
        for peer in storage.peers.values()
    ]
    return json.loads(json.dumps(found))


async def _group(storage: Any, found: Any) -> dict[str, Any]:
    if found.failure is not None:
        raise found.failure
    if found.record is None:
        return {"tombstone": found.tombstone, "barred": found.barred}
    record, durable, log = found.record, found.durable, storage.get_log_storage(found.group_id)
    is_current = hasattr(durable, "outline")
    terms = durable.outline if is_current else durable.terms
    entries: list[Any] = []
    while (first := terms.start.index + len(entries) + 1) <= terms.last_index:
        entries += await log.read(LoadEntries(None, first, terms.last_index, 1 << 30))
    return {
        "record": [record.key, record.me[:2], members(record.configuration), record.awaits_number],
        "vote": [durable.hard_state.term, durable.hard_state.vote],
        "log": [terms.start, terms.runs, terms.last_index, durable.commit],
        "configurations": [
            [index, members(each)]
            for index, each in (terms if is_current else durable).configurations
        ],
        "entries": [[entry.index, entry.term, entry.kind, _payload(entry)] for entry in entries],
        "snapshot": await _snapshot(log, durable.snapshot) if durable.snapshot.index else None,
    }


def _payload(entry: Any) -> Any:
    if entry.kind is EntryKind.CONFIGURATION:
        return members(decode_configuration(entry.payload))
    return zlib.crc32(entry.payload)


async def _snapshot(log: Any, at: Any) -> list[Any]:
    reader = await log.snapshots.open(at)
    try:
        decoder = SnapshotDecoder(reader.size)
        records = list(decoder.feed(await reader.read(0, reader.size)))
    finally:
        reader.close()
    manifest = decoder.finish()
    state = [zlib.crc32(record) for record in records if isinstance(record, bytes)]
    return [manifest.group, manifest.at, members(manifest.configuration), state]
