"""The snapshot file format, without I/O.

    header    8 bytes magic, 4 bytes version, 4 bytes CRC-32 of these 12;
              8 bytes group id, 4 bytes incarnation, 8 bytes term, 8 bytes index,
              1 byte compression, 4 bytes CRC-32 of these 29
    block...  4 bytes stored size, 4 bytes raw size, 4 bytes CRC-32 of these 8 and of what follows;
              the stored bytes
    manifest  4 bytes size, 4 bytes 0, 4 bytes CRC-32 of these 8 and of what follows;
              one flat CBOR array
    trailer   8 bytes offset of the manifest, 4 bytes version, 4 bytes CRC-32 of these 12;
              8 bytes magic

All integers are little-endian.

- A block is a sequence of whole records, one CBOR item each, and is compressed independently. If
  compression does not shrink it, it is stored raw, and its two sizes are equal.
- A raw size of 0 marks the manifest, which describes the snapshot and can be read on its own.
- The first 16 bytes and the trailer have the same layout in all versions, so a file from a later
  version can be distinguished from a corrupt one.
- Files are untrusted. Every size is checked against its limit and the file size before anything is
  buffered, allocated or decompressed.
- Decompression produces at most one byte more than the declared size, even for invalid input.
- The encoder and decoder hold one block at a time, however large the snapshot is.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from hashlib import sha256
from importlib import import_module
from typing import Any, Final, Literal, TypeAlias, cast, get_args
from zlib import crc32

import attrs
import cbor2

from .._errors import ConfigError, InvariantError, WireError, repr_of
from .._types import EntryId, GroupKey, Millis
from ..core import BadConfigurationError, Configuration, decode_configuration, encode_configuration
from ._value import (
    INCARNATION_MAX,
    checked_number,
    decode_digests,
    decode_strict,
    decode_value,
    decode_values,
    encode_value,
)

# Blocks are compressed one at a time. Both algorithms release the GIL.

Compression: TypeAlias = Literal["none", "zlib", "zstd"]

COMPRESSIONS: Final[tuple[Compression, ...]] = get_args(Compression)
"""An algorithm's position in this tuple is its number in the format."""

# The level for both algorithms. Higher levels are several times slower and save a few percent.
_LEVEL: Final = 1
# Any zstd frame may use a window of up to 1 MiB. This level always needs less.
_WINDOW_LOG_MIN: Final = 20


class BadCompressionError(Exception):
    """The bytes are not a compressed block of the declared size."""


def default_compression() -> Compression:
    """Return ``zstd`` if Python or the extra ``trioraft[zstd]`` provides it, otherwise ``zlib``."""
    return "zlib" if _find_zstd() is None else "zstd"


def open_compressor(compression: Compression) -> Callable[[bytes], bytes]:
    """Return a function that compresses one block independently of all others.

    Raises:
        ConfigError: the algorithm is not available. The message says what to install.
    """
    if compression == "none":
        return bytes
    if compression == "zlib":
        return lambda data: zlib.compress(data, _LEVEL)
    zstd = _require_zstd(compression)
    # Reuse one compressor, because creating it takes as long as compressing a small block.
    compressor = zstd.ZstdCompressor(level=_LEVEL)
    return lambda data: bytes(compressor.compress(data, compressor.FLUSH_FRAME))


def open_decompressor(compression: Compression) -> Callable[[bytes, int], bytes]:
    """Return a function that takes a compressed block and its exact raw size, and returns the raw
    block or raises `BadCompressionError`.

    Raises:
        ConfigError: as for `open_compressor`.
    """
    if compression == "none":
        return _reject
    if compression == "zlib":
        return lambda data, size: _decompress(zlib.decompressobj(), zlib.error, data, size)
    zstd = _require_zstd(compression)
    window = zstd.DecompressionParameter.window_log_max

    def decompress(data: bytes, size: int) -> bytes:
        # NB: a zstd frame declares the window that its reader must allocate. Without this limit, a
        # few bytes could demand 128 MiB.
        decompressor = zstd.ZstdDecompressor(
            options={window: max(_WINDOW_LOG_MIN, size.bit_length())}
        )
        return _decompress(decompressor, zstd.ZstdError, data, size)

    return decompress


def _decompress(decompressor: Any, failure: type[Exception], data: bytes, size: int) -> bytes:
    try:
        # NB: request one extra byte, because neither algorithm detects the end of its stream while
        # the output buffer is full.
        block: bytes = decompressor.decompress(data, size + 1)
    except failure as error:
        raise BadCompressionError(f"not decompressible: {error}") from None
    if len(block) != size or not decompressor.eof or decompressor.unused_data:
        raise BadCompressionError("the decompressed size differs from the declared size")
    return block


