"""Finds the named groups that have no majority or too few replicas, wherever those are.

Every node with placement has the directory, which says where the replicas should be. Each node
checks its own, and sends the exceptions to its peers (`ReplicaFaults`). A healthy cluster therefore
exchanges a few bytes whatever the number of groups, no group is opened for the census, and a report
waits for no peer.

A replica counts towards a majority if its node is live, has vouched for it, and names no fault.

- A replica that has a leader is never faulty.
- An election, a creation or a move gets a grace period. A missing or failed replica does not.
- A group that is moving has a majority if its old or its new members have one.
- Nodes below `CENSUS_LEVEL` send nothing. The directory's list of their classes has to do.
"""

from __future__ import annotations

import enum
import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Final, cast

import attrs
import trio

from ..._features import CENSUS_LEVEL
from ..._types import DIRECTORY, GroupId, NodeId
from ...client import PLACED_IDS
from ...group import Trouble
from ...wire import FAULTS_MAX, NO_GROUP, Envelope, NodeProblems, ReplicaFaults
from .._config import NodeContext
from .._hosting import Hosting, classes_of
from .._peers import Peers
from ..placement._directory import Directory, joiners
from ._monitor import GroupProblem, HealthMonitor
from ._peer_problems import PeerProblems
from ._zones import Exposures

# These are in election timeouts.
_INTERVAL: Final = 0.2
_ELECTION_GRACE: Final = 3
_CREATION_GRACE: Final = 10
_REPEAT: Final = 3
"""An unchanged message is repeated this often, because it may have been lost."""

_SCAN_PAUSE_EACH: Final = 0.001
"""Seconds per named group between two background scans of a changing directory, up to
`_ELECTION_GRACE`. At a fixed rate, the cost of creating or moving all groups would be quadratic.
"""

_CHECKS_MAX: Final = 1000
"""The maximum number of local replicas checked at once, which blocks the event loop."""


class Fault(enum.IntEnum):
    """Why a replica does not count. The positive values are part of the wire format."""

    UNREACHABLE = -2
    UNCONFIRMED = -1
    """Its node is live, but has not vouched for it."""
    MISSING = 1
    FAILED = 2
    LEADERLESS = 3


@attrs.frozen
class LostGroup:
    """A named group without a majority."""

    name: str
    nodes: tuple[NodeId, ...]
    faults: Mapping[NodeId, Fault]

    @property
    def is_certain(self) -> bool:
        """Whether it lacks a majority even if its unconfirmed replicas are healthy."""
        known = sum(fault is not Fault.UNCONFIRMED for fault in self.faults.values())
        return 2 * known >= len(self.nodes)


@attrs.frozen
class ShortGroup:
    """A named group with fewer replicas than requested. Those on unreachable nodes still count."""

    id: GroupId
    name: str
    replicas: int
    """The requested number."""
    nodes: tuple[NodeId, ...]
    faults: Mapping[NodeId, Fault]
    """The replicas that are missing or have failed."""


@attrs.frozen
class _Account:
    """What is known about the replicas of one live node."""

    through: GroupId
    faults: Mapping[GroupId, int]
    """A `Fault` for each faulty replica with an id up to `through`."""


