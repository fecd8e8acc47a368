"""How group messages are batched for the transport and the node heartbeat."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from trioraft._types import NOTHING, GroupKey, Member
from trioraft.core import AppendEntries, Attach, Heartbeat, Message
from trioraft.manager._dispatcher import Dispatcher
from trioraft.manager._load import LoadGauge
from trioraft.observe import Counters
from trioraft.wire import Envelope

ME, TWO, THREE = Member(1), Member(2), Member(3)
G1, G2 = GroupKey(1), GroupKey(2)


class Heard:
    """Records calls, as a stub for both the transport and the node's peers."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []

    def send_append_entries(self, peer: int, envelopes: Sequence[Envelope]) -> None:
        self.calls.append(("append", peer, *envelopes))

    def send_vote(self, peer: int, envelopes: Sequence[Envelope]) -> None:
        self.calls.append(("vote", peer, *envelopes))

    def put(self, key: GroupKey, message: Message) -> None:
        self.calls.append(("pulse", key, message))

    def begin_round(self) -> None:
        pass

    def end_round(self, *, at_once: bool) -> None:
        self.calls.append(("end", at_once))


def test_messages_of_a_batch_are_sent_together_in_order_before_it_ends() -> None:
    heard: Any = Heard()
    dispatcher = Dispatcher(heard, heard, counters := Counters(), LoadGauge())
    first, second, third = (AppendEntries(ME, to, 1, NOTHING, 0) for to in (TWO, THREE, TWO))
    heartbeat, attach = Heartbeat(ME, TWO, 1, 0), Attach(ME, TWO, 1)
    dispatcher.begin_round()
    dispatcher.send(G1, [first, second, attach])
    dispatcher.send(G2, [heartbeat, third])
    assert heard.calls == [("pulse", G1, attach)]
    dispatcher.end_round(at_once=True)
    assert heard.calls.pop() == ("end", True)
    assert sorted(heard.calls[1:]) == [
        ("append", 2, (G1, first), (G2, third)),
        ("append", 3, (G1, second)),
        ("vote", 2, (G2, heartbeat)),
    ]
    assert counters.messages_out == 5


def test_outside_a_batch_a_message_is_sent_immediately_and_once() -> None:
    heard: Any = Heard()
    dispatcher, heartbeat = (
        Dispatcher(heard, heard, Counters(), LoadGauge()),
        Heartbeat(ME, TWO, 1, 0),
    )
    dispatcher.begin_round()
    dispatcher.end_round(at_once=False)
    for _ in range(2):
        dispatcher.send(G1, [heartbeat])
    assert heard.calls[1:] == [("vote", 2, (G1, heartbeat))] * 2
