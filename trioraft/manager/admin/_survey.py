"""Asks all live nodes for the state of their replicas, open or closed.

A closed replica is described from the storage's metadata index, so a survey opens no group unless
it is told to. Unlike the census, it covers numbered groups and the directory, and it takes each
group's voters from its log.
"""

from __future__ import annotations

import enum
import heapq
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence, Set as AbstractSet
from functools import partial
from typing import Any, Final, NamedTuple

import attrs
import trio

from ..._errors import RaftError, UnknownMethodError
from ..._types import GroupId, Index, NodeId
from .._parts import NodeParts
from ._health_checks import why_not_ready

SURVEY_SECONDS: Final = 10.0
"""How long a node may take to describe all its replicas."""

PAGE_SIZE: Final = 500
"""The number of replicas in one response. Building it blocks the event loop."""


class State(enum.IntEnum):
    """The state of a replica. The values are part of the wire format."""

    LED = 1
    """It runs and has a leader."""
    CLOSED = 2
    """It opens on demand."""
    WAITING = 3
    """It has no leader, or waits for `add_group`."""
    BROKEN = 4
    """It has failed, cannot be opened, or is not a member."""
    DIVERGED = 5
    """Its state machine is halted. It still votes and stores the log."""
    REMOVED = 6
    """Only its tombstone is left. A `ReplicaSurvey` omits it."""


class Replica(NamedTuple):
    """One node's replica of a group."""

    state: int
    incarnation: int = 0
    last_term: int = 0
    last_index: Index = 0
    commit_index: Index = 0
    applied_index: Index = 0
    voters: Sequence[NodeId] = ()
    outgoing: Sequence[NodeId] = ()
    learners: Sequence[NodeId] = ()


@attrs.frozen
class Group:
    """The replicas of a group's newest incarnation on the nodes that responded."""

    replicas: Mapping[NodeId, Replica]
    newest: Replica
    """The replica with the most recent log, which has the configuration in effect."""

    def has_majority(self, nodes: AbstractSet[NodeId]) -> bool:
        """Whether these nodes are a majority, of both halves if the configuration is joint."""
        halves = self.newest.voters, self.newest.outgoing or self.newest.voters
        return all(2 * len(nodes & {*half}) > len(half) for half in halves)

    def intact(self) -> set[NodeId]:
        """Return the nodes whose replicas vote, or can be expected to."""
        return {node for node, each in self.replicas.items() if each.state != State.BROKEN}


@attrs.define
class ReplicaSurvey:
    """What the nodes have reported."""

    replicas: defaultdict[GroupId, dict[NodeId, Replica]] = attrs.Factory(lambda: defaultdict(dict))
    down: set[NodeId] = attrs.Factory(set)
    silent: dict[NodeId, str] = attrs.Factory(dict)
    """Why each live node that did not respond failed to."""
    unready: dict[NodeId, str] = attrs.Factory(dict)
    """Why each node that responded but is not ready is not."""

    def group(self, group_id: GroupId) -> Group | None:
        """Return a group, or None if no replica knows its voters."""
        found = self.replicas.get(group_id, {})
        # NB: these fields are the incarnation and the id of the last entry.
        newest = max((e for e in found.values() if e.voters), key=lambda e: e[1:4], default=None)
        if newest is None:
            return None
        current = {node: e for node, e in found.items() if e.incarnation == newest.incarnation}
        return Group(current, newest)