class Census:
    """One node's view of the replicas of all named groups."""

    def __init__(
        self, given: NodeContext, hosting: Hosting, peers: Peers, monitor: HealthMonitor
    ) -> None:
        self._given, self._hosting, self._peers, self._monitor = given, hosting, peers, monitor
        self._me: Final = given.node_id
        self._timeout: Final = given.config.election_timeout
        self._classes: Final = classes_of(given.placement)
        self.is_enabled: Final = given.placement is not None
        self.exposures: Final = Exposures(hosting.running)
        self.peer_problems: Final = PeerProblems(given, peers, monitor)
        self.has_directory = False
        """Whether the local directory replica is a member, and has caught up once."""
        self.lost: Mapping[GroupId, LostGroup] = {}
        self.short: Mapping[GroupId, ShortGroup] = {}
        """The groups with too few replicas that are not in `lost`."""
        self._applied = -1
        self._scanned, self._scan_due = -1, -math.inf
        """The directory's applied index at the last scan, and the time for the next one."""
        self._mine = set[GroupId]()
        self._unchecked = set[GroupId]()
        self._sweep: list[GroupId] = []
        self._is_complete = False
        self._faults: dict[GroupId, int] = {}
        self._doubtful: dict[GroupId, float] = {}
        """When each replica that is not known to be healthy was first seen so."""
        self._heard: dict[NodeId, ReplicaFaults] = {}
        self._sent: dict[NodeId, tuple[int, ReplicaFaults, float]] = {}
        self._basis: object = None
        """What `lost` was computed from."""
        if self.is_enabled:
            monitor.on_doubt = self._doubt

    @property
    def directory(self) -> Directory | None:
        """The local directory replica, which may lag."""
        group = self._hosting.opened.get(DIRECTORY) if self.is_enabled else None
        return None if group is None else cast(Directory, group.machine)

    @property
    def has_own_labels(self) -> bool:
        """Whether this node is configured with a zone or a host."""
        config = self._given.placement
        return config is not None and bool(config.zone or config.host)

    def hear(self, peer: NodeId, message: ReplicaFaults | NodeProblems) -> None:
        if isinstance(message, NodeProblems):
            self.peer_problems.hear(peer, message)
        else:
            self._heard[peer] = message

    def lost_elsewhere(self) -> dict[NodeId, int]:
        """Return each live peer's count of groups without a majority, unless it is zero."""
        heard = ((peer, self._message_of(peer)) for peer in sorted(self._heard))
        return {peer: message.lost for peer, message in heard if message and message.lost}

    def is_excused(self, group_id: GroupId, problem: GroupProblem) -> bool:
        """Return whether a local problem is part of an ordinary election, creation or move."""
        if not self.has_directory or (directory := self.directory) is None:
            return False
        age = (trio.current_time() - problem.since) / self._timeout
        if problem.trouble in (Trouble.CHANGE_WAITS, Trouble.MEMBER_BEHIND):
            is_changing = group_id == DIRECTORY or group_id in directory.changing
            return is_changing and age < _CREATION_GRACE
        if problem.trouble is not Trouble.NO_LEADER:
            return False
        if group_id == DIRECTORY:
            return age < _ELECTION_GRACE
        return (
            group_id in self._doubtful
            and group_id not in self._faults
            and group_id not in self.lost
        )

    async def run(self) -> None:
        """Keep the peers informed, until cancelled."""
        while self.is_enabled:
            await trio.sleep(_INTERVAL * self._timeout)
            with self._monitor.logging_errors():
                self.update(may_scan=not self._is_complete or trio.current_time() >= self._scan_due)
                self._tell_peers()

    def update(self, *, may_scan: bool = True) -> None:
        """Check the local replicas that may have changed, and recompute `lost` if necessary.

        Args:
            may_scan: visit every group if the directory has changed. A failure of a replica or a
                node is noticed either way.
        """
        if (directory := self.directory) is None or self._hosting.is_stopping:
            return
        group = self._hosting.opened[DIRECTORY]
        applied = group.applier.applied_index
        if group.core.is_out:
            self.has_directory = False  # the replica no longer follows the directory
        elif not self.has_directory and group.leader is not None and self._me in directory.nodes:
            self.has_directory = applied >= group.core.commit_index
        if may_scan and applied != self._scanned:
            pause = min(_SCAN_PAUSE_EACH * len(directory.groups), _ELECTION_GRACE * self._timeout)
            self._scan_due = trio.current_time() + pause
            self._scanned, before = applied, self._mine
            self._mine = {*self._assigned(directory)}
            self._unchecked |= self._mine ^ before
        if applied != self._applied:
            self._applied = applied
            self._unchecked.update(directory.todo.get(self._me, ()))
        # Sweeps of the doubtful replicas notice that they recover or that their grace has ended.
        self._sweep = self._sweep or list(self._doubtful)
        batch, self._sweep = self._sweep[:_CHECKS_MAX], self._sweep[_CHECKS_MAX:]
        for group_id in {*batch, *islice(self._unchecked, _CHECKS_MAX)}:
            self._unchecked.discard(group_id)
            self._check(directory, group_id)
        self._is_complete |= self.has_directory and not self._unchecked
        self._count(directory)

    # --- local replicas ---------------------------------------------------------------------------

    def _doubt(self, group_id: GroupId) -> None:
        if (directory := self.directory) is not None and self._is_mine(directory, group_id):
            self._unchecked.add(group_id)

    def _is_mine(self, directory: Directory, group_id: GroupId) -> bool:
        if (change := directory.changing.get(group_id)) is not None and change["out"] == self._me:
            return True
        return group_id in directory.groups and self._me in directory.groups[group_id]["nodes"]

    def _assigned(self, directory: Directory) -> Iterator[GroupId]:
        me = self._me
        yield from (each for each, row in directory.groups.items() if me in row["nodes"])
        yield from (each for each, change in directory.changing.items() if change["out"] == me)

    def _check(self, directory: Directory, group_id: GroupId) -> None:
        is_mine = self._is_mine(directory, group_id)
        fault = self._find_fault(directory, group_id) if is_mine else None
        if fault is None:
            self._doubtful.pop(group_id, None)
            self._faults.pop(group_id, None)
            return
        now = trio.current_time()
        age = now - self._doubtful.setdefault(group_id, now)
        change = directory.changing.get(group_id)
        is_moving = change is not None and self._me in (*joiners(change), change["out"])
        is_new = self._me in directory.groups[group_id]["unbegun"]
        if fault is Fault.FAILED or group_id in self._faults:
            grace = 0
        elif is_moving or not directory.groups[group_id]["has_begun"]:
            grace = _CREATION_GRACE
        else:
            grace = _ELECTION_GRACE if fault is Fault.LEADERLESS or is_new else 0
        if age >= grace * self._timeout:
            self._faults[group_id] = fault

    def _find_fault(self, directory: Directory, group_id: GroupId) -> Fault | None:
        hosting, row = self._hosting, directory.groups[group_id]
        if (group := hosting.running.get(group_id)) is not None and group.failure is None:
            if group.leader is not None:
                return None
            return Fault.MISSING if group.core.is_out else Fault.LEADERLESS
        if hosting.failure_of(group_id) is not None or row["class_name"] not in self._classes:
            return Fault.FAILED
        found = self._given.storage.recovered.get(group_id)
        record = None if found is None else found.record
        if record is None or record.awaits_number or record.key.incarnation < row["incarnation"]:
            return Fault.MISSING
        return None  # it opens on demand

    # --- peers ------------------------------------------------------------------------------------

    def _tell_peers(self) -> None:
        faults = sorted(self._faults.items())
        through = PLACED_IDS[-1] if len(faults) <= FAULTS_MAX else faults[FAULTS_MAX][0] - 1
        message = ReplicaFaults(
            self._given.record.incarnation,
            through if self._is_complete else 0,
            sum(each.is_certain for each in self.lost.values()) if self.has_directory else 0,
            tuple(faults[:FAULTS_MAX]),
        )
        now, before, self._sent = trio.current_time(), self._sent, {}
        for peer in self._peers:
            if self._peers.is_live(peer) and self._understands(peer):
                incarnation = self._peers.newest_incarnation(peer)
                told, last, due = before.get(peer, (0, message, -math.inf))
                if (told, last) != (incarnation, message) or now >= due:
                    due = now + _REPEAT * self._timeout
                    self._given.transport.send_vote(peer, (Envelope(NO_GROUP, message),))
                self._sent[peer] = incarnation, message, due

    def _understands(self, peer: NodeId) -> bool:
        return min(self._peers.level_of(each) or 0 for each in (peer, self._me)) >= CENSUS_LEVEL

    def _message_of(self, peer: NodeId) -> ReplicaFaults | None:
        """Return the last message of a live peer's current process."""
        message = self._heard.get(peer)
        if message is None or not self._peers.is_live(peer):
            return None
        return message if message.incarnation == self._peers.newest_incarnation(peer) else None

    # --- counting ---------------------------------------------------------------------------------

    def _count(self, directory: Directory) -> None:
        live = {
            peer: self._message_of(peer) if self._understands(peer) else "old"
            for peer in self._peers
            if self._peers.is_live(peer)
        }
        basis = self._scanned, live, self._faults.copy()
        if basis == self._basis:
            return
        self._basis = basis
        accounts = {self._me: _Account(PLACED_IDS[-1], self._faults)}
        for peer, message in live.items():
            if isinstance(message, ReplicaFaults):
                accounts[peer] = _Account(message.through, dict(message.faults))
            else:
                accounts[peer] = _guess(directory, peer) if message else _Account(0, {})
        before = len(self.lost), len(self.short)
        self.lost = _find_lost(directory, accounts)
        self.short = _find_short(directory, accounts, self.lost)
        if before != (len(self.lost), len(self.short)):
            self._monitor.event_history.changed()


