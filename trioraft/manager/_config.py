"""Settings of one node, the rights of its clients, and all that it is made of (`NodeContext`)."""

from __future__ import annotations

import inspect
import random
import sqlite3
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, get_args

import attrs

from .. import _features
from .._errors import ConfigError, checked_node, repr_of, seconds, truth, whole
from .._machine import StateMachine
from .._types import GroupId, NodeId
from ..core import ENTRY_BYTES_LIMIT, GroupConfig, Timing
from ..observe import Announcer
from ..storage import MultiRaftStorage, NodeRecord
from ..transport import Credentials, MultiplexedTransport
from ..wire import CLASS_BYTES_MAX, FRAME_BYTES_LIMIT, FRAME_OVERHEAD_MAX, Settings

if TYPE_CHECKING:
    from ..group import Tracing


@attrs.frozen(kw_only=True)
class MultiRaftConfig:
    """Settings of a node. They should be equal on all nodes of a cluster; a rolling restart may
    change them. Durations are in seconds.
    """

    heartbeat_interval: float = attrs.field(default=0.1, validator=seconds(0.001, 60))
    """H: in each interval a node sends one pulse to each peer, for all groups together."""

    election_timeout: float = attrs.field(default=1.0, validator=seconds(0.005, 600))
    """E: a replica that hears no leader starts an election after a time drawn anew from [E, 2E). E
    must be at least 5 H, and should be more than the round trip plus the sync time of the slowest
    node.
    """

    forward_timeout: float = attrs.field(default=10.0, validator=seconds(0.01, 3600))
    """`propose` and `read` return or raise within this time, wherever the leader is; the error says
    what keeps the answer. The replica that has a request gives up on it a little earlier, so that
    its reason reaches the caller in time.
    """

    forwards_max: int = attrs.field(default=65536, validator=whole(1, 1 << 20))
    """Requests that may wait for an answer of one other node. Further ones are refused with
    `BusyError`.
    """

    apply_threads: int = attrs.field(default=40, validator=whole(1, 4096))
    """Worker threads that the blocking machines of all groups share."""

    snapshot_threads: int = attrs.field(default=8, validator=whole(1, 4096))
    """Worker threads that the machines of all groups share for their snapshots. A machine that
    hangs keeps its thread.
    """

    snapshot_retry_interval: float = attrs.field(default=5.0, validator=seconds(0.01, 3600))
    """Time until the next try after a snapshot could not be taken, or was refused by a peer. It
    doubles with each failure in a row, up to 64 times the value.
    """

    snapshot_streams_max: int = attrs.field(default=4, validator=whole(1, 1024))
    """Snapshots that this node sends at once. It receives as many at once. Further ones wait."""

    snapshot_streams_per_peer_max: int = attrs.field(default=2, validator=whole(1, 1024))
    """Snapshots that this node sends at once to one peer. They count towards
    `snapshot_streams_max`. Each has a connection of its own: for more than 3, raise
    `max_connections_per_addr` of the transport and of the peers' listeners too.
    """

    snapshot_bandwidth: int = attrs.field(default=64 << 20, validator=whole(1 << 10, 1 << 40))
    """Bytes per second that this node sends of all snapshots together."""

    snapshot_piece_bytes: int = attrs.field(default=256 << 10, validator=whole(1 << 10, 1 << 20))
    """Bytes of a snapshot that one frame carries. At a low bandwidth frames carry less, so that all
    streams keep moving.
    """

    log_memory_bytes_max: int = attrs.field(default=256 << 20, validator=whole(0, 1 << 40))
    """Bytes of log entries that all groups together keep in memory. Beyond this limit, the groups
    that have been quiet for longest drop the entries that they can read back from the disk.
    """

    shutdown_timeout: float = attrs.field(default=5.0, validator=seconds(0, 600))
    """Limit for each of three steps of a stop: other nodes take over the groups that this node
    leads (at most one election timeout), a blocking machine finishes its batch, and the peers
    acknowledge that the groups have stopped.
    """

    ready_after_replay: bool = attrs.field(default=True, validator=truth)
    """After a start, ``/health/ready`` fails until the open groups have replayed their committed
    logs, and keeps failing if one of them stopped on the way. False: it ignores the groups.
    """

    def __attrs_post_init__(self) -> None:
        self.timing()

    def timing(self) -> Timing:
        """Return the two intervals in milliseconds, as the core takes them.

        Raises:
            ConfigError: E is below 5 H.
        """
        return Timing(
            heartbeat_interval=round(self.heartbeat_interval * 1000),
            election_timeout=round(self.election_timeout * 1000),
        )


def _as_tuple(values: Any) -> Any:
    return tuple(values) if isinstance(values, Iterable) else values


def _check_objects(_instance: object, _attribute: object, value: Any) -> None:
    if not isinstance(value, tuple):
        raise ConfigError(f"objects must be a list of classes, not {repr_of(value)}")
    for each in value:
        if not (isinstance(each, type) and issubclass(each, StateMachine)):
            raise ConfigError(
                f"objects must be classes that derive from Replicated or StateMachine, not"
                f" {repr_of(each)}"
            )
        if len(each.__name__.encode()) > CLASS_BYTES_MAX:
            raise ConfigError(f"the name of class {each.__name__[:40]}... is too long")
        try:
            inspect.signature(each).bind()
        except TypeError as error:
            raise ConfigError(
                f"each class of `objects` is called without arguments, and {each.__name__}() needs"
                f" some ({error}): derive a class whose `__init__` gives them"
            ) from None
    names = [each.__name__ for each in value]
    if len({*names}) < len(names):
        raise ConfigError(f"objects has two classes of one name: {', '.join(sorted(names))}")


