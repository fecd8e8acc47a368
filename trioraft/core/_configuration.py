"""Group configurations: their encoding, the transitions between them, and quorum calculations.

A configuration is immutable, and is created by `Configuration.bootstrap` or by the functions below.
A joint configuration has two *halves*: the incoming and the outgoing voters. Invariants:

- `learners` are voters in neither half.
- `learners_next` are voters in the outgoing half only. They become learners when the group leaves
  the joint configuration, since their votes are needed until then. No node is ever both a voter and
  a learner.
- Every member has exactly one replica number, and no other node has one.

A change leads to a *target*: the final set of voters and learners. Consecutive configurations must
have overlapping quorums, or two leaders could be elected at once. Two kinds of step ensure that:

- `simple` adds or removes at most one voter, so any two majorities overlap (dissertation 4.1).
- `enter_joint` and `leave_joint` use joint consensus, which requires both majorities in between
  (dissertation 4.3).

`next_configuration` chooses the step. These functions consider only the sets of nodes. The leader
enforces the remaining rules (`_membership`):

- A configuration takes effect when it is appended.
- At most one configuration is uncommitted at a time.
- No change starts before an entry of the leader's own term is committed. Without this rule, even
  single-voter changes are unsafe.
- The leader leaves a joint configuration automatically, once it is committed.

A joint quorum needs a majority of each half (paper 6), so each calculation runs on both halves and
takes the weaker result. An empty half imposes no constraint. Only voter ids are looked up, so
responses from learners and non-members have no effect.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from typing import Final

import attrs

from .._errors import ChangeRefusedError, ConfigError, checked_node
from .._types import NEVER, NOTHING, EntryId, Index, Member, NodeId


def _node_set(nodes: Iterable[NodeId]) -> frozenset[NodeId]:
    return frozenset(nodes)


@attrs.frozen
class Configuration:
    """A group's voters (old and new, during joint consensus) and learners.

    Raises:
        ConfigError: the sets are inconsistent, or a node id or replica number is invalid.
    """

    voters: frozenset[NodeId] = attrs.field(converter=_node_set)
    """The voters. In a joint configuration, the new voters."""

    outgoing: frozenset[NodeId] = attrs.field(default=frozenset(), converter=_node_set)
    """In a joint configuration, the old voters. Otherwise empty."""

    learners: frozenset[NodeId] = attrs.field(default=frozenset(), converter=_node_set)
    """Members that receive the log but do not vote."""

    learners_next: frozenset[NodeId] = attrs.field(default=frozenset(), converter=_node_set)
    """Old voters that become learners when the group leaves the joint configuration."""

    # NB: this object owns the dict, and nothing mutates it. It is excluded from the hash because
    # dicts are unhashable.
    replicas: Mapping[NodeId, EntryId] = attrs.field(factory=dict, hash=False)
    """Each member's replica number. Members omitted at construction get `NOTHING`, which marks an
    initial member.
    """

    index: Index = attrs.field(default=0, eq=False)
    """The index of this configuration's log entry, or 0 for the initial configuration.
    `ChangeMembers.expect` is compared with it.
    """

    founders: frozenset[NodeId] = attrs.field(default=frozenset(), converter=_node_set, eq=False)
    """The group's initial voters, which never change. Empty if unknown."""

    # NB: per-message lookups are precomputed here because a node's groups share a few
    # configurations.
    members_by_id: Mapping[NodeId, Member] = attrs.field(init=False, eq=False, repr=False)
    """All members, in id order."""
    genesis: int = attrs.field(init=False, eq=False, repr=False)
    """A checksum of the initial voters, carried by every `Member` of the group, or 0 if they are
    unknown. Never 1, which is reserved in the disk format.
    """
    _voter_ids: tuple[NodeId, ...] = attrs.field(init=False, eq=False, repr=False)

    def __attrs_post_init__(self) -> None:
        voting = self.voters | self.outgoing
        members = voting | self.learners
        for node_id in members | self.founders:
            checked_node(node_id)
        if self.learners & voting:
            raise ConfigError(
                f"nodes {sorted(self.learners & voting)} cannot be voters and learners at once"
            )
        if not self.learners_next <= self.outgoing - self.voters:
            raise ConfigError(
                f"learners_next {sorted(self.learners_next)} must vote in the outgoing half only"
            )
        if not self.replicas.keys() <= members:
            raise ConfigError(
                f"replica numbers for nodes {sorted(self.replicas.keys() - members)}, which are"
                " not members"
            )
        replicas = {
            node_id: EntryId(*self.replicas.get(node_id, NOTHING)) for node_id in sorted(members)
        }
        object.__setattr__(self, "replicas", replicas)
        object.__setattr__(self, "genesis", _checksum(self.founders))
        members_by_id = {
            node_id: Member(node_id, replica, self.genesis) for node_id, replica in replicas.items()
        }
        object.__setattr__(self, "members_by_id", members_by_id)
        object.__setattr__(self, "_voter_ids", tuple(sorted(voting)))

    @classmethod
    def bootstrap(cls, voters: Iterable[NodeId]) -> Configuration:
        """Return a new group's initial configuration, with these voters and no learners.

        Raises:
            ConfigError: there are no voters, or a node id is invalid.
        """
        voters = frozenset(voters)
        if not voters:
            raise ConfigError("a group needs at least one voter")
        return cls(voters, founders=voters)

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def members(self) -> tuple[NodeId, ...]:
        """Return the ids of all members, in order."""
        return tuple(self.members_by_id)

    def voter_ids(self) -> tuple[NodeId, ...]:
        """Return the ids of all voters, both old and new, in order."""
        return self._voter_ids

    def is_voter(self, node_id: NodeId) -> bool:
        """Return whether the node is a voter, either old or new."""
        return node_id in self.voters or node_id in self.outgoing

    def member(self, node_id: NodeId) -> Member:
        """Return a member with its current replica number.

        Raises:
            KeyError: the node is not a member.
        """
        return self.members_by_id[node_id]

    def __str__(self) -> str:
        """Format as ``(1 2 3)`` or ``(1 2 3)&(1 2) learners (4) next (5)``."""
        text = _listed(self.voters)
        if self.outgoing:
            text += f"&{_listed(self.outgoing)}"
        if self.learners:
            text += f" learners {_listed(self.learners)}"
        if self.learners_next:
            text += f" next {_listed(self.learners_next)}"
        return text


