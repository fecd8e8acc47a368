"""Reads a stored replica of the group directory, without a node."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain

from ..._errors import WireError, explain
from ..._machine import ApplyContext
from ..._types import DIRECTORY
from ...core import Entry, EntryKind
from ...replicated import CallCodec, calls_of
from ...sessions import SessionTable
from ...wire import SnapshotDecoder, boundary_in, original
from ._directory import Directory


def replay_directory(snapshot: bytes, entries: Iterable[Entry]) -> Directory:
    """Return the state of a stored replica.

    Args:
        snapshot: the directory's snapshot file, or empty if it has none.
        entries: its log after the snapshot.

    Raises:
        SnapshotBytesError, RaftError: the data is corrupt, or from a newer release.
    """
    return replay_with_sessions(snapshot, entries)[0]


def replay_with_sessions(
    snapshot: bytes, entries: Iterable[Entry]
) -> tuple[Directory, SessionTable]:
    """Like `replay_directory`, but also return the sessions."""
    with reading_directory():
        return _replay(snapshot, entries)


@contextmanager
def reading_directory() -> Iterator[None]:
    """Turn the errors that a malformed state or entry causes into `WireError`."""
    try:
        yield
    except (AttributeError, LookupError, TypeError, ValueError, struct.error) as error:
        raise WireError(f"its state or an entry is malformed: {explain(error)}") from error


def _replay(snapshot: bytes, entries: Iterable[Entry]) -> tuple[Directory, SessionTable]:
    directory, sessions = Directory(), SessionTable(Directory.declared_errors)
    records = SnapshotDecoder(len(snapshot)).feed(snapshot)
    if (first := next(records, None)) is not None:
        sessions = sessions.restored(chain([first], records))
        calls_of(directory).state.level = sessions.level
        directory.restore(records)

    def run(entry: Entry, payload: bytes) -> tuple[bytes, None]:
        calls_of(directory).state.level = sessions.level
        context = ApplyContext(DIRECTORY, entry.index, entry.term, 0, entry.time)
        return directory.apply(CallCodec().decode(payload), context), None

    for entry in map(original, entries):
        if entry.kind is EntryKind.SESSION and boundary_in(entry) is None:
            sessions.apply(entry.index, entry.payload, partial(run, entry))
        elif entry.kind is EntryKind.COMMAND:
            run(entry, entry.payload)
    return directory, sessions