def _guess(directory: Directory, node_id: NodeId) -> _Account:
    """Return what the directory knows about the replicas of a node that sends no faults."""
    row = directory.nodes.get(node_id)
    classes = () if row is None else row["classes"]
    faults = {
        group_id: Fault.FAILED
        for group_id, group in directory.groups.items()
        if node_id in group["nodes"] and group["class_name"] not in classes
    }
    return _Account(PLACED_IDS[-1], faults)


def _find_lost(
    directory: Directory, accounts: Mapping[NodeId, _Account]
) -> dict[GroupId, LostGroup]:
    """Return the groups without a majority. `accounts` has the live nodes."""
    by_nodes = defaultdict[tuple[NodeId, ...], list[GroupId]](list)
    for group_id, row in directory.groups.items():
        by_nodes[tuple(row["nodes"])].append(group_id)
    faulty = {group_id for account in accounts.values() for group_id in account.faults}
    vouching = {node_id for node_id, each in accounts.items() if each.through >= PLACED_IDS[-1]}
    lost = {}
    # Thousands of groups share a few sets of nodes, so most need no visit of their own.
    for nodes, ids in by_nodes.items():
        is_covered = 2 * len(vouching.intersection(nodes)) > len(nodes)
        for group_id in faulty.intersection(ids) if is_covered else ids:
            faults = _faults_of(group_id, nodes, accounts)
            if 2 * len(faults) < len(nodes):
                continue
            if (change := directory.changing.get(group_id)) is not None:
                old = {each for each in (*nodes, change["out"]) if each} - {*joiners(change)}
                if 2 * len(_faults_of(group_id, old, accounts)) < len(old):
                    continue
            lost[group_id] = LostGroup(directory.groups[group_id]["name"], nodes, faults)
    return lost


