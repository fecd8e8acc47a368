"""The session table in isolation: deduplication, result caching and eviction."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.sessions import Log, RefusedError
from trioraft import ResultError, SessionExpiredError, SnapshotError, WireError
from trioraft.group.snapshots._restoring import PrefixedView
from trioraft.sessions import _session_table
from trioraft.sessions._session_table import (
    ANSWERS_MAX,
    SessionTable,
    check_entry,
    command_of,
    encode_call,
    encode_close,
    encode_open,
)


def test_a_command_that_comes_twice_is_applied_once() -> None:
    log = Log()
    session = log.open()
    log.result = {"n": 1}, None
    assert log.apply(encode_call(session, 1, 0, b"a")) == ({"n": 1}, None)
    log.result = {"n": 2}, None
    assert log.apply(encode_call(session, 1, 0, b"a")) == ({"n": 1}, None)
    assert log.apply(encode_call(session, 2, 0, b"b")) == ({"n": 2}, None)
    assert log.applied == [b"a", b"b"]


def test_a_declared_error_is_cached_like_a_result() -> None:
    log = Log()
    session = log.open()
    log.result = None, RefusedError("no", 7)
    log.apply(encode_call(session, 1, 0, b"a"))
    _, error = log.apply(encode_call(session, 1, 0, b"a"))
    assert isinstance(error, RefusedError)
    assert error.args == ("no", 7)
    assert log.applied == [b"a"]


def test_an_unserializable_result_is_returned_once_and_not_reapplied() -> None:
    log = Log()
    session = log.open()
    log.result = object(), None
    assert log.apply(encode_call(session, 1, 0, b"a")) == log.result
    result, error = log.apply(encode_call(session, 1, 0, b"a"))
    assert result is None
    assert isinstance(error, ResultError)
    assert log.applied == [b"a"]


def test_an_acknowledged_command_is_evicted_and_not_reapplied() -> None:
    log = Log()
    session = log.open()
    log.apply(encode_call(session, 1, 0, b"a"))
    log.apply(encode_call(session, 2, 1, b"b"))
    _, error = log.apply(encode_call(session, 1, 0, b"a"))
    assert isinstance(error, SessionExpiredError)
    assert (error.session_id, error.sequence) == (session, 1)
    assert log.applied == [b"a", b"b"]


def test_the_least_recently_used_session_is_evicted() -> None:
    log = Log()
    first, second = log.open(2), log.open(2)
    log.apply(encode_call(first, 1, 0, b"a"))
    third = log.open(2)
    assert log.apply(encode_call(first, 2, 0, b"b"))[1] is None
    assert log.apply(encode_call(third, 1, 0, b"c"))[1] is None
    _, error = log.apply(encode_call(second, 1, 0, b"d"))
    assert isinstance(error, SessionExpiredError)
    assert log.applied == [b"a", b"b", b"c"]


def test_a_closed_session_is_gone_and_closing_it_again_is_fine() -> None:
    log = Log()
    session = log.open()
    for _ in range(2):
        assert log.apply(encode_close(session)) == (None, None)
    assert isinstance(log.apply(encode_call(session, 1, 0, b"a"))[1], SessionExpiredError)
    assert log.applied == []


def test_unacknowledged_results_are_bounded() -> None:
    log = Log()
    session = log.open()
    for sequence in range(1, ANSWERS_MAX + 3):
        log.apply(encode_call(session, sequence, 0, b"a"))
    assert len(log.answers[session]) == ANSWERS_MAX
    for sequence, is_expired in ((2, True), (3, False)):
        assert (
            isinstance(log.apply(encode_call(session, sequence, 0, b"a"))[1], SessionExpiredError)
            == is_expired
        )
    assert len(log.applied) == ANSWERS_MAX + 2


def test_a_huge_sequence_gap_is_cheap() -> None:
    log = Log()
    session = log.open()
    for sequence, acknowledged in ((1, 0), (2, 0), (1 << 62, 1 << 61), ((1 << 62) + 1, 1 << 62)):
        assert log.apply(encode_call(session, sequence, acknowledged, b"a"))[1] is None
    assert list(log.answers[session]) == [(1 << 62) + 1]


def test_exceeding_the_groups_result_limit_evicts_the_least_recent_session(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_session_table, "ANSWERS_MAX_OF_GROUP", 10)
    log = Log()
    first, second, third = (log.open() for _ in range(3))
    for sequence in range(1, 5):
        for session in (second, first, third):
            log.apply(encode_call(session, sequence, 0, b"a"))
    assert {session: len(answers) for session, answers in log.answers.items()} == {
        first: 4,
        second: 4,
    }
    log.apply(encode_close(first))
    for sequence in range(5, 11):
        log.apply(encode_call(second, sequence, 0, b"a"))
    assert len(log.answers[second]) == 10, "what was closed counts no longer"


def test_cached_result_bytes_are_bounded_and_do_not_affect_execution(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Replicas whose results differ in size evict differently, but apply the same commands."""
    monkeypatch.setattr(_session_table, "ANSWER_BYTES_MAX_OF_GROUP", 1000)
    logs = Log(), Log()
    for log, size in zip(logs, (10, 90), strict=True):
        quiet, busy = log.open(), log.open()
        log.result = b"x" * size, None
        log.apply(encode_call(quiet, 1, 0, b"a"))
        for sequence in range(1, 31):
            log.apply(encode_call(busy, sequence, 0, b"a"))
            assert (
                log.table._bytes
                == sum(
                    len(answer) for answers in log.answers.values() for answer in answers.values()
                )
                <= 1000
            )
        again = [
            log.apply(encode_call(quiet, 1, 0, b"a")),
            *(log.apply(encode_call(busy, n, 0, b"a")) for n in range(1, 31)),
        ]
        assert all(answer == log.result or isinstance(answer[1], ResultError) for answer in again)
        kept = [answer == log.result for answer in again]
        assert kept == sorted(kept), (
            "those of the quiet session go first, and the oldest of the busy one"
        )
        assert all(kept) == (size == 10)
        assert kept[-1]
    assert logs[0].applied == logs[1].applied == [b"a"] * 31