def _check_directory(_instance: object, _attribute: object, value: Any) -> None:
    if not (isinstance(value, tuple) and value and len({*value}) == len(value)):
        raise ConfigError(f"directory must be a list of different node ids, not {repr_of(value)}")
    for node_id in value:
        checked_node(node_id)


def _check_replace_after(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is not None:
        seconds(10, 10**9)(instance, attribute, value)


@attrs.frozen(kw_only=True)
class PlacementConfig:
    """How a node takes part in the placement of groups: `open_manager(placement=...)`. `directory`
    and `replace_after` should be equal on all nodes.
    """

    objects: tuple[type[StateMachine], ...] = attrs.field(
        converter=_as_tuple, validator=_check_objects
    )
    """The classes of which this node can run groups. Each is called without arguments. The nodes
    know a class by its name, so a class must keep its name.
    """

    directory: tuple[NodeId, ...] = attrs.field(converter=_as_tuple, validator=_check_directory)
    """The nodes that begin the directory of groups, three or five of them. It counts only at the
    first start of the cluster. Later the directory has as many voters, and chooses them itself.
    """

    replace_after: float | None = attrs.field(default=None, validator=_check_replace_after)
    """Seconds after which a silent node is replaced in its groups. None: never by itself."""

    groups_max: int = attrs.field(default=10_000, validator=whole(0, 1 << 20))
    """How many groups the cluster may place on this node."""


MachineFactory: TypeAlias = Callable[[GroupId], StateMachine]
"""Makes the machine of a group. Called on the event loop when the group is first needed in a
process, so it must be quick.
"""


Right: TypeAlias = Literal["read", "operate", "query", "command"]
"""What a client may do:

- ``read``: see how the node and its groups are, but no data of users.
- ``operate``: change members and leaders, take snapshots and backups.
- ``query``: call the queries of replicated objects, and follow their logs.
- ``command``: call their commands.
"""


def _as_set(values: Any) -> Any:
    return frozenset(values) if isinstance(values, Iterable) else values


@attrs.frozen
class Rights:
    """What a client may do, by the name in its certificate:
    ``open_manager(clients={"ops": Rights({"read", "operate"})})``. Without rights of its own, a
    client may read. To shut out a client whose certificate was stolen, give it ``Rights(())``.
    """

    may: frozenset[Right] = attrs.field(default=frozenset({"read"}), converter=_as_set)
    """``read``: see how the node and its groups are, but no data of users. ``operate``: change
    members and leaders, take snapshots and backups. ``query`` and ``command``: call the queries and
    the commands of replicated objects.
    """
    groups: frozenset[GroupId] | None = attrs.field(default=None, converter=_as_set)
    """The only groups that the client may ask about. It may not ask about the node then. None: all.
    """

    @may.validator
    def _check_may(self, _attribute: object, value: object) -> None:
        if not isinstance(value, frozenset) or not value <= {*get_args(Right)}:
            known = ", ".join(map(repr, get_args(Right)))
            raise ConfigError(f"`may` is a set of {known}, not {repr_of(value)}")

    @groups.validator
    def _check_groups(self, _attribute: object, value: object) -> None:
        if value is not None and not (
            isinstance(value, frozenset) and all(type(each) is int for each in value)
        ):
            raise ConfigError(f"`groups` is a set of group ids or None, not {repr_of(value)}")


def check_clients(clients: Mapping[str, Rights]) -> Mapping[str, Rights]:
    """Return what a user has given as `clients`, or raise `ConfigError`."""
    for name, rights in clients.items():
        if type(name) is not str or not isinstance(rights, Rights):
            text = f"`clients` has Rights by name, not {repr_of(rights)} for {repr_of(name)}"
            raise ConfigError(text)
    return dict(clients)


@attrs.frozen(kw_only=True)
class NodeContext:
    """What a node is made of: its user's choices, and its identity as its disk has it."""

    record: NodeRecord
    storage: MultiRaftStorage
    transport: MultiplexedTransport
    credentials: Credentials | None
    config: MultiRaftConfig
    addresses: Mapping[NodeId, str]
    announcer: Announcer
    generator: random.Random
    machine_factory: MachineFactory | None
    group_config: GroupConfig
    clients: Mapping[str, Rights]
    tracing: Tracing | None = None
    placement: PlacementConfig | None = None

    @property
    def node_id(self) -> NodeId:
        return self.record.node_id

    def settings(self) -> Settings:
        """Return what the other nodes are told of the settings of this one."""
        timing, group = self.config.timing(), self.group_config
        # NB: the log may have larger entries than this node takes now, and peers may need them.
        payload = max(self.transport.payload_bytes_max, ENTRY_BYTES_LIMIT)
        return Settings(
            heartbeat_interval=timing.heartbeat_interval,
            election_timeout=timing.election_timeout,
            lease_drift_percent=group.lease_drift_percent if group.lease_reads else 0,
            entry_bytes_max=group.entry_bytes_max,
            frame_bytes_max=min(payload + FRAME_OVERHEAD_MAX, FRAME_BYTES_LIMIT),
            feature_level=_features.FEATURE_LEVEL,
            python=_as_number(sys.version_info[:3]),
            sqlite=_as_number(sqlite3.sqlite_version_info),
        )


def _as_number(version: tuple[int, int, int]) -> int:
    major, minor, patch = version
    return major * 1_000_000 + minor * 1_000 + patch