def _reject(data: bytes, size: int) -> bytes:
    raise BadCompressionError(f"{len(data)} bytes instead of {size}, in a file without compression")


def _require_zstd(compression: str) -> Any:
    if compression != "zstd":
        raise ConfigError(
            f"compression must be one of {', '.join(COMPRESSIONS)}, not {repr_of(compression)}"
        )
    zstd = _find_zstd()
    if zstd is None:
        raise ConfigError(
            "compression zstd needs Python 3.14, or the package backports-zstd: install"
            " trioraft[zstd]"
        )
    return zstd


@cache
def _find_zstd() -> Any | None:
    """Return the standard library's zstd module (Python 3.14+) or its backport, or None if neither
    is installed.
    """
    for name in ("compression.zstd", "backports.zstd"):
        try:
            return import_module(name)
        except ImportError:
            pass
    return None


SNAPSHOT_VERSION: Final = 1
"""The snapshot file format version."""

SNAPSHOT_TAIL_BYTES: Final = 2 << 20
"""The maximum combined size of the manifest and the trailer."""

SNAPSHOT_CODEC: Final = "cbor"
"""The record encoding. It is currently the only one."""

SECTION: Final = struct.Struct("<III")
"""The header of a block or the manifest: stored size, raw size (0 for the manifest), checksum."""

TRAILER: Final = struct.Struct("<QII8s")
"""Offset of the manifest, version, checksum of both, magic."""

MANIFEST_BYTES_MAX: Final = SNAPSHOT_TAIL_BYTES - SECTION.size - TRAILER.size

_SIZES: Final = struct.Struct("<II")
_END: Final = struct.Struct("<QI")
_END_MAGIC: Final = b"TRIORSNE"
_SHA256_BYTES: Final = 32


class SnapshotBytesError(Exception):
    """A snapshot file is invalid at `offset`. The caller should add the file's path."""

    def __init__(self, offset: int, text: str) -> None:
        self.offset = offset
        super().__init__(text)


class UnsupportedSnapshotError(SnapshotBytesError):
    """A snapshot file is intact, but needs a later release or a package that is not installed."""


@attrs.frozen(kw_only=True)
class SnapshotManifest:
    """A snapshot's metadata."""

    group: GroupKey
    at: EntryId
    """The last entry included in the snapshot."""
    configuration: Configuration
    """The configuration as of that entry."""
    time: Millis
    """That entry's timestamp or a later one, in Unix milliseconds. No entry after the snapshot has
    an earlier one.
    """
    codec: str
    """The record encoding: ``cbor``."""
    compression: Compression
    records: int
    raw_bytes: int
    """The size of all records, uncompressed."""
    stored_bytes: int
    """The size of everything before the manifest."""
    sha256: bytes
    """The SHA-256 of everything before the manifest."""
    digests: Mapping[str, bytes] = attrs.field(factory=dict, hash=False)
    """The state's digests, for comparison with other replicas at the same entry. Empty if it cannot
    be compared.
    """


def read_manifest(tail: bytes, size: int) -> SnapshotManifest:
    """Read the manifest from the end of a file of `size` bytes, without reading its blocks.

    Args:
        tail: at least the last `SNAPSHOT_TAIL_BYTES` of the file, or all of it.

    Raises:
        SnapshotBytesError: `tail` is not the end of a valid snapshot.
    """
    trailer = size - TRAILER.size
    start = open_trailer(tail[-TRAILER.size :], trailer)
    if not size - len(tail) <= start <= trailer - SECTION.size:
        raise SnapshotBytesError(
            trailer,
            f"a manifest at offset {start} is not within the last {len(tail)} of {size} bytes",
        )
    section = tail[start - size : -TRAILER.size]
    stored_size, raw_size, checksum = SECTION.unpack_from(section)
    stored = section[SECTION.size :]
    if len(stored) != stored_size or raw_size != 0 or len(stored) > MANIFEST_BYTES_MAX:
        raise SnapshotBytesError(start, "no manifest at the offset that the trailer gives")
    return open_manifest(stored, checksum, start)


def check_section(stored: bytes, raw_size: int, checksum: int, start: int) -> None:
    if section_checksum(stored, raw_size) != checksum:
        raise SnapshotBytesError(start, "checksum mismatch")