def _checksum(founders: Collection[NodeId]) -> int:
    packed = struct.pack(f"<{len(founders)}I", *sorted(founders))
    return max(2, zlib.crc32(packed)) if founders else 0


def _listed(nodes: Iterable[NodeId]) -> str:
    return "(" + " ".join(map(str, sorted(nodes))) + ")"


_INDEX: Final = struct.Struct("<Q")
_COUNT: Final = struct.Struct("<H")
_MEMBER: Final = struct.Struct("<IQQ")


class BadConfigurationError(Exception):
    """The bytes are not a valid configuration. The caller should add where they came from."""


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration, for its log entry and for the group metadata in storage.

    All integers are little-endian::

        8 bytes       the index of its log entry; 0 for the initial configuration
        five sets     a 2-byte count, then 4 bytes per node id, ascending:
                      voters, outgoing, learners, learners_next, founders
        each member   ascending: a 4-byte node id, then its replica number as
                      an 8-byte term and an 8-byte index

    The encoding is canonical, and the decoder accepts no other.
    """
    groups = (
        configuration.voters,
        configuration.outgoing,
        configuration.learners,
        configuration.learners_next,
        configuration.founders,
    )
    parts = [_INDEX.pack(configuration.index)]
    parts += [struct.pack(f"<H{len(nodes)}I", len(nodes), *sorted(nodes)) for nodes in groups]
    parts += [
        _MEMBER.pack(node_id, replica.term, replica.index)
        for node_id, replica in configuration.replicas.items()
    ]
    return b"".join(parts)


def decode_configuration(data: bytes) -> Configuration:
    """Decode the output of `encode_configuration`.

    Raises:
        BadConfigurationError: the bytes are malformed or not canonical.
    """
    try:
        (index,), offset, halves = _INDEX.unpack_from(data), _INDEX.size, []
        for _ in range(5):
            nodes, offset = _decode_nodes(data, offset)
            halves.append(nodes)
        voters, outgoing, learners, learners_next, founders = halves
        replicas = {
            node_id: EntryId(term, index)
            for node_id, term, index in _MEMBER.iter_unpack(data[offset:])
        }
        configuration = Configuration(
            voters, outgoing, learners, learners_next, replicas, index, founders
        )
    except (struct.error, ConfigError) as error:
        raise BadConfigurationError(f"not a configuration: {error}") from None
    if encode_configuration(configuration) != data:
        raise BadConfigurationError("the configuration is not canonically encoded")
    return configuration


def _decode_nodes(data: bytes, offset: int) -> tuple[frozenset[NodeId], int]:
    (count,) = _COUNT.unpack_from(data, offset)
    offset += _COUNT.size
    return frozenset(struct.unpack_from(f"<{count}I", data, offset)), offset + 4 * count


@attrs.frozen
class Target:
    """The voters and learners that a group will have when a change is complete.

    Raises:
        ConfigError: a node is in both sets.
    """

    voters: frozenset[NodeId]
    learners: frozenset[NodeId] = frozenset()

    def __attrs_post_init__(self) -> None:
        if self.voters & self.learners:
            raise ConfigError(
                f"nodes {sorted(self.voters & self.learners)} cannot be voters and learners at once"
            )

    @classmethod
    def of(cls, configuration: Configuration) -> Target:
        """Return the membership that a configuration ends in if no further change is requested."""
        return cls(configuration.voters, configuration.learners | configuration.learners_next)


def next_configuration(
    configuration: Configuration, target: Target, added_by: EntryId
) -> Configuration:
    """Return the next configuration to append in order to reach the target.

    - If the target is already in effect: `configuration` itself.
    - If at most one voter differs: the target.
    - If more voters differ: the joint configuration that leads to the target.
    - If `configuration` is joint and leads to the same target: the target.

    `Target.of(result)` is always the target.

    Args:
        configuration: the current configuration.
        added_by: the position that the new entry will have. It becomes the replica number of new
            members.

    Raises:
        ChangeRefusedError: ``removes_all_voters``, or ``joint_in_progress`` with another target.
        ConfigError: a node id is invalid.
    """
    if configuration.is_joint:
        if target != Target.of(configuration):
            raise _joint_in_progress(configuration)
        return leave_joint(configuration, added_by)
    if target == Target.of(configuration):
        return configuration
    if len(configuration.voters ^ target.voters) <= 1:
        return simple(configuration, target, added_by)
    return enter_joint(configuration, target, added_by)


def simple(configuration: Configuration, target: Target, added_by: EntryId) -> Configuration:
    """Return the target as a single-step change. At most one voter may differ, and any number of
    learners.

    Raises:
        ChangeRefusedError: ``joint_in_progress``, ``removes_all_voters`` or ``needs_joint``.
    """
    if configuration.is_joint:
        raise _joint_in_progress(configuration)
    _check_voters_left(target)
    changed = configuration.voters ^ target.voters
    if len(changed) > 1:
        raise ChangeRefusedError(
            "needs_joint",
            f"voters {sorted(changed)} change at once: only joint consensus can do that safely",
        )
    return _with_replicas(
        Configuration(target.voters, learners=target.learners), configuration, added_by
    )


def enter_joint(configuration: Configuration, target: Target, added_by: EntryId) -> Configuration:
    """Return the joint configuration that leads to the target.

    A voter that is being demoted keeps voting in the outgoing half, and becomes a learner only when
    the group leaves the joint configuration.

    Raises:
        ChangeRefusedError: ``already_joint``, ``no_voters_to_join_from`` or ``removes_all_voters``.
    """
    if configuration.is_joint:
        raise ChangeRefusedError("already_joint", f"{configuration} is already joint")
    if not configuration.voters:
        raise ChangeRefusedError(
            "no_voters_to_join_from", "a configuration without voters cannot become joint"
        )
    _check_voters_left(target)
    outgoing = configuration.voters
    joint = Configuration(
        target.voters, outgoing, target.learners - outgoing, target.learners & outgoing
    )
    return _with_replicas(joint, configuration, added_by)


def leave_joint(configuration: Configuration, at: EntryId) -> Configuration:
    """Return the configuration for the entry `at`, which ends joint consensus. This step adds no
    members, so it assigns no replica numbers.

    Raises:
        ChangeRefusedError: ``not_joint``.
    """
    if not configuration.is_joint:
        raise ChangeRefusedError("not_joint", f"{configuration} is not joint")
    target = Target.of(configuration)
    stay = target.voters | target.learners
    replicas = {
        node_id: replica for node_id, replica in configuration.replicas.items() if node_id in stay
    }
    return Configuration(
        target.voters,
        learners=target.learners,
        replicas=replicas,
        index=at.index,
        founders=configuration.founders,
    )


def _with_replicas(to: Configuration, before: Configuration, added_by: EntryId) -> Configuration:
    """Assign replica numbers to the members of `to`. Existing members keep theirs, even if they are
    promoted or demoted.
    """
    replicas = {node_id: before.replicas.get(node_id, added_by) for node_id in to.members()}
    return attrs.evolve(to, replicas=replicas, index=added_by.index, founders=before.founders)


def _check_voters_left(target: Target) -> None:
    if not target.voters:
        raise ChangeRefusedError("removes_all_voters", "a group needs at least one voter")


def _joint_in_progress(configuration: Configuration) -> ChangeRefusedError:
    return ChangeRefusedError(
        "joint_in_progress", f"a membership change is in progress: {configuration} is still joint"
    )


class VoteResult(Enum):
    """The current outcome of a vote."""

    WON = "won"
    LOST = "lost"
    """The outstanding responses can no longer produce a majority."""
    PENDING = "pending"


# NB: called for every acknowledgement. The special cases for one and three voters take a third of
# the time of the general case.
def majority_index(voters: Collection[NodeId], values: Mapping[NodeId, int]) -> int:
    """Return the largest value that a majority of `voters` has reached.

    Voters missing from `values` count as 0. With no voters, the result is `NEVER`.
    """
    get = values.get
    count = len(voters)
    if count == 3:
        one, two, three = voters
        low, high = get(one, 0), get(two, 0)
        if low > high:
            low, high = high, low
        last = get(three, 0)
        return low if last <= low else last if last < high else high  # noqa: FURB136 - a call would double the cost
    if count == 1:
        (one,) = voters
        return get(one, 0)
    if not count:
        return NEVER
    # In ascending order, `count // 2 + 1` values (a majority) are at or after this position.
    return sorted([get(voter, 0) for voter in voters])[(count - 1) // 2]


def joint_index(configuration: Configuration, values: Mapping[NodeId, Index]) -> Index:
    """Return the largest index that a quorum of `configuration` has reached, or `NEVER` if it has
    no voters.
    """
    if not configuration.outgoing:
        return majority_index(configuration.voters, values)
    return min(
        majority_index(configuration.voters, values), majority_index(configuration.outgoing, values)
    )


def vote_result(configuration: Configuration, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Tally a vote. `votes` maps each node that has responded to whether it granted its vote.

    A joint vote is won when both halves are won, and lost as soon as either is lost.
    """
    result = _half_result(configuration.voters, votes)
    if not configuration.outgoing:
        return result
    other = _half_result(configuration.outgoing, votes)
    if result is other:
        return result
    if VoteResult.LOST in (result, other):
        return VoteResult.LOST
    return VoteResult.PENDING


def has_quorum(configuration: Configuration, nodes: Iterable[NodeId]) -> bool:
    """Return whether these nodes are enough to elect a leader or commit an entry. False if the
    configuration has no voters.
    """
    return (
        bool(configuration.voter_ids())
        and vote_result(configuration, dict.fromkeys(nodes, True)) is VoteResult.WON
    )


def _half_result(voters: Collection[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    granted = refused = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is None:
            continue
        if vote:
            granted += 1
        else:
            refused += 1
    if not voters or 2 * granted > len(voters):
        return VoteResult.WON
    # With an even number of voters, rejections from exactly half already rule out a majority.
    return VoteResult.LOST if 2 * refused >= len(voters) else VoteResult.PENDING
