"""Collects the outgoing messages of all groups into one batch per peer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import (
    Sequence,
)
from typing import Final, TypeAlias, cast

from .._types import GroupKey, NodeId
from ..core import (
    DELIVERY,
    Delivery,
    Message,
)
from ..group import ReplayRecorder
from ..observe import Counters
from ..transport import MultiplexedTransport
from ..wire import (
    Envelope,
)
from ._load import LoadGauge
from ._peers import Peers, PulseMessage

LANES: Final = 2

_Lane: TypeAlias = defaultdict[NodeId, list[Envelope]]

_new: Final = tuple.__new__
"""Creates a named tuple twice as fast as calling its class."""


class Dispatcher:
    """Batches the Raft messages of all groups. Implements `MessageBatcher`.

    In one round, hundreds of groups may each send a message to the same peer. They are passed to
    the transport in one call per connection, and become one item in its memory channel.

    - Messages on one connection keep their order. Forwarded requests, state comparisons and
      snapshot responses bypass the dispatcher and may overtake them.
    - Nothing is held beyond the end of the round, where the transport's limits apply.
    - Outside a round, messages are passed on immediately.
    """

    def __init__(
        self,
        transport: MultiplexedTransport,
        peers: Peers,
        counters: Counters,
        load: LoadGauge,
        replay: ReplayRecorder | None = None,
    ) -> None:
        self._load, self._replay = load, replay
        self._transport, self._peers, self._counters = transport, peers, counters
        self._appends: _Lane = defaultdict(list)
        self._votes: _Lane = defaultdict(list)
        lanes = {Delivery.APPEND: self._appends, Delivery.VOTE: self._votes}
        self._lanes = {kind: lanes.get(delivery) for kind, delivery in DELIVERY.items()}
        self._is_in_round = False

    def send(self, key: GroupKey, messages: Sequence[Message]) -> None:
        """See `Host.send`."""
        self._counters.messages_out += len(messages)
        for message in messages:
            lane = self._lanes[type(message)]
            if lane is None:
                self._peers.put(key, cast(PulseMessage, message))
            else:
                lane[message.target.node_id].append(_new(Envelope, (key, message)))
        if not self._is_in_round:
            self._flush()

    def begin_round(self) -> None:
        self._is_in_round = True
        self._transport.begin_round()

    def end_round(self, *, at_once: bool) -> None:
        self._is_in_round = False
        if self._replay is not None and self._replay.due:
            self._replay.flush()  # before the results leave
        self._flush()
        self._transport.end_round(at_once=at_once and self._load.is_nearly_idle())

    def _flush(self) -> None:
        while self._appends:
            peer, batch = self._appends.popitem()
            self._load.record(batch)
            self._transport.send_append_entries(peer, batch)
        while self._votes:
            peer, batch = self._votes.popitem()
            self._load.record(batch)
            self._transport.send_vote(peer, batch)