def section_checksum(stored: bytes, raw_size: int) -> int:
    return crc32(stored, crc32(_SIZES.pack(len(stored), raw_size)))


def make_section(stored: bytes, raw_size: int) -> bytes:
    return SECTION.pack(len(stored), raw_size, section_checksum(stored, raw_size)) + stored


def make_end(manifest: SnapshotManifest) -> bytes:
    """Encode the manifest and the trailer.

    Raises:
        InvariantError: the manifest is too large.
    """
    configuration = encode_configuration(manifest.configuration)
    numbers = (manifest.records, manifest.raw_bytes, manifest.stored_bytes)
    fields = [
        *manifest.group,
        *manifest.at,
        configuration,
        manifest.time,
        manifest.codec,
        manifest.compression,
        *numbers,
        manifest.sha256,
    ]
    fields.append(encode_value(dict(manifest.digests)) if manifest.digests else b"")
    stored = cbor2.dumps(fields)
    if len(stored) > MANIFEST_BYTES_MAX:
        raise InvariantError(
            f"a configuration of {len(configuration)} bytes does not fit into the manifest of a"
            " snapshot"
        )
    end = _END.pack(manifest.stored_bytes, SNAPSHOT_VERSION)
    return make_section(stored, 0) + TRAILER.pack(
        manifest.stored_bytes, SNAPSHOT_VERSION, crc32(end), _END_MAGIC
    )


def open_manifest(stored: bytes, checksum: int, start: int) -> SnapshotManifest:
    """Verify and decode the manifest at file offset `start`."""
    check_section(stored, 0, checksum, start)
    try:
        manifest = _manifest(decode_strict(stored, depth_max=1))
    except (WireError, BadConfigurationError) as error:
        raise SnapshotBytesError(start, f"bad manifest: {error}") from None
    if manifest.stored_bytes != start:
        raise SnapshotBytesError(
            start, f"a manifest that should be at offset {manifest.stored_bytes}"
        )
    return manifest


def _manifest(fields: Any) -> SnapshotManifest:
    if type(fields) is not list or len(fields) != 13:
        raise WireError("it is not an array of 13 elements")
    (
        group_id,
        incarnation,
        term,
        index,
        configuration,
        time,
        codec,
        compression,
        records,
        raw_bytes,
        stored_bytes,
        sha256,
        digests,
    ) = fields
    if (
        type(configuration) is not bytes
        or type(sha256) is not bytes
        or len(sha256) != _SHA256_BYTES
    ):
        raise WireError(
            f"configuration and sha256 must be bytes, the latter {_SHA256_BYTES} of them"
        )
    if type(digests) is not bytes:
        raise WireError("digests must be bytes")
    if codec != SNAPSHOT_CODEC:
        raise WireError(f"codec {_shown(codec)} is not known to this version of trioraft")
    if compression not in COMPRESSIONS:
        raise WireError(
            f"compression {_shown(compression)} is not known to this version of trioraft"
        )
    return SnapshotManifest(
        group=GroupKey(
            checked_number(group_id, "group id"),
            checked_number(incarnation, "incarnation", 0, INCARNATION_MAX),
        ),
        at=EntryId(checked_number(term, "term", 1), checked_number(index, "index", 1)),
        configuration=decode_configuration(configuration),
        time=checked_number(time, "time"),
        codec=codec,
        compression=cast(Compression, compression),
        records=checked_number(records, "records"),
        raw_bytes=checked_number(raw_bytes, "raw_bytes"),
        stored_bytes=checked_number(stored_bytes, "stored_bytes"),
        sha256=sha256,
        digests=decode_digests(digests) if digests else {},
    )


def _shown(value: object) -> str:
    return repr(value)[:40]


def open_trailer(data: bytes, start: int) -> int:
    """Decode the trailer `data`, found at file offset `start`, and return the manifest's offset."""
    if len(data) != TRAILER.size or data[-len(_END_MAGIC) :] != _END_MAGIC:
        raise SnapshotBytesError(max(start, 0), "not a complete snapshot: the trailer is missing")
    manifest_at, version, checksum, _ = TRAILER.unpack(data)
    if crc32(_END.pack(manifest_at, version)) != checksum:
        raise SnapshotBytesError(start, "trailer checksum mismatch")
    check_version(version, start)
    return int(manifest_at)


def check_version(version: int, start: int) -> None:
    if version != SNAPSHOT_VERSION:
        raise UnsupportedSnapshotError(
            start,
            f"written by a later version of trioraft: format version {version}; this one reads"
            f" version {SNAPSHOT_VERSION}",
        )