def test_a_table_survives_a_snapshot_in_its_order() -> None:
    log = Log()
    first, second = log.open(2), log.open(2)
    log.result = "one", None
    log.apply(encode_call(first, 1, 0, b"a"))
    records = iter(PrefixedView(log.table.records(), ["state"]))
    restored = Log(log.table.restored(records))
    assert list(records) == ["state"], "the machine's records follow"
    restored.index = log.index
    assert restored.apply(encode_call(first, 1, 0, b"a")) == ("one", None)
    assert restored.applied == []
    restored.open(2)
    assert isinstance(restored.apply(encode_call(second, 1, 0, b"a"))[1], SessionExpiredError), (
        "the second was quiet for longer"
    )


def test_records_are_a_point_in_time_view() -> None:
    log = Log()
    session = log.open()
    records = log.table.records()
    log.apply(encode_call(session, 1, 0, b"a"))
    assert list(records) == [1, [session, 0, {}, False]]


@pytest.mark.parametrize(
    "records",
    [[], ["two"], [1], [1, [1, 0]], [1, None], [1, [1, 0, {}, True]], [1, [1, 0, 5, False]]],
)
def test_a_snapshot_without_a_valid_table_is_rejected(records: list[Any]) -> None:
    with pytest.raises(SnapshotError, match="table of sessions"):
        SessionTable(()).restored(iter(records))


@pytest.mark.parametrize(
    "payload", [b"", b"\x00", b"\x03" + bytes(8), b"\x01" + bytes(8), bytes(10)]
)
def test_a_malformed_entry_is_rejected_before_it_is_appended(payload: bytes) -> None:
    with pytest.raises(WireError):
        check_entry(payload)


def test_the_command_of_an_entry() -> None:
    assert command_of(encode_call(1, 2, 3, b"xyz")) == b"xyz"
    assert command_of(encode_open(3)) is None
    assert command_of(encode_close(3)) is None


def test_closing_a_view_closes_the_state_machines_iterator() -> None:
    ended = []

    def state() -> Iterator[int]:
        try:
            yield 1
        finally:
            ended.append(True)

    view = state()
    next(view)
    PrefixedView([0], view).close()
    assert ended == [True]
    PrefixedView([0], [1]).close()