def _find_short(
    directory: Directory, accounts: Mapping[NodeId, _Account], lost: Collection[GroupId]
) -> dict[GroupId, ShortGroup]:
    """Return the groups with too few replicas, except those in `lost`."""
    groups, short = directory.groups, {}
    ids = {group_id for group_id, row in groups.items() if len(row["nodes"]) < row["replicas"]}
    ids.update(each for account in accounts.values() for each in account.faults if each in groups)
    for group_id in sorted(ids.difference(lost)):
        row, change = groups[group_id], directory.changing.get(group_id)
        joining = () if change is None else joiners(change)
        faults = {
            node_id: fault
            for node_id, fault in _faults_of(group_id, row["nodes"], accounts).items()
            if fault is Fault.FAILED or (fault is Fault.MISSING and node_id not in joining)
        }
        if len(row["nodes"]) - len(faults) < row["replicas"]:
            short[group_id] = ShortGroup(
                group_id, row["name"], row["replicas"], (*row["nodes"],), faults
            )
    return short


_FAULTS: Final = {int(fault): fault for fault in Fault}


def _faults_of(
    group_id: GroupId, nodes: Collection[NodeId], accounts: Mapping[NodeId, _Account]
) -> dict[NodeId, Fault]:
    faults = {}
    for node_id in nodes:
        if (account := accounts.get(node_id)) is None:
            faults[node_id] = Fault.UNREACHABLE
        elif group_id in account.faults:  # a later release may know more kinds
            faults[node_id] = _FAULTS.get(account.faults[group_id], Fault.FAILED)
        elif group_id > account.through:
            faults[node_id] = Fault.UNCONFIRMED
    return faults