SNAPSHOT_RECORD_BYTES_MAX: Final = 64 << 20
"""The maximum size of an encoded record."""

# The maximum raw size of a block with several records. A larger block holds exactly one.
_BLOCK_BYTES: Final = 256 << 10

_MAGIC: Final = b"TRIORSNP"
_PREFIX: Final = struct.Struct("<8sI")
_HEADER: Final = struct.Struct("<QIQQB")
_CRC: Final = struct.Struct("<I")
_PREFIX_SIZE: Final = _PREFIX.size + _CRC.size
_HEADER_SIZE: Final = _HEADER.size + _CRC.size


@attrs.frozen
class EncodedRecord:
    """A record that the library has already checked and encoded, as `encode_value` would."""

    data: bytes


class SnapshotEncoder:
    """Encodes a snapshot file incrementally. It may move between threads, but is not thread-safe.

    It buffers one block, plus finished output until it is taken, so call `take` after each `add`.

    Raises:
        ConfigError: the compression algorithm is not available.
    """

    def __init__(
        self,
        group: GroupKey,
        at: EntryId,
        configuration: Configuration,
        *,
        compression: Compression,
        time: Millis = 0,
    ) -> None:
        """
        Args:
            time: see `SnapshotManifest.time`.
        """
        self._group, self._at, self._configuration, self._time = group, at, configuration, time
        self._compression = compression
        self._compress = open_compressor(compression)
        self._block: list[bytes] = []
        self._block_bytes = 0
        self._finished: list[bytes] = []
        self._hash = sha256()
        self._records = self._raw_bytes = self._stored_bytes = 0
        self._manifest: SnapshotManifest | None = None
        self._store(
            _seal(_PREFIX.pack(_MAGIC, SNAPSHOT_VERSION))
            + _seal(_HEADER.pack(*group, *at, COMPRESSIONS.index(compression)))
        )

    def add(self, record: Any) -> None:
        """Add one record.

        Raises:
            WireError: the record is not serializable, or exceeds `SNAPSHOT_RECORD_BYTES_MAX`.
        """
        if self._manifest is not None:
            raise InvariantError("a record after the end of a snapshot")
        data = record.data if type(record) is EncodedRecord else encode_value(record)
        size = len(data)
        if size > SNAPSHOT_RECORD_BYTES_MAX:
            raise WireError(
                f"a record of {size} bytes; up to {SNAPSHOT_RECORD_BYTES_MAX} fit into a snapshot"
            )
        if self._block_bytes + size > _BLOCK_BYTES:
            self._finish_block()
        self._block.append(data)
        self._block_bytes += size

    def take(self) -> bytes:
        """Return the output finished since the last call (the header and whole blocks), or b"" if
        there is none.
        """
        if not self._finished:
            return b""
        finished = b"".join(self._finished)
        self._finished.clear()
        return finished

    def finish(self, digests: Mapping[str, bytes] | None = None) -> bytes:
        """Return the rest of the file: any output not yet taken, the last block, the manifest and
        the trailer.

        Args:
            digests: see `SnapshotManifest.digests`.

        Raises:
            InvariantError: the configuration is too large for the manifest.
        """
        if self._manifest is not None:
            raise InvariantError("a snapshot ends only once")
        self._finish_block()
        self._manifest = SnapshotManifest(
            group=self._group,
            at=self._at,
            configuration=self._configuration,
            time=self._time,
            codec=SNAPSHOT_CODEC,
            compression=self._compression,
            records=self._records,
            raw_bytes=self._raw_bytes,
            stored_bytes=self._stored_bytes,
            sha256=self._hash.digest(),
            digests=digests or {},
        )
        return self.take() + make_end(self._manifest)

    @property
    def manifest(self) -> SnapshotManifest:
        """The snapshot's manifest. Available after `finish`."""
        if self._manifest is None:
            raise InvariantError("the manifest is available only after finish()")
        return self._manifest

    def _finish_block(self) -> None:
        if not self._block:
            return
        raw = b"".join(self._block)
        self._records += len(self._block)
        self._raw_bytes += len(raw)
        self._block.clear()
        self._block_bytes = 0
        compressed = self._compress(raw)
        self._store(make_section(compressed if len(compressed) < len(raw) else raw, len(raw)))

    def _store(self, data: bytes) -> None:
        self._hash.update(data)
        self._stored_bytes += len(data)
        self._finished.append(data)


