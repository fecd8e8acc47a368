"""Forwarded requests: deduplication, and how the leader's results and errors are relayed."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest

import trioraft
from trioraft import StateMachine
from trioraft._errors import TEXT_MAX
from trioraft._types import GroupKey
from trioraft.manager._forwards import WINDOW, Forwards, RemoteToken, SeenRequests
from trioraft.wire import Forward, ForwardOutcome, ForwardReply, RequestKind


class Refusing(StateMachine):
    declared_errors = (ValueError, KeyError)


class FakeGroup:
    key = GroupKey(1)
    machine = Refusing()
    outcomes = SimpleNamespace(unknown=trioraft.OutcomeUnknownError)


class Caller:
    begun = math.inf

    def __init__(self) -> None:
        self.result: Any = None
        self.error: Exception | None = None

    def succeed(self, result: Any) -> None:
        self.result = result

    def fail(self, error: Exception) -> None:
        self.error = error


def asked(
    forwards: Forwards, caller: Caller, now: int = 0, kind: RequestKind = RequestKind.COMMAND
) -> Forward:
    request = forwards.add(2, FakeGroup(), kind, b"x", caller, now)  # type: ignore[arg-type]  # a stub
    assert request is not None
    return request


def make(**limits: int) -> Forwards:
    return Forwards(3, pending_max=limits.get("pending_max", 10), timeout=1000, grace=10)


def test_the_result_reaches_the_caller() -> None:
    forwards, caller = make(), Caller()
    request = asked(forwards, caller)
    replies: list[ForwardReply] = []
    RemoteToken(request, replies.append, ()).succeed({"n": [1, b"2"]})
    forwards.answer(2, replies[0])
    assert caller.result == {"n": [1, b"2"]}


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (trioraft.NotLeaderError(3), trioraft.NotLeaderError),
        (trioraft.NotLeaderError(None), trioraft.NotLeaderError),
        (trioraft.ProposalDroppedError("gone"), trioraft.ProposalDroppedError),
        (trioraft.BusyError("full"), trioraft.BusyError),
        (trioraft.EntryTooLargeError("big"), trioraft.EntryTooLargeError),
        (trioraft.GroupStoppedError(7), trioraft.NotLeaderError),
        (trioraft.GroupNotFoundError("none"), trioraft.NotLeaderError),
        (trioraft.OutcomeUnknownError("lost", 5, 2), trioraft.OutcomeUnknownError),
        (
            trioraft.ChangeRefusedError("learner_silent", "where is it?"),
            trioraft.ChangeRefusedError,
        ),
        (trioraft.TransferRefusedError("timeout", "too slow"), trioraft.TransferRefusedError),
        (trioraft.SessionExpiredError(7), trioraft.SessionExpiredError),
        (trioraft.SessionExpiredError(7, 3), trioraft.SessionExpiredError),
        (trioraft.ConfigError("no such thing"), trioraft.ConfigError),
        (trioraft.WireError("no CBOR"), trioraft.ConfigError),
        (RuntimeError("surprise"), trioraft.OutcomeUnknownError),
        (ValueError("no", 5), ValueError),
        (KeyError("k"), KeyError),
    ],
)
def test_forwarded_errors_keep_their_type(error: Exception, expected: type[Exception]) -> None:
    forwards, caller = make(), Caller()
    request = asked(forwards, caller)
    replies: list[ForwardReply] = []
    RemoteToken(request, replies.append, Refusing.declared_errors).fail(error)
    forwards.answer(2, replies[0])
    assert type(caller.error) is expected
    if isinstance(error, trioraft.NotLeaderError):
        assert caller.error.leader == error.leader  # type: ignore[union-attr]  # checked above
        assert str(caller.error) == str(error)
    if isinstance(error, trioraft.OutcomeUnknownError):
        assert (caller.error.index, caller.error.term) == (5, 2)  # type: ignore[union-attr]  # checked above
    if isinstance(error, trioraft.ChangeRefusedError | trioraft.TransferRefusedError):
        assert caller.error.kind == error.kind  # type: ignore[union-attr]  # checked above
    if isinstance(error, trioraft.SessionExpiredError):
        assert (caller.error.session_id, caller.error.sequence) == (
            error.session_id,
            error.sequence,
        )  # type: ignore[union-attr]
    if type(error) is expected and not isinstance(error, trioraft.OutcomeUnknownError):
        assert str(caller.error) == str(error)
    if type(error) in Refusing.declared_errors:
        assert caller.error is not None
        assert caller.error.args == error.args


def answer_to(kind: RequestKind, error: Exception) -> Exception | None:
    forwards, caller = make(), Caller()
    request = asked(forwards, caller, kind=kind)
    assert request.kind is kind
    replies: list[ForwardReply] = []
    RemoteToken(request, replies.append, Refusing.declared_errors).fail(error)
    forwards.answer(2, replies[0])
    return caller.error


@pytest.mark.parametrize("kind", RequestKind)
def test_only_state_machine_requests_relay_declared_errors(kind: RequestKind) -> None:
    asks_the_machine = kind in (RequestKind.COMMAND, RequestKind.SESSION, RequestKind.QUERY)
    assert type(answer_to(kind, ValueError("no"))) is (
        ValueError if asks_the_machine else trioraft.OutcomeUnknownError
    )


@pytest.mark.parametrize("kind", RequestKind)
@pytest.mark.parametrize(
    "error", [trioraft.GroupStoppedError(7), trioraft.GroupNotFoundError("none")]
)
def test_a_stopped_or_missing_group_is_relayed_as_not_leader(
    kind: RequestKind, error: Exception
) -> None:
    heard = answer_to(kind, error)
    assert (type(heard), str(heard)) == (trioraft.NotLeaderError, str(error))


@pytest.mark.parametrize("kind", RequestKind)
def test_an_unknown_outcome_includes_the_cause_and_advice(kind: RequestKind) -> None:
    error = answer_to(
        kind, trioraft.OutcomeUnknownError("not committed within 9 s: nodes 2 and 3 are silent")
    )
    assert str(error).startswith("not committed within 9 s: nodes 2 and 3 are silent: ")
    assert ("a read has no side effects" in str(error)) == (
        kind in (RequestKind.QUERY, RequestKind.READ_INDEX)
    )


@pytest.mark.parametrize("text", ["x" * (TEXT_MAX + 1), "a lone \ud800"])
def test_a_rejection_keeps_its_type_with_oversized_or_invalid_text(text: str) -> None:
    for error in (
        trioraft.BusyError(text),
        trioraft.ChangeRefusedError("stale_expect", text),
        trioraft.ConfigError(text),
    ):
        heard = answer_to(RequestKind.CHANGE_MEMBERS, error)
        assert type(heard) is type(error)
        assert len(str(heard)) <= TEXT_MAX


def test_an_unserializable_result_is_an_unknown_outcome() -> None:
    forwards, caller = make(), Caller()
    request = asked(forwards, caller)
    replies: list[ForwardReply] = []
    RemoteToken(request, replies.append, ()).succeed(object())
    forwards.answer(2, replies[0])
    assert isinstance(caller.error, trioraft.OutcomeUnknownError)


@pytest.mark.parametrize(
    "reply",
    [
        ForwardReply(3, 1, ForwardOutcome.RESULT, b"\xff garbage"),
        ForwardReply(3, 1, ForwardOutcome.DECLARED_ERROR, b"\x81\x18\x63"),  # class number 99
        ForwardReply(3, 1, ForwardOutcome.UNKNOWN, b"\x01"),
        ForwardReply(3, 1, ForwardOutcome.CHANGE_REFUSED, b"\xf6"),
        ForwardReply(3, 1, ForwardOutcome.TRANSFER_REFUSED, b"\x81\x01"),
        ForwardReply(3, 1, ForwardOutcome.SESSION_EXPIRED, b"\x01"),
        ForwardReply(3, 1, 99, b"\xf6"),
    ],
)
def test_a_malformed_response_is_an_unknown_outcome(reply: ForwardReply) -> None:
    forwards, caller = make(), Caller()
    asked(forwards, caller)
    forwards.answer(2, reply)
    assert isinstance(caller.error, trioraft.OutcomeUnknownError)


def test_duplicate_responses_and_those_for_another_incarnation_are_ignored() -> None:
    forwards, caller = make(), Caller()
    request = asked(forwards, caller)
    forwards.answer(2, ForwardReply(2, request.number, ForwardOutcome.RESULT, b"\x01"))
    assert caller.result is None
    forwards.answer(2, ForwardReply(3, request.number, ForwardOutcome.RESULT, b"\x01"))
    forwards.answer(2, ForwardReply(3, request.number, ForwardOutcome.RESULT, b"\x02"))
    assert caller.result == 1


def test_a_lost_connection_leaves_outcomes_unknown() -> None:
    forwards, caller = make(), Caller()
    asked(forwards, caller)
    forwards.lost(2)
    assert isinstance(caller.error, trioraft.OutcomeUnknownError)


def test_a_suspicion_limits_only_the_requests_before_it() -> None:
    forwards, before, after = make(), Caller(), Caller()
    asked(forwards, before)
    forwards.suspect(2, 5)
    asked(forwards, after)
    forwards.expire(14)
    assert before.error is None
    forwards.expire(15)
    assert isinstance(before.error, trioraft.OutcomeUnknownError)
    assert after.error is None


def test_only_reads_are_renumbered_and_a_running_query_is_cancelled() -> None:
    forwards, reader, cancels = make(), Caller(), list[Forward]()
    asked(forwards, Caller(), kind=RequestKind.SESSION)
    first = asked(forwards, reader, kind=RequestKind.QUERY)
    forwards.cancel_later(2, first, cancels.append)
    forwards.suspect(2, 0)
    [(_, second)] = forwards.renumber_reads(2)
    assert isinstance(second, Forward)
    assert (second.kind, second.payload) == (first.kind, first.payload)
    forwards.answer(2, ForwardReply(3, first.number, ForwardOutcome.RESULT, b"\x01"))
    forwards.expire(10)
    assert (reader.result, reader.error) == (None, None)
    forwards.expire(1000)
    cancelled = [int.from_bytes(each.payload[1:], "little") for each in cancels]
    assert cancelled == [first.number, second.number]


def test_a_renumbered_read_keeps_its_deadline() -> None:
    forwards, reader, writer = make(), Caller(), Caller()
    asked(forwards, reader, now=0, kind=RequestKind.READ_INDEX)
    asked(forwards, writer, now=900)
    assert len(forwards.renumber_reads(2)) == 1
    forwards.expire(1000)
    assert isinstance(reader.error, trioraft.OutcomeUnknownError)
    assert writer.error is None


def test_pending_requests_expire_oldest_first() -> None:
    forwards, first, second = make(), Caller(), Caller()
    asked(forwards, first, now=0)
    asked(forwards, second, now=500)
    forwards.expire(1000)
    assert isinstance(first.error, trioraft.OutcomeUnknownError)
    assert second.error is None


def test_requests_beyond_the_pending_limit_are_rejected_as_busy() -> None:
    forwards, caller = make(pending_max=1), Caller()
    asked(forwards, Caller())
    assert forwards.add(2, FakeGroup(), RequestKind.COMMAND, b"x", caller, 0) is None  # type: ignore[arg-type]  # a stub
    assert isinstance(caller.error, trioraft.BusyError)


def test_CL_6_a_duplicate_request_is_accepted_once() -> None:
    seen = SeenRequests(1)
    assert [seen.is_news(number) for number in (1, 2, 2, 5, 3, 5, 3, 4, 1)] == [
        True,
        True,
        False,
        True,
        True,
        False,
        False,
        True,
        False,
    ]


def test_a_request_older_than_the_window_counts_as_seen() -> None:
    seen = SeenRequests(1)
    assert seen.is_news(1)
    assert seen.is_news(10 * WINDOW)
    assert not seen.is_news(2)
    assert seen.is_news(10 * WINDOW - WINDOW + 1)
