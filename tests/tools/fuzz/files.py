"""Targets for snapshot files, backup files and certificate files."""

from __future__ import annotations

import ssl
import struct
import warnings
from functools import partial
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any, Final

import attrs

from tests.support import wire_samples as samples
from tests.support.certificates import Mint
from tests.support.exchange.kit import Group, encode
from trioraft import ConfigError, StorageError
from trioraft._features import FEATURE_LEVEL
from trioraft._types import EntryId, GroupKey
from trioraft.cli._backup._contents import read_contents
from trioraft.cli._pem import PemFile
from trioraft.core import Entry, EntryKind
from trioraft.manager import DIRECTORY
from trioraft.manager.placement._directory import Directory
from trioraft.sessions import _session_table as sessions
from trioraft.wire import (
    FRAME_HEADER_SIZE,
    BackupGaps,
    BackupHead,
    BackupWriter,
    GroupCopy,
    SnapshotBytesError,
    SnapshotDecoder,
    SnapshotEncoder,
    _snapshot_file as layout,
    encode_frame,
    encode_value,
    read_manifest,
    seal,
)
from trioraft.wire._backup_file import _Kind

from .formats import KEY, damage_body
from .mutations import damage, mutate, mutate_encoded
from .runner import Target

AT: Final = EntryId(2, 5)
RECORD: Final = ["name", {"a": "x" * 100}, 0, b"bytes"]
PREFIX_BYTES: Final = 16
"""The magic number, version and checksum that both formats start with."""

# --- snapshots ------------------------------------------------------------------------------------


def encode_snapshot(key: GroupKey, records: Any, compression: Any = "none") -> SnapshotEncoder:
    encoder = SnapshotEncoder(key, AT, samples.CONFIGURATION, compression=compression)
    for record in records:
        encoder.add(record)
    return encoder


def _snapshot(compression: str) -> tuple[bytes, layout.SnapshotManifest]:
    encoder = encode_snapshot(KEY, [RECORD], compression)
    return encoder.finish({"name": bytes(16)}), encoder.manifest


def damage_snapshot(rng: Random, good: tuple[bytes, Any]) -> tuple[bytes, None]:
    """Corrupt the header, the block or the manifest of a file with one block."""
    data, manifest = good
    start = PREFIX_BYTES + layout._HEADER_SIZE
    header, block = data[PREFIX_BYTES : start - 4], data[start : manifest.stored_bytes]
    stored_size, raw_size, _ = layout.SECTION.unpack_from(block)
    stored, part = block[layout.SECTION.size :], rng.randrange(6)
    if part == 0:
        header = damage(rng, header).ljust(len(header))[: len(header)]
    elif part == 1:
        stored = damage(rng, stored)
        raw_size = len(stored) if stored_size == raw_size else raw_size
    elif part == 2:
        raw_size = rng.choice((0, 1, raw_size - 1, raw_size + 1, 64 << 20, 2**32 - 1))
    elif part == 3:
        return damage(rng, data), None
    elif part == 5:
        raw = mutate_encoded(rng, encode_value(RECORD))
        stored = min(raw, layout.open_compressor(manifest.compression)(raw), key=len)
        raw_size = len(raw)
    body = data[:PREFIX_BYTES] + layout._seal(header) + layout.make_section(stored, raw_size)
    sizes = {"stored_bytes": len(body), "raw_bytes": raw_size}
    end = layout.make_end(attrs.evolve(manifest, **sizes, sha256=sha256(body).digest()))
    if part == 4:
        fields, trailer = (
            end[layout.SECTION.size : -layout.TRAILER.size],
            end[-layout.TRAILER.size :],
        )
        end = layout.make_section(mutate_encoded(rng, fields), 0) + trailer
    return body + end, None


def read_snapshot(given: tuple[bytes, Any]) -> None:
    data, _ = given
    manifest, decoder = read_manifest(data, len(data)), SnapshotDecoder(len(data))
    for start in range(0, len(data), 100):
        list(decoder.feed(data[start : start + 100]))
    assert decoder.finish() == manifest


# --- backups --------------------------------------------------------------------------------------


def _directory() -> tuple[list[Any], list[bytes]]:
    """Return the snapshot records of a group directory, and the session entries after them."""
    group, table = Group(DIRECTORY, Directory, compare_every=1000), sessions.SessionTable(())
    table.level = FEATURE_LEVEL
    group.call("register", 1, ["Map"], 10, 0, False)
    group.call("create", "orders", "Map", 1, [1])
    calls = [group.pack("create", "users", "Map", 1, [1]), group.pack("delete", "orders")]
    entries = [
        sessions.encode_call(AT.index + 1, number, 0, encode(call))
        for number, call in enumerate(calls, 1)
    ]
    return [*table.records(), *group.machine.snapshot()], [sessions.encode_open(10), *entries]


