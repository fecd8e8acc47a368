"""Cached session results. No result, however unusual, may stop the group or its snapshots."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import Journal, running_cluster
from tests.support.manager.groups import leader_and_other
from tests.support.sessions import FakeGroup, Log, RefusedError
from trioraft import ApplyContext, ConfigError, ResultError
from trioraft.sessions._session_table import (
    SessionTable,
    describe_error,
    encode_call,
    rebuild_error,
)
from trioraft.wire import decode_value, encode_value


class Broad(Journal):
    """Declares a base class of a trioraft error."""

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if command == "odd":
            raise ConfigError("of the machine")
        return super().apply(command, context)


async def test_retrying_a_command_that_raised_a_library_error_keeps_the_group_running() -> None:
    async with running_cluster(machine=Broad) as cluster:
        with trio.fail_after(60):
            leader, _ = await leader_and_other(cluster)
            session = await leader.group().open_session()
            with pytest.raises(ConfigError, match="of the machine"):
                await session.propose("odd")
            with pytest.raises(ResultError, match="applied, once"):
                await leader.group().resume_session(session.id, 1).propose("odd", sequence=1)
            assert await session.propose("next") == 1
            assert await cluster.settle() == ["next"]
            assert [node.group().failure for node in cluster.running()] == [None] * 3


@pytest.mark.parametrize(
    "declared, now, error",
    [
        (ValueError, (ValueError,), ConfigError("a RaftError and a ValueError")),
        (RefusedError, (), RefusedError("declared then, and not now")),
        (
            ExceptionGroup,
            (ExceptionGroup,),
            ExceptionGroup("with a constructor of its own", [ValueError()]),
        ),
    ],
    ids=["ours", "then", "odd"],
)
def test_an_error_that_cannot_be_rebuilt_becomes_a_result_error(
    declared: type[Exception], now: tuple[type[Exception], ...], error: Exception
) -> None:
    log = Log(SessionTable((declared,)))
    session = log.open()
    log.result = None, error
    assert log.apply(encode_call(session, 1, 0, b"a")) == log.result
    log.table = SessionTable(now).restored(iter(log.table.records()))
    result, answer = log.apply(encode_call(session, 1, 0, b"a"))
    assert result is None
    assert isinstance(answer, ResultError)
    assert log.applied == [b"a"]


class Colour(IntEnum):
    RED = 1


@pytest.mark.parametrize(
    "argument",
    [Colour.RED, 2**70, "\udc80", object(), [1, 2]],
    ids=["enum", "large", "letter", "object", "list"],
)
def test_an_unserializable_error_argument_becomes_a_string(argument: object) -> None:
    declared = (RefusedError,)
    description = describe_error(declared, RefusedError("no", argument))
    encode_value(description)
    error = rebuild_error(declared, description)
    assert (type(error), error.args[0], type(error.args[1])) == (RefusedError, "no", str)


@pytest.mark.parametrize(
    "result", [b"x" * 100_000, b"small", "x" * 100_000, 5], ids=["large", "small", "text", "number"]
)
def test_a_session_with_many_results_fits_into_a_snapshot(result: Any) -> None:
    log = Log()
    first, second = log.open(), log.open()
    log.result = result, None
    for sequence in range(1, 10_001 if type(result) is int or len(result) < 10 else 301):
        log.apply(encode_call(second, sequence, 0, b"a"))
    log.result = "small", None
    log.apply(encode_call(first, 1, 0, b"a"))
    records = list(log.table.records())
    assert len(records) > 4
    assert all(len(encode_value(record)) < 200_000 for record in records)
    restored = SessionTable((RefusedError,)).restored(
        iter([decode_value(encode_value(record)) for record in records])
    )
    assert list(restored.records()) == records, "in the same order too"
    assert (restored._count, restored._bytes, len(restored._sessions)) == (
        log.table._count,
        log.table._bytes,
        2,
    )
    log.table = restored
    assert log.apply(encode_call(second, 7, 0, b"a")) == (result, None)


@pytest.mark.parametrize("number", [0, -1, 1 << 63, 1.0, True, None, "1"])
class TestNumbers:
    async def test_an_invalid_sequence_is_rejected_and_the_session_stays_usable(
        self, number: Any
    ) -> None:
        group = FakeGroup()
        session = group.session()
        with trio.fail_after(5):
            if number is not None:  # None selects the next sequence number
                with pytest.raises(ConfigError, match="a sequence number"):
                    await session.propose("x", sequence=number)
            assert await session.propose("y") == 1
        assert group.asked == [(1, 0, b"y")]

    async def test_resuming_an_invalid_session_is_rejected(self, number: Any) -> None:
        async with running_cluster(nodes=1) as cluster:
            for session_id, next_sequence in ((number, 1), (1, number)):
                with pytest.raises(ConfigError, match="must be an integer from 1"):
                    cluster.nodes[1].group().resume_session(session_id, next_sequence)