class SnapshotDecoder:
    """Decodes and verifies a whole snapshot file incrementally.

    It buffers one block with its records, plus the data of one `feed`. After an error, it fails
    permanently.
    """

    def __init__(self, size: int) -> None:
        """
        Args:
            size: the size of the whole file.
        """
        self._size = size
        self._buffer = bytearray()
        self._start = 0
        """The offset of the section being read, for error messages."""
        self._taken = 0
        """The number of bytes consumed from the buffer."""
        self._wanted = _PREFIX_SIZE
        """The number of bytes that `_step` consumes next. Each step selects its successor."""
        self._step: Callable[[bytes], list[Any]] = self._open_prefix
        self._hash = sha256()
        self._group: GroupKey
        self._at: EntryId
        self._compression: Compression
        self._decompress: Callable[[bytes, int], bytes]
        self._section = (0, 0, 0)
        self._records = self._raw_bytes = 0
        self._manifest: SnapshotManifest | None = None
        self._failure: SnapshotBytesError | None = None
        self._is_drained = True

    def feed(self, data: bytes) -> Iterator[Any]:
        """Add the next bytes, and return an iterator over the records that are now complete.
        Exhaust the iterator before the next call.

        Verification and decoding are lazy, because a few well-compressed bytes may hold many
        records.

        Raises:
            SnapshotBytesError: from the iterator, with the offset of the invalid header, block,
                manifest or trailer. Also raised for an unsupported version or compression
                algorithm; the message then says what to install.
            InvariantError: the previous iterator was not exhausted, so its records would be lost.
        """
        self._check_state()
        self._buffer += data
        self._is_drained = False
        return self._drain()

    def finish(self) -> SnapshotManifest:
        """Return the manifest. Call this after feeding the whole file.

        Raises:
            SnapshotBytesError: the file is truncated, or an earlier section was invalid.
            InvariantError: as for `feed`.
        """
        self._check_state()
        if self._manifest is None or self._taken != self._size:
            raise SnapshotBytesError(self._start, "the file is truncated in this section")
        return self._manifest

    def _check_state(self) -> None:
        if self._failure is not None:
            raise self._failure
        if not self._is_drained:
            raise InvariantError("the previous iterator of snapshot records was not exhausted")

    def _drain(self) -> Iterator[Any]:
        while len(self._buffer) >= self._wanted:
            with memoryview(self._buffer) as view:
                part = bytes(view[: self._wanted])
            del self._buffer[: self._wanted]
            self._taken += len(part)
            try:
                records = self._step(part)
            except SnapshotBytesError as error:
                self._failure = error
                self._buffer.clear()
                raise
            del part
            yield from records
        self._is_drained = True

    def _expect(self, size: int, step: Callable[[bytes], list[Any]]) -> list[Any]:
        self._wanted, self._step = size, step
        return []

    def _expect_section(self) -> None:
        self._start = self._taken
        self._expect(SECTION.size, self._open_section)

    def _open_prefix(self, part: bytes) -> list[Any]:
        magic, version = _PREFIX.unpack_from(part)
        if magic != _MAGIC:
            raise SnapshotBytesError(0, "not a snapshot")
        _check_seal(part)
        check_version(version, 0)
        self._hash.update(part)
        return self._expect(_HEADER_SIZE, self._open_header)

    def _open_header(self, part: bytes) -> list[Any]:
        _check_seal(part)
        group_id, incarnation, term, index, compression = _HEADER.unpack_from(part)
        self._group, self._at = GroupKey(group_id, incarnation), EntryId(term, index)
        if compression >= len(COMPRESSIONS):
            raise UnsupportedSnapshotError(
                0, f"compression number {compression} is not known to this version of trioraft"
            )
        self._compression = COMPRESSIONS[compression]
        try:
            self._decompress = open_decompressor(self._compression)
        except ConfigError as error:
            raise UnsupportedSnapshotError(0, str(error)) from None
        self._hash.update(part)
        self._expect_section()
        return []

    def _open_section(self, part: bytes) -> list[Any]:
        self._section = stored_size, raw_size, _ = SECTION.unpack(part)
        behind = self._size - self._taken - stored_size
        if raw_size == 0:
            if stored_size > MANIFEST_BYTES_MAX or behind != TRAILER.size:
                raise SnapshotBytesError(
                    self._start, f"a manifest of {stored_size} bytes cannot be here"
                )
            return self._expect(stored_size, self._open_manifest)
        if (
            not stored_size <= raw_size <= SNAPSHOT_RECORD_BYTES_MAX
            or behind < SECTION.size + TRAILER.size
        ):
            raise SnapshotBytesError(
                self._start,
                f"a block of {stored_size} bytes, {raw_size} uncompressed, cannot be here",
            )
        self._hash.update(part)
        return self._expect(stored_size, self._open_block)

    def _open_block(self, stored: bytes) -> list[Any]:
        stored_size, raw_size, checksum = self._section
        check_section(stored, raw_size, checksum, self._start)
        self._hash.update(stored)
        try:
            raw = stored if stored_size == raw_size else self._decompress(stored, raw_size)
            records = decode_values(raw) if raw_size <= _BLOCK_BYTES else [decode_value(raw)]
        except (BadCompressionError, WireError) as error:
            raise SnapshotBytesError(self._start, f"bad block: {error}") from None
        self._records += len(records)
        self._raw_bytes += raw_size
        self._expect_section()
        return records

    def _open_manifest(self, part: bytes) -> list[Any]:
        manifest = open_manifest(part, self._section[2], self._start)
        found = attrs.evolve(
            manifest,
            group=self._group,
            at=self._at,
            compression=self._compression,
            records=self._records,
            raw_bytes=self._raw_bytes,
            sha256=self._hash.digest(),
        )
        if found != manifest:
            raise SnapshotBytesError(
                self._start, "the manifest does not match the header and blocks"
            )
        self._manifest = manifest
        self._start = self._taken
        return self._expect(TRAILER.size, self._open_trailer)

    def _open_trailer(self, part: bytes) -> list[Any]:
        manifest_at = open_trailer(part, self._start)
        if self._manifest is None or manifest_at != self._manifest.stored_bytes:
            raise SnapshotBytesError(self._start, f"the manifest is not at offset {manifest_at}")
        self._start = self._taken
        return self._expect(1, self._reject)

    def _reject(self, part: bytes) -> list[Any]:
        raise SnapshotBytesError(self._start, "unexpected data after the trailer")


