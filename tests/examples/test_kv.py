from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import pytest
from kv_node.store import KeyValueStore, Store

from trioraft import ApplyContext
from trioraft.wire import decode_value, encode_value


def apply(
    store: KeyValueStore,
    index: int,
    name: str,
    key: str,
    *value: bytes,
    term: int = 1,
    node_id: int = 1,
) -> None:
    """Apply a command, as a replica applies a log entry."""
    arguments = dict(zip(("key", "value"), (key, *value), strict=False))
    assert store.codec is not None
    store.apply(
        store.codec.decode(encode_value([name, 1, arguments])),
        ApplyContext(group_id=7, index=index, term=term, node_id=node_id),
    )


def test_put_and_delete() -> None:
    machine = KeyValueStore()
    apply(machine, 2, "put", "k", b"v")
    assert machine.store.rows == {"k": (b"v", 1, 2)}
    apply(machine, 4, "delete", "k")
    apply(machine, 5, "delete", "k")
    assert (machine.store.rows, machine.store.index) == ({}, 5)


def test_a_write_that_is_applied_twice_shows_in_the_version() -> None:
    machine = KeyValueStore()
    apply(machine, 2, "put", "k", b"v")
    apply(machine, 3, "put", "k", b"v")
    assert machine.store.rows["k"].version == 2


def test_digest_is_equal_for_equal_histories_on_different_nodes() -> None:
    one, two = KeyValueStore(), KeyValueStore()
    for machine, node_id in ((one, 1), (two, 2)):
        apply(machine, 2, "put", "a", b"1", node_id=node_id)
        apply(machine, 4, "delete", "a", node_id=node_id)
    assert (one.store.digest, one.store.index) == (two.store.digest, two.store.index)


@pytest.mark.parametrize(
    "index, term, command",
    [
        (3, 1, ("put", "a", b"1")),
        (2, 2, ("put", "a", b"1")),
        (2, 1, ("put", "a", b"2")),
        (2, 1, ("delete", "a")),
    ],
)
def test_digest_detects_every_difference(index: int, term: int, command: tuple[Any, ...]) -> None:
    one, two = KeyValueStore(), KeyValueStore()
    apply(one, 2, "put", "a", b"1")
    apply(two, index, *command, term=term)
    assert one.store.digest != two.store.digest


def test_pages_are_equal_on_replicas_with_equal_histories() -> None:
    one, two = KeyValueStore(), KeyValueStore()
    for machine in (one, two):
        for index, key in enumerate("cab", start=2):
            apply(machine, index, "put", key, b"")
        apply(machine, 9, "delete", "a")
    assert [key for key, _ in one.store.page(0, 1)] + [key for key, _ in two.store.page(1, 10)] == [
        "c",
        "b",
    ]


def through_bytes(records: Iterable[Any]) -> Iterator[Any]:
    """Round-trip records through the codec, as a snapshot file would."""
    return (decode_value(encode_value(record)) for record in records)


def filled() -> KeyValueStore:
    machine = KeyValueStore()
    for index, key in enumerate("cabd", start=2):
        apply(machine, index, "put", key, bytes([index]))
    apply(machine, 6, "put", "c", bytes(100_000))
    apply(machine, 7, "delete", "a")
    apply(machine, 8, "put", "a", b"")
    return machine


@pytest.mark.parametrize("machine", [KeyValueStore(), filled()], ids=["empty", "filled"])
def test_a_restored_machine_is_in_the_same_state(machine: KeyValueStore) -> None:
    restored = KeyValueStore()
    apply(restored, 1, "put", "of another life", b"x")
    restored.load(through_bytes(machine.save()))
    assert restored.store == machine.store
    assert list(restored.store.page(0, 10)) == list(machine.store.page(0, 10))


def test_a_restored_machine_continues_its_digest_and_versions() -> None:
    machine, restored = filled(), KeyValueStore()
    restored.load(through_bytes(machine.save()))
    for each in (machine, restored):
        apply(each, 9, "put", "b", b"3")
    assert restored.store.digest == machine.store.digest
    assert restored.store.rows["b"].version == 2


def test_a_snapshot_is_frozen_and_made_of_small_records() -> None:
    machine, restored = filled(), KeyValueStore()
    before = Store(dict(machine.store.rows), machine.store.index, machine.store.chain)
    records = machine.save()
    apply(machine, 9, "put", "b", b"later")
    apply(machine, 10, "delete", "c")
    records = list(records)
    assert len(records) > 2
    restored.load(through_bytes(records))
    assert restored.store == before


def test_an_interrupted_restore_changes_nothing() -> None:
    machine, restored = filled(), filled()

    def broken() -> Iterator[Any]:
        yield from list(machine.save())[:2]
        raise OSError("gone")

    with pytest.raises(OSError, match="gone"):
        restored.load(broken())
    assert restored.store == machine.store
