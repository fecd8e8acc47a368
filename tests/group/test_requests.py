"""Routing of requests on the leader and on followers, and rejection of malformed ones."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import ANY

import pytest

from tests.support.group.taking_kit import LEADING, Caller, shared
from trioraft import (
    BusyError,
    ChangeRefusedError,
    ConfigError,
    GroupStoppedError,
    NotLeaderError,
    StateMachine,
    WireError,
)
from trioraft.core import (
    ChangeMembers,
    EntryKind,
    GroupConfig,
    Propose,
    Read,
    Role,
    RoleChange,
    Target,
    TransferLeadership,
)
from trioraft.group._inbox import Inbox
from trioraft.group._leadership import Leadership, RequestTimeouts
from trioraft.group._requests import Requests, encode_change, encode_target
from trioraft.observe import Counters
from trioraft.sessions._session_table import encode_open
from trioraft.sessions._waiter import Question
from trioraft.wire import RequestKind, encode_value


class Bench:
    """A replica on node 1, with a fake node that records forwarded requests."""

    def __init__(self, leader: int | None = 1, *, has_room: bool = True) -> None:
        self.forwarded: list[tuple[int, RequestKind, bytes]] = []
        self.inbox = Inbox(16, 1000, lambda: None)
        self.leadership = Leadership(RoleChange(Role.FOLLOWER, 1, None), LEADING)
        self.leadership.changed(RoleChange(Role.FOLLOWER, 2, leader))
        host = SimpleNamespace(
            node_id=1,
            counters=Counters(),
            has_room=lambda: has_room,
            why_no_room=lambda: "the disk is full",
            knows_address=lambda node_id: node_id < 9,
            forward=lambda peer, key, kind, payload, token: self.forwarded.append(
                (peer, kind, payload)
            ),
        )
        applier = SimpleNamespace(
            halted=None,
            queries=SimpleNamespace(ask=lambda index, question: question.token.succeed(index)),
        )
        patience = cast(RequestTimeouts, SimpleNamespace(next_poll=0))
        self.requests = Requests(
            shared(
                machine=StateMachine(),
                applier=applier,
                inbox=self.inbox,
                tasks=None,
                host=host,
                core=None,
                config=GroupConfig(),
            ),
            self.leadership,
            patience,
        )

    def hand_over(self, kind: RequestKind, payload: bytes, *, forwarded: bool = False) -> Caller:
        caller = Caller()
        self.requests.hand_over(kind, payload, caller, forwarded=forwarded)
        return caller


@pytest.mark.parametrize(
    ("kind", "payload", "expected"),
    [
        (RequestKind.COMMAND, b"any bytes", lambda token: Propose(token, b"any bytes")),
        (
            RequestKind.SESSION,
            encode_open(8),
            lambda token: Propose(token, encode_open(8), EntryKind.SESSION),
        ),
        (RequestKind.READ_INDEX, b"", lambda token: Read([token])),
        (
            RequestKind.CHANGE_MEMBERS,
            encode_change([3, 1, 2, 1], {4}, 17),
            lambda token: ChangeMembers(ANY, Target(frozenset({1, 2, 3}), frozenset({4})), 17),
        ),
        (RequestKind.TRANSFER, encode_target(2), lambda token: TransferLeadership(token, 2)),
        (RequestKind.TRANSFER, encode_target(None), lambda token: TransferLeadership(token, None)),
    ],
)
@pytest.mark.parametrize("forwarded", [False, True])
def test_a_request_is_queued_on_the_leader_and_forwarded_by_a_follower(
    kind: RequestKind, payload: bytes, expected: Any, forwarded: bool
) -> None:
    bench = Bench()
    caller = bench.hand_over(kind, payload, forwarded=forwarded)
    assert bench.inbox.take() == [expected(caller)]
    elsewhere = Bench(leader=2)
    caller = elsewhere.hand_over(kind, payload, forwarded=forwarded)
    if forwarded:
        assert isinstance(caller.error, NotLeaderError), "no further"
        assert caller.error.leader == 2
    else:
        assert elsewhere.forwarded == [(2, kind, payload)]


def test_a_query_runs_once_its_read_index_is_known() -> None:
    bench = Bench()
    caller = bench.hand_over(RequestKind.QUERY, encode_value(["get", "x"]))
    (read,) = bench.inbox.take()
    assert isinstance(read, Read)
    (question,) = read.tokens
    assert isinstance(question, Question)
    assert question.query == ["get", "x"]
    question.succeed(12)
    assert caller.result == 12


@pytest.mark.parametrize("kind", list(RequestKind))
def test_requests_fail_without_a_leader_or_after_a_stop(kind: RequestKind) -> None:
    bench = Bench(leader=None)
    error = bench.hand_over(kind, b"").error
    assert isinstance(error, NotLeaderError)
    assert error.leader is None
    bench.leadership.stop()
    for forwarded in (False, True):
        assert isinstance(bench.hand_over(kind, b"", forwarded=forwarded).error, GroupStoppedError)
    assert (bench.inbox.take(), bench.forwarded) == ([], [])


def test_clearing_a_rejection_after_a_stop_does_not_restore_the_leader() -> None:
    """A caller may time out just as the group stops."""
    bench = Bench()
    bench.leadership.refute(bench.leadership.present)
    bench.leadership.stop()
    bench.leadership.forget_refusal()
    assert isinstance(bench.hand_over(RequestKind.COMMAND, b"").error, GroupStoppedError)


@pytest.mark.parametrize(
    ("kind", "payload", "error"),
    [
        (RequestKind.SESSION, b"", WireError),
        (RequestKind.SESSION, b"\x01too short", WireError),
        (RequestKind.QUERY, b"\xff", WireError),
        (RequestKind.TRANSFER, b"", WireError),
        (RequestKind.TRANSFER, encode_value("2"), ConfigError),
        (RequestKind.TRANSFER, encode_value(0), ConfigError),
        (RequestKind.CHANGE_MEMBERS, b"\xff", WireError),
        (RequestKind.CHANGE_MEMBERS, encode_value(5), ConfigError),
        (RequestKind.CHANGE_MEMBERS, encode_value([[1], []]), ConfigError),
        (RequestKind.CHANGE_MEMBERS, encode_value([1, [], None]), ConfigError),
        (RequestKind.CHANGE_MEMBERS, encode_value([[1, "2"], [], None]), ConfigError),
        (RequestKind.CHANGE_MEMBERS, encode_value([[1], [1 << 32], None]), ConfigError),
        (RequestKind.CHANGE_MEMBERS, encode_value([[1], [], "now"]), ConfigError),
        (RequestKind.CHANGE_MEMBERS, encode_value([[1], [], -1]), ConfigError),
        (
            RequestKind.CHANGE_MEMBERS,
            encode_value([[1, 2], [2], None]),
            (ConfigError, ChangeRefusedError),
        ),
        (RequestKind.CHANGE_MEMBERS, encode_value([[1], [9], None]), ChangeRefusedError),
    ],
)
def test_a_malformed_forwarded_request_is_rejected(
    kind: RequestKind, payload: bytes, error: Any
) -> None:
    bench = Bench()
    caller = bench.hand_over(kind, payload, forwarded=True)
    assert isinstance(caller.error, error)
    assert bench.inbox.take() == []


@pytest.mark.parametrize(
    "arguments",
    [
        ([1, "2"], [], None),
        ([True], [], None),
        ([0], [], None),
        ([1], [2**32], None),
        ([1], [], -1),
        ([1], [], 1.0),
    ],
)
def test_an_invalid_membership_change_is_not_encoded(arguments: Any) -> None:
    with pytest.raises(ConfigError):
        encode_change(*arguments)


@pytest.mark.parametrize("target", ["2", 0, 2**32, True, 1.5])
def test_an_invalid_transfer_target_is_rejected(target: Any) -> None:
    with pytest.raises(ConfigError):
        encode_target(target)


def test_a_full_inbox_rejects_all_requests_and_a_full_log_rejects_writes() -> None:
    bench = Bench()
    for _ in range(16):
        assert bench.hand_over(RequestKind.READ_INDEX, b"").error is None
    for kind, payload in (
        (RequestKind.READ_INDEX, b""),
        (RequestKind.COMMAND, b"x"),
        (RequestKind.TRANSFER, encode_target(2)),
    ):
        assert isinstance(bench.hand_over(kind, payload).error, BusyError)
    bench = Bench(has_room=False)
    assert isinstance(bench.hand_over(RequestKind.COMMAND, b"x").error, BusyError)
    assert isinstance(bench.hand_over(RequestKind.SESSION, encode_open(1)).error, BusyError)
    assert bench.hand_over(RequestKind.READ_INDEX, b"").error is None
