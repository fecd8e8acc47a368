"""Which version of the application's code each node runs.

There are two sources:

- Each node announces the newest version of every class that it hosts (`ClassVersion`). That covers
  classes which have no group yet, and nodes that have gone down since.
- A live member can be asked about one group (`RequestKind.CODE_VERSION`). That is exact, also if
  the class was renamed.

Nodes below `CODE_VERSIONS_LEVEL` understand neither, so their versions are unknown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final

import trio

from .._errors import RaftError
from .._features import CODE_VERSIONS_LEVEL
from .._machine import StateMachine
from .._types import NodeId
from ..group import Driver
from ..replicated import Replicated, newest_version
from ..sessions import Token, Waiter
from ..wire import CLASS_BYTES_MAX, NO_GROUP, ClassVersion, Envelope
from ._config import NodeContext
from ._peers import Peers
from .placement._directory import DIRECTORY_CLASS, Directory

CLASSES_MAX: Final = 256
"""The maximum number of classes announced and remembered per node."""


class CodeVersions:
    """The code versions of this node, and what it knows of its peers' versions."""

    def __init__(self, given: NodeContext, peers: Peers) -> None:
        self._node_id, self._incarnation = given.node_id, given.record.incarnation
        self._peers, self._transport = peers, given.transport
        self._timeout = given.config.election_timeout
        self._own = dict[str, int]()
        self._announced = dict[NodeId, tuple[int, dict[str, int]]]()
        """By peer: the incarnation of its process, and what that process has announced."""
        for kind in () if given.placement is None else given.placement.objects:
            self.add(kind)

    def add(self, kind: type[StateMachine]) -> None:
        """Announce a class that this node hosts."""
        name = _name_of(kind)
        if issubclass(kind, Replicated) and _raise_version(self._own, name, newest_version(kind)):
            for peer in self._peers:
                self._announce(peer, [name])

    def introduced(self, peer: NodeId, incarnation: int) -> None:
        """Forget what an earlier process of a peer has announced."""
        if self._announced.get(peer, (0,))[0] != incarnation:
            self._announced[peer] = incarnation, {}

    def greet(self, peer: NodeId) -> None:
        """Announce all classes to a peer that has connected."""
        self._announce(peer, self._own)

    def _announce(self, peer: NodeId, names: Iterable[str]) -> None:
        announcements = [ClassVersion(self._incarnation, self._own[name], name) for name in names]
        if announcements and self._understands(peer):
            self._transport.send_vote(peer, [Envelope(NO_GROUP, each) for each in announcements])

    def _understands(self, peer: NodeId) -> bool:
        return (
            min(self._peers.level_of(each) or 0 for each in (peer, self._node_id))
            >= CODE_VERSIONS_LEVEL
        )

    def hear(self, peer: NodeId, announcement: ClassVersion) -> None:
        """Record an announcement of a peer."""
        incarnation, versions = self._announced.get(peer, (0, {}))
        if announcement.incarnation == incarnation:
            _raise_version(versions, announcement.name, announcement.version)

    def of_node(self, node_id: NodeId) -> Mapping[str, int]:
        """Return the versions that a node has announced last, by class name."""
        return self._own if node_id == self._node_id else self._announced.get(node_id, (0, {}))[1]

    def announced(self, group: Driver) -> dict[NodeId, int | None]:
        """Return the code version of each member as it was announced last; None if unknown."""
        name = _name_of(type(group.machine))
        found = {each: self.of_node(each).get(name) for each in sorted(group.members())}
        if isinstance(group.machine, Replicated) and self._node_id in found:
            found[self._node_id] = newest_version(type(group.machine))
        return found

    def older_than_in_use(self, machine: StateMachine, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Return those of `nodes` that have announced less than the version that `machine` uses."""
        name = _name_of(type(machine))
        in_use = machine.version_in_use if isinstance(machine, Replicated) else 0
        return [each for each in nodes if self.of_node(each).get(name, in_use) < in_use]

    async def ask(
        self, group: Driver, forward: Callable[[NodeId, Token], None]
    ) -> dict[NodeId, int | None]:
        """Like `announced`, but query the live members, waiting at most one election timeout."""
        answers = dict[NodeId, int]()

        async def ask(peer: NodeId) -> None:
            waiter = Waiter()
            forward(peer, waiter)
            with suppress(RaftError):  # its replica may have stopped, or not be open yet
                if type(version := await waiter.wait()) is int:
                    answers[peer] = version

        with trio.move_on_after(self._timeout):
            async with trio.open_nursery() as nursery:
                for peer in {*group.members()} - {self._node_id}:
                    if self._understands(peer):
                        nursery.start_soon(ask, peer)
        return self.announced(group) | answers


def _name_of(kind: type[StateMachine]) -> str:
    return DIRECTORY_CLASS if kind is Directory else kind.__name__  # users may have a `Directory`


def _raise_version(versions: dict[str, int], name: str, version: int) -> bool:
    """Record a class's version, within the limits. Return whether anything changed."""
    is_news = (
        version > versions.get(name, 0)
        and (name in versions or len(versions) < CLASSES_MAX)
        and name.isprintable()
        and len(name.encode()) <= CLASS_BYTES_MAX
    )
    if is_news:
        versions[name] = version
    return is_news