class SnapshotRenewal(SnapshotDecoder):
    """Rewrites a snapshot file for a different group and configuration, for forced recovery or a
    restore. Blocks are verified by checksum and copied without decompression.

    `feed` yields the bytes of the new file instead of records.
    """

    def __init__(
        self, size: int, group: GroupKey, configuration: Configuration, at: EntryId | None = None
    ) -> None:
        """Rewrite a file of `size` bytes for `group`, with `configuration` as of the snapshot's
        last entry. `at` replaces the id of that entry.
        """
        super().__init__(size)
        self._new_at = at
        self._new_group, self._new_configuration = group, configuration
        self._new_hash, self._new_size = sha256(), 0
        self.renewed: SnapshotManifest | None = None
        """The new file's manifest, once all of the file has been yielded."""

    def _open_header(self, part: bytes) -> list[Any]:
        super()._open_header(part)
        number = COMPRESSIONS.index(self._compression)
        header = _seal(_HEADER.pack(*self._new_group, *(self._new_at or self._at), number))
        return self._emit(_seal(_PREFIX.pack(_MAGIC, SNAPSHOT_VERSION)) + header)

    def _open_block(self, stored: bytes) -> list[Any]:
        _, raw_size, checksum = self._section
        check_section(stored, raw_size, checksum, self._start)
        self._hash.update(stored)
        self._raw_bytes += raw_size
        self._expect_section()
        return self._emit(SECTION.pack(*self._section) + stored)

    def _emit(self, data: bytes) -> list[Any]:
        self._new_hash.update(data)
        self._new_size += len(data)
        return [data]

    def _open_manifest(self, part: bytes) -> list[Any]:
        # NB: trust the manifest's record count, since counting would require decompression.
        self._records = open_manifest(part, self._section[2], self._start).records
        super()._open_manifest(part)
        return []

    def _open_trailer(self, part: bytes) -> list[Any]:
        super()._open_trailer(part)
        if self._manifest is None:
            raise InvariantError("a trailer without a manifest")
        self.renewed = attrs.evolve(
            self._manifest,
            group=self._new_group,
            at=self._new_at or self._at,
            configuration=self._new_configuration,
            stored_bytes=self._new_size,
            sha256=self._new_hash.digest(),
        )
        return [make_end(self.renewed)]


def _seal(data: bytes) -> bytes:
    return data + _CRC.pack(crc32(data))


def _check_seal(part: bytes) -> None:
    if _seal(part[: -_CRC.size]) != part:
        raise SnapshotBytesError(0, "header checksum mismatch")
