"""Shows the problems that only one node can see in the status of all others.

A node that has such problems sends them to its live peers once per election timeout
(`NodeProblems`), worded as in its own status. A new kind of problem therefore needs no change here.
A healthy node sends nothing, and a report waits for no peer.
"""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

import trio

from ..._errors import name_nodes, printable
from ..._features import PEER_PROBLEMS_LEVEL
from ..._types import NodeId
from ...observe import Event, Instrument, PeerLiveness
from ...wire import NO_GROUP, Envelope, NodeProblems
from .._config import NodeContext
from .._peers import Peers
from ._format import Problem
from ._monitor import HealthMonitor

_EXPIRY: Final = 4
"""Election timeouts for which a message holds. The one that withdraws it may be lost."""

_NAMES_A_NODE: Final = re.compile(r"\b[Nn]odes? \d")


class PeerProblems(Instrument):
    """Sends this node's problems to its peers, and keeps theirs."""

    def __init__(self, given: NodeContext, peers: Peers, monitor: HealthMonitor) -> None:
        self._given, self._peers, self._monitor = given, peers, monitor
        self._heard: dict[NodeId, tuple[NodeProblems, float]] = {}
        self._pause = trio.CancelScope()
        given.announcer.add(self)

    def on_event(self, event: Event) -> None:
        if isinstance(event, PeerLiveness) and event.live:
            self._pause.cancel()  # or that peer would report for a while that all is well

    async def run(self, find: Callable[[], Sequence[Problem]]) -> None:
        """Send the problems that `find` returns, most severe first, until cancelled."""
        given, peers, had_problems = self._given, self._peers, False
        while True:
            with trio.CancelScope() as self._pause:
                await trio.sleep(given.config.election_timeout)
            if not (listening := [*filter(self._is_listening, peers)]):
                continue
            with self._monitor.logging_errors():
                rows = [(each.kind, each.title, each.text) for each in find()]
                if rows or had_problems:
                    message = NodeProblems.fitted(given.record.incarnation, rows)
                    for peer in listening:
                        given.transport.send_vote(peer, (Envelope(NO_GROUP, message),))
                had_problems = bool(rows)

    def _is_listening(self, peer: NodeId) -> bool:
        level = min(self._peers.level_of(each) or 0 for each in (peer, self._given.node_id))
        return self._peers.is_live(peer) and level >= PEER_PROBLEMS_LEVEL

    def hear(self, peer: NodeId, message: NodeProblems) -> None:
        before = self._heard.get(peer)
        expiry = trio.current_time() + _EXPIRY * self._peers.election_timeout_max / 1000
        self._heard[peer] = message, expiry
        if before is None or len(before[0].problems) != len(message.problems):
            self._monitor.event_history.changed()

    def of(self, peer: NodeId) -> Sequence[Problem]:
        """Return the problems of a live peer's current process. Their severity is not sent."""
        if peer not in self._heard or not self._peers.is_live(peer):
            return ()
        message, expiry = self._heard[peer]
        is_current = message.incarnation == self._peers.newest_incarnation(peer)
        if not is_current or trio.current_time() >= expiry:
            return ()
        return [Problem(kind, title, text) for kind, title, text in message.problems]

    def describe(
        self,
        own: Sequence[Problem],
        addresses: Mapping[NodeId, str],
        ignored: Collection[str],
    ) -> Iterator[Problem]:
        """Yield one problem for each kind that peers have, except the `ignored` kinds.

        All are warnings: a group that has lost its majority is a failure of its own.

        Args:
            own: this node's problems, which are not repeated.
        """
        known = {(each.kind, each.title) for each in own}
        found = defaultdict[str, dict[NodeId, Problem]](dict)
        for peer in sorted(self._heard):
            for each in self.of(peer):
                if (each.kind, each.title) not in known and each.kind not in ignored:
                    found[each.kind].setdefault(peer, each)
        for kind, by_peer in found.items():
            first, *others = by_peer
            title, text = by_peer[first].title, by_peer[first].text
            if not _NAMES_A_NODE.search(title):
                title += f" on node {first}"
            command = f"trioraft status --node {shlex.quote(addresses.get(first, 'ADDRESS'))}"
            text = f"Node {first} reports: {text} For its own status, run `{command}`."
            if others:
                text += f" This kind of problem is also reported by {name_nodes(others)}."
            yield Problem(
                f"peer-{printable(kind)}",  # a plain kind is about this node
                printable(title),
                printable(text),
                reported_by=tuple(by_peer),
            )