def write_backup(records: Any, payloads: list[bytes]) -> bytes:
    """Return a backup with a consistent cut, of a group directory and one other group."""
    writer = BackupWriter()
    gaps = BackupGaps((9,), (3,), (8,), (6,), (KEY.group_id,), is_cut=True)
    data = writer.prefix(gaps) + writer.begin(BackupHead("demo", 1, 5, "cluster"))[PREFIX_BYTES:]
    for key, state in ((GroupKey(DIRECTORY), records), (KEY, [0])):
        snapshot = encode_snapshot(key, state).finish()
        entries = [
            Entry(index, AT.term, EntryKind.SESSION, payload, 5)
            for index, payload in enumerate(payloads, AT.index + 1)
        ]
        for entry in entries:
            seal(key, entry)
        last = entries[-1].id
        copy = GroupCopy(key, AT, len(snapshot), last, last.index, AT.term, "Map", key == KEY)
        data += writer.begin_group(copy) + writer.add_piece(snapshot) + writer.add_entries(entries)
        data += writer.end_group()
    return data + writer.finish(gaps)


def damage_backup(rng: Random, good: bytes) -> bytes:
    """Corrupt, remove or repeat a part, and recompute the checksums of frames, groups and file."""
    bodies, rest = [], good[PREFIX_BYTES:]
    while rest:
        end = FRAME_HEADER_SIZE + int.from_bytes(rest[:4], "little")
        bodies.append(rest[FRAME_HEADER_SIZE:end])
        rest = rest[end:]
    place = rng.randrange(len(bodies))
    if rng.random() < 0.8:
        bodies[place] = damage_body(rng, bodies[place]) or b"\0"
    else:
        bodies[place : place + 1] = rng.choices(bodies, k=rng.randrange(3))
    data, whole, group, groups = good[:PREFIX_BYTES], sha256(), sha256(), 0
    for body in bodies:
        kind, sealed = body[0], body
        group = sha256() if kind == _Kind.GROUP else group
        if kind == _Kind.GROUP_END:
            sealed, groups = body[:1] + group.digest(), groups + 1
        elif kind == _Kind.END:
            sealed = struct.pack("<BQ", kind, groups) + whole.digest()
        if kind in (_Kind.GROUP, _Kind.PIECE, _Kind.ENTRIES):
            group.update(struct.pack("<I", len(body)) + body)
        else:
            whole.update(sealed)
        data += encode_frame([sealed])
    return data


def damage_directory(rng: Random, _good: bytes) -> bytes:
    """Return a well-formed backup whose group directory has a corrupt state or entry."""
    records, payloads = DIRECTORY_COPY[0], [*DIRECTORY_COPY[1]]
    if rng.random() < 0.5:
        records = records if type(mutated := mutate(rng, records)) is not list else mutated
    else:
        place = rng.randrange(len(payloads))
        payloads[place] = damage_body(rng, payloads[place])
    return write_backup(records, payloads)


async def read_backup(path: Any, data: bytes) -> None:
    path.write_bytes(data)
    contents = await read_contents([path])
    contents.outside_cut(contents.sources)


DIRECTORY_COPY: Final = _directory()

# --- certificates ---------------------------------------------------------------------------------


def damage_certificate(rng: Random, good: bytes) -> bytes:
    if rng.random() < 0.2:
        return damage(rng, good)
    der = bytearray(ssl.PEM_cert_to_DER_cert(good.decode()))
    # The length stays, because DER would reject any other. The structure is near the start.
    der[rng.randrange(rng.choice((16, len(der))))] = rng.choice((0, 1, 5, rng.randrange(256)))
    return ssl.DER_cert_to_PEM_cert(der).encode()


def read_certificate(path: Path, data: bytes) -> None:
    path.write_bytes(data)
    with warnings.catch_warnings(action="ignore"):  # about a serial number that is not positive
        PemFile(path)


def targets(directory: Path) -> dict[str, Target]:
    compressions = dict.fromkeys(("none", "zlib", layout.default_compression()))
    backups, read = (write_backup(*DIRECTORY_COPY),), partial(read_backup, directory / "backup")
    certificate = Mint(directory).certificate
    return {
        "snapshot-file": Target(
            [*map(_snapshot, compressions)], read_snapshot, (SnapshotBytesError,), damage_snapshot
        ),
        "backup-file": Target(backups, read, (StorageError,), damage_backup),
        "backup-directory": Target(backups, read, (StorageError,), damage_directory),
        "certificate-file": Target(
            (certificate,),
            partial(read_certificate, directory / "certificate.pem"),
            (ConfigError,),
            damage_certificate,
        ),
    }
