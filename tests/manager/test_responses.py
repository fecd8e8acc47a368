"""The limits on the responses that a node keeps and resends."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import trio
import trio.testing

from trioraft._types import GroupKey
from trioraft.manager import _responses
from trioraft.manager._responses import Responses
from trioraft.observe import Counters
from trioraft.transport import TransportStatistics
from trioraft.wire import Envelope, ForwardOutcome, ForwardReply, RequestKind

TIMEOUT = 10


class Link:
    """A transport to node 2 that records its append connection, and the responses that use it."""

    payload_bytes_max = 1 << 20

    def __init__(self) -> None:
        self.is_up = True
        self.sent: list[Any] = []
        self.responses = Responses(self, 2, TIMEOUT, Counters())  # type: ignore[arg-type]  # a stub

    def has_room(self, peer: int) -> bool:
        return self.is_up

    def statistics(self) -> TransportStatistics:
        return TransportStatistics(peers={})

    def send_append_entries(self, peer: int, envelopes: Sequence[Envelope]) -> None:
        self.sent += [each.message for each in envelopes]

    def send_vote(self, peer: int, envelopes: Sequence[Envelope]) -> None:
        assert not self.is_up

    def respond(self, *numbers: int, size: int = 1) -> None:
        for number in numbers:
            reply = ForwardReply(1, number, ForwardOutcome.RESULT, bytes(size))
            self.responses.send(GroupKey(1), trio.current_time(), RequestKind.COMMAND, reply)

    def flush(self) -> list[int]:
        self.sent.clear()
        self.responses.flush()
        return [each.number for each in self.sent]


async def test_only_the_latest_responses_are_resent_and_only_after_a_loss(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_responses, "SENT_MAX", 3)
    link = Link()
    link.respond(*range(1, 6))
    assert link.flush() == []
    link.responses.lost()
    assert link.flush() == [5, 4, 3]
    assert link.flush() == []


async def test_due_responses_are_bounded_and_sent_a_few_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_responses, "DUE_MAX", 3)
    monkeypatch.setattr(_responses, "FLUSH_MAX", 2)
    link = Link()
    link.is_up = False
    link.respond(*range(1, 6))
    assert link.flush() == []
    link.is_up = True
    assert [link.flush() for _ in range(3)] == [[1, 2], [3], []]


async def test_repeated_losses_do_not_resend_a_response_forever() -> None:
    link, copies = Link(), 1
    link.respond(1)
    for _ in range(20):
        link.responses.lost()
        copies += len(link.flush())
    assert copies == _responses.SENDS_MAX


async def test_the_newest_results_are_kept_when_their_bytes_exceed_the_limit() -> None:
    link, size = Link(), Link.payload_bytes_max
    count = _responses.BYTES_MAX // size
    link.respond(*range(count + 3), size=size)
    link.responses.lost()
    assert link.flush() == [*range(count + 2, 2, -1)]
    assert {each.outcome for each in link.sent} == {ForwardOutcome.RESULT}


async def test_expired_responses_free_their_bytes() -> None:
    link, size = Link(), Link.payload_bytes_max
    count = _responses.BYTES_MAX // size
    for _ in range(2):
        link.is_up = False
        link.respond(*range(count + 1), size=size)
        link.is_up = True
        link.flush()
        assert [each.outcome for each in link.sent] == [
            *[ForwardOutcome.RESULT] * count,
            ForwardOutcome.UNKNOWN,
        ]
        await trio.sleep(TIMEOUT + 1)
        link.responses.lost()
        assert link.flush() == []
