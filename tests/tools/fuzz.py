"""A mutation fuzzer for all decoders.

Each round corrupts valid input and then fixes its checksums, so that the corruption reaches the
decoder, as it would from a faulty or hostile sender. The decoder may accept the input or raise its
documented error. Any other error, or excessive memory or time, is a finding. Run it from the
project root::

    python -m tests.tools.fuzz --minutes 10

The exit status is 1 if there are findings. `--seed` and `--round` replay one.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
import tracemalloc
import zlib
from collections.abc import Callable
from typing import Any, Final

from tests.wire import samples
from trioraft import CorruptLogError, StorageError, WireError
from trioraft._types import EntryId, GroupKey, Member
from trioraft.core import (
    Compaction,
    Configuration,
    Entry,
    HardState,
    decode_configuration,
    encode_configuration,
)
from trioraft.core._configuration import BadConfigurationError
from trioraft.storage import GroupRecord, NodeRecord, PeerRecord
from trioraft.storage._log_file import BadBytesError, LogEnd
from trioraft.storage._metadata_index import BatchBody, MetadataIndex
from trioraft.storage._node_directory import NodeFile, parse_node_file, render_node_file
from trioraft.storage._segment import (
    encode_compacted,
    encode_group,
    encode_tombstone,
    encode_write,
)
from trioraft.wire import (
    FRAME_HEADER_SIZE,
    Envelope,
    decode_call,
    decode_hello,
    decode_messages,
    decode_piece,
    decode_pulse,
    decode_value,
    decode_welcome,
    encode_call,
    encode_hello,
    encode_piece,
    encode_pulse,
    encode_value,
    encode_welcome,
    seal,
)

SECONDS_MAX: Final = 1.0
MEMORY_MAX: Final = 8 << 20
"""The memory limit for decoding a few hundred bytes."""
KEY: Final = GroupKey(7)
FOUND_MAX: Final = 5

NUMBERS: Final = tuple(number.to_bytes(8, "little") for number in (0, 1, 2**63, 2**64 - 1))
ITEMS: Final = (b"\x9f", b"\xbf", b"\x9b" + b"\xff" * 8, b"\x81" * 9)
"""CBOR prefixes of unterminated, huge or deeply nested containers."""


def damage(rng: random.Random, good: bytes) -> bytes:
    """Flip bytes, truncate or repeat a slice, or insert a boundary value."""
    data = bytearray(good)
    for _ in range(rng.randint(1, 4)):
        if not data:
            break
        place = rng.randrange(len(data))
        match rng.randrange(6):
            case 0:
                data[place] ^= 1 << rng.randrange(8)
            case 1:
                data[place] = rng.randrange(256)
            case 2:
                del data[place : place + rng.randint(1, 8)]
            case 3:
                data[place:place] = data[place : place + rng.randint(1, 40)]
            case 4:
                data[place : place + 8] = rng.choice(NUMBERS)
            case 5:
                data[place:place] = rng.choice(ITEMS)
    return bytes(data)


def read_messages(body: bytes) -> None:
    decode_messages(body, samples.SOURCE, samples.TARGET, payload_bytes_max=samples.PAYLOAD_MAX)


def read_batch(content: bytes) -> None:
    """Replay a batch body with a valid checksum, after a batch that created its group."""
    table = MetadataIndex("log")
    table.add_file(1)
    for body in (SEGMENTS[0], content):
        table.apply(BatchBody({KEY.group_id}, 1, 0, body, 0, len(body), 0))


def read_node_file(content: bytes) -> None:
    """Read a node file with a valid checksum."""
    text = content.partition(b"checksum")[0]
    parse_node_file(text + f'checksum = "{zlib.crc32(text):08x}"\n'.encode(), "node.toml")


def _sealed(entry: Entry) -> Entry:
    seal(KEY, entry)
    return entry


ENTRIES: Final = [_sealed(samples.noop(1, 1)), _sealed(samples.command(2, 1))]
SEGMENTS: Final = (
    encode_group(GroupRecord(KEY, Member(1), Configuration({1, 2, 3}))),
    encode_write(KEY, HardState(3, 2), ENTRIES),
    encode_compacted(KEY, Compaction(EntryId(1, 2), EntryId(1, 1), 2)),
    encode_tombstone(KEY, Member(1)),
)
NODE_FILE: Final = render_node_file(
    NodeFile(
        NodeRecord(1, "demo", samples.STORE, 4),
        {2: PeerRecord(2, samples.STORE, "b:1", 2)},
        {None: LogEnd(17, 3), 7: LogEnd(4, 1)},
    )
)

Target = tuple[tuple[bytes, ...], Callable[[bytes], Any], tuple[type[Exception], ...]]
"""Valid inputs, the decoder, and the errors that it may raise."""

TARGETS: Final[dict[str, Target]] = {
    "messages": (
        tuple(
            samples.encode_messages([Envelope(KEY, message)], samples.SOURCE, samples.TARGET)
            for message in samples.MESSAGES.values()
        ),
        read_messages,
        (WireError,),
    ),
    "pulse": ((encode_pulse(samples.PULSE),), decode_pulse, (WireError,)),
    "hello": ((encode_hello(samples.HELLO),), decode_hello, (WireError,)),
    "welcome": ((encode_welcome(samples.WELCOME),), decode_welcome, (WireError,)),
    "piece": (
        (encode_piece(samples.PIECE),),
        lambda body: decode_piece(body, samples.SOURCE, samples.TARGET),
        (WireError,),
    ),
    "call": (
        tuple(encode_call(message)[FRAME_HEADER_SIZE:] for message in samples.CALLS),
        decode_call,
        (WireError,),
    ),
    "value": (
        (encode_value({"a": [1, -2.5, None, b"x" * 40], "b": {"c": "text"}}),),
        decode_value,
        (WireError,),
    ),
    "configuration": (
        (encode_configuration(samples.CONFIGURATION),),
        decode_configuration,
        (BadConfigurationError,),
    ),
    "batch of the log": (SEGMENTS, read_batch, (BadBytesError,)),
    "node file": ((NODE_FILE,), read_node_file, (CorruptLogError, StorageError)),
}


def try_once(name: str, seed: int, number: int) -> str | None:
    """Run one round for one decoder, and return a description of the finding, if any."""
    good, decode, refusals = TARGETS[name]
    rng = random.Random(f"{seed} {number} {name}")
    data = damage(rng, rng.choice(good))
    begun = time.perf_counter()
    tracemalloc.reset_peak()
    before, _ = tracemalloc.get_traced_memory()
    try:
        decode(data)
    except refusals:
        pass
    except Exception as error:  # noqa: BLE001  # a finding
        return f"{type(error).__name__}: {error}"
    _, peak = tracemalloc.get_traced_memory()
    if peak - before > MEMORY_MAX:
        return f"{len(data)} bytes took {(peak - before) >> 20} MiB"
    if (took := time.perf_counter() - begun) > SECONDS_MAX:
        return f"{len(data)} bytes took {took:.1f} s"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--round", type=int, help="only this one")
    arguments = parser.parse_args()
    tracemalloc.start()
    end = time.monotonic() + 60 * arguments.minutes
    rounds = found = 0
    while time.monotonic() < end and found < FOUND_MAX:
        number = rounds if arguments.round is None else arguments.round
        for name in TARGETS:
            if (what := try_once(name, arguments.seed, number)) is not None:
                print(f"{name}, --seed {arguments.seed} --round {number}: {what}", flush=True)
                found += 1
        rounds += 1
        if arguments.round is not None:
            break
    print(f"{rounds:,} rounds of {len(TARGETS)} decoders, seed {arguments.seed}: {found} found")
    return int(found > 0)


if __name__ == "__main__":
    sys.exit(main())
