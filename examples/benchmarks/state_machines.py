"""Minimal state machines, so that the benchmarks measure the library and not the application."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from typing import Any
from zlib import crc32

import attrs

from trioraft import ApplyContext, Replicated, StateMachine, command

RECORD_BYTES = 64 * 1024
_BLOCK_BYTES = 1 << 20
_STEP_BYTES = 70_001
"""Larger than a record, because overlapping records would compress well."""
_SLOTS_IN_RECORD = 512


class CountingMachine(StateMachine):
    """A state machine that only counts."""

    def __init__(self) -> None:
        self.applied = 0

    def apply(self, command: Any, context: ApplyContext) -> int:
        """Count."""
        self.applied += 1
        return self.applied

    def query(self, query: Any) -> int:
        return self.applied

    def snapshot(self) -> Iterable[Any]:
        return iter((self.applied,))

    def restore(self, records: Iterator[Any]) -> None:
        (self.applied,) = records


class Store(Replicated):
    """A key-value store, for comparison with etcd."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}

    @command
    def put(self, key: str, value: bytes) -> None:
        """Set the value of a key."""
        self.values[key] = value


@attrs.define
class Ring:
    """The state of a `RingMachine`."""

    slots: list[bytes]
    applied: int = 0
    checksum: int = 0
    """A checksum of all applied commands, for comparing replicas."""


class RingMachine(StateMachine):
    """Keeps only the most recent commands, so that the state has a fixed size."""

    def __init__(self, slots: int) -> None:
        self.ring = Ring([b""] * slots)

    def apply(self, command: Any, context: ApplyContext) -> int:
        """Overwrite the oldest command."""
        ring = self.ring
        ring.slots[ring.applied % len(ring.slots)] = command
        ring.applied += 1
        ring.checksum = crc32(command, ring.checksum)
        return ring.applied

    def snapshot(self) -> Iterable[Any]:
        """Return a point-in-time view. Commands are immutable, so a shallow copy is enough."""
        return _ring_records(attrs.evolve(self.ring, slots=self.ring.slots.copy()))

    def restore(self, records: Iterator[Any]) -> None:
        applied, checksum = next(records)
        slots = [command for record in records for command in record]
        self.ring = Ring(slots, applied, checksum)


def _ring_records(ring: Ring) -> Iterator[Any]:
    yield [ring.applied, ring.checksum]
    for start in range(0, len(ring.slots), _SLOTS_IN_RECORD):
        yield ring.slots[start : start + _SLOTS_IN_RECORD]


class GeneratedMachine(StateMachine):
    """A state of any size that takes no memory: records are generated for a snapshot, and verified
    on restore.

    Any memory growth during a snapshot transfer is therefore the library's.
    """

    _block = random.Random(0).randbytes(_BLOCK_BYTES)

    def __init__(self, records: int) -> None:
        self.records = records
        self.applied = 0

    def apply(self, command: Any, context: ApplyContext) -> int:
        """Count."""
        self.applied += 1
        return self.applied

    def snapshot(self) -> Iterable[Any]:
        return self._view(self.records, self.applied)

    def _view(self, records: int, applied: int) -> Iterator[Any]:
        yield [records, applied]
        for number in range(records):
            yield self._record(number)

    def restore(self, records: Iterator[Any]) -> None:
        """Read all records, and raise if any of them has changed."""
        count, applied = next(records)
        number = -1
        for number, record in enumerate(records):
            if record != self._record(number):
                raise ValueError(f"record {number} is corrupt")
        if number + 1 != count:
            raise ValueError(f"expected {count} records, got {number + 1}")
        self.records, self.applied = count, applied

    def _record(self, number: int) -> bytes:
        """Return an incompressible record that differs for each number."""
        start = number * _STEP_BYTES % (_BLOCK_BYTES - RECORD_BYTES)
        return number.to_bytes(8, "little") + self._block[start + 8 : start + RECORD_BYTES]