async def survey(
    parts: NodeParts, *, only: Collection[GroupId] | None = None, opened: Collection[GroupId] = ()
) -> ReplicaSurvey:
    """Collect the replicas of all groups, or of those in `only`. The nodes open `opened` first."""
    found = ReplicaSurvey()
    arguments = None if only is None else sorted(only), sorted(opened)

    async def collect(node_id: NodeId, fetch: Any) -> None:
        rows = dict[GroupId, Replica]()
        while True:
            page = await fetch(max(rows, default=-1), *arguments)
            rows |= {row[0]: Replica(*row[1 : 1 + len(Replica._fields)]) for row in page["rows"]}
            if not page["rows"] or page["is_last"]:
                break
        if page["unready"] is not None:
            found.unready[node_id] = page["unready"]
        for group_id, replica in rows.items():
            if replica.state != State.REMOVED:
                found.replicas[group_id][node_id] = replica

    async def ask(peer: NodeId, address: str) -> None:
        try:
            with trio.fail_after(SURVEY_SECONDS):
                async with parts.connect(peer, address) as link:
                    await collect(peer, partial(link.call, "replica-states"))
        except UnknownMethodError:
            found.silent[peer] = "runs an older release, which cannot report its replicas"
        except trio.TooSlowError:
            found.silent[peer] = f"did not report its replicas within {SURVEY_SECONDS:g} s"
        except RaftError as error:
            found.silent[peer] = f"did not report its replicas ({error})"

    addresses = parts.book.addresses()
    async with trio.open_nursery() as nursery:
        for peer in sorted({*addresses, *parts.peers} - {parts.node_id}):
            if peer in addresses and parts.peers.is_live(peer):
                nursery.start_soon(ask, peer, addresses[peer])
            else:
                found.down.add(peer)
        await collect(parts.node_id, partial(replica_states, parts))
    return found


async def replica_states(
    parts: NodeParts, after: GroupId, only: Sequence[GroupId] | None, opened: Sequence[GroupId]
) -> dict[str, Any]:
    """Return a page of this node's part of a `survey`, with the group ids above `after`."""
    await trio.lowlevel.checkpoint()
    hosting, recovered = parts.hosting, parts.storage.recovered
    unready = why_not_ready(parts)
    for group_id in opened if after < 0 else ():
        await hosting.openings.wait()
        if (key := hosting.key_of(group_id)) is not None:
            hosting.find(key)
    ids = recovered if only is None else (each for each in only if each in recovered)
    page = heapq.nsmallest(PAGE_SIZE, (each for each in ids if each > after))
    return {
        "rows": [[group_id, *_describe(parts, group_id)] for group_id in page],
        "is_last": len(page) < PAGE_SIZE,
        "unready": unready,
    }


def _describe(parts: NodeParts, group_id: GroupId) -> Replica:
    hosting, found = parts.hosting, parts.storage.recovered[group_id]
    if (record := found.record) is None or found.failure is not None:
        return Replica((State.REMOVED if found.failure is None else State.BROKEN).value)
    is_broken = hosting.failure_of(group_id) is not None
    if (group := hosting.opened.get(group_id)) is not None:
        core = group.core
        is_broken |= core.is_out
        state = State.WAITING if group.leader is None else State.LED
        if group.applier.halted is not None:
            state = State.DIVERGED
        last, configuration = core.log.last, core.configuration
        commit, applied = core.commit_index, group.applier.applied_index
    else:
        name, outline = record.class_name, found.durable.outline
        is_broken |= record.awaits_number or bool(name and name not in hosting.classes)
        state = State.CLOSED if hosting.can_open(group_id) else State.WAITING
        history, last, commit, applied = outline.configurations, outline.last, 0, 0
        configuration = history[-1][1] if history else record.configuration
    return Replica(
        (State.BROKEN if is_broken else state).value,
        record.key.incarnation,
        last.term,
        last.index,
        commit,
        applied,
        sorted(configuration.voters),
        sorted(configuration.outgoing),
        sorted(configuration.learners),
    )


async def watch_unreadable(parts: NodeParts) -> None:
    """Tell `Startup` which of its unreadable replicas belong to groups that have a majority."""
    startup = parts.hosting.startup
    while unreadable := await startup.wait_for_unreadable():
        found = await survey(parts, only=unreadable)
        for group_id in unreadable:
            if (group := found.group(group_id)) is None:
                may_have = bool(found.silent)
            else:
                may_have = group.has_majority(group.intact() | found.silent.keys())
            startup.surveyed(group_id, may_have_majority=may_have)
        await trio.sleep(parts.node.timing.election_timeout / 1000)
