"""Node settings, client rights, and the inputs from which a node is built (`NodeContext`)."""

from __future__ import annotations

import math
import random
import sqlite3
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, get_args

import attrs

from .. import _features
from .._errors import ConfigError, checked_node, repr_of, seconds, truth, whole
from .._machine import StateMachine
from .._platform import signature_of
from .._types import GroupId, NodeId
from ..core import ENTRY_BYTES_LIMIT, GroupConfig, Timing
from ..observe import Announcer
from ..storage import MultiRaftStorage, NodeRecord
from ..transport import Credentials, MultiplexedTransport
from ..wire import CLASS_BYTES_MAX, FRAME_BYTES_LIMIT, FRAME_OVERHEAD_MAX, Settings

if TYPE_CHECKING:
    from ..group import Tracing


_AHEAD_SECONDS_MAX: Final = 3600
"""How far `accept_replay_before` may be in the future. It allows for clocks that differ."""


def time_of(text: str | None) -> float:
    """Convert a valid `accept_replay_before` to seconds since the epoch."""
    return -math.inf if text is None else datetime.fromisoformat(text).timestamp()


def _check_past_time(_instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is None:
        return
    try:
        has_zone = datetime.fromisoformat(value).tzinfo is not None
    except (TypeError, ValueError):
        has_zone = False
    if not has_zone:
        raise ConfigError(
            f'{attribute.name} must be text with a time and its zone, such as "2025-01-31T12:00Z",'
            f" not {repr_of(value)}: the error of the stopped group gives the value"
        )
    if time_of(value) > time.time() + _AHEAD_SECONDS_MAX:
        raise ConfigError(
            f"{attribute.name} must not be in the future, as {value} is, or it would also hide the"
            " differences of later deploys: use the present time"
        )


@attrs.frozen(kw_only=True)
class MultiRaftConfig:
    """Node settings. Durations are in seconds.

    Use the same values on all nodes. They can be changed with a rolling restart.
    """

    heartbeat_interval: float = attrs.field(default=0.1, validator=seconds(0.001, 60))
    """H: how often a node sends each peer a node heartbeat, which covers all groups."""

    election_timeout: float = attrs.field(default=1.0, validator=seconds(0.005, 600))
    """E: a replica that hears from no leader starts an election after a random time in [E, 2E). E
    must be at least 5 H, and should exceed the slowest node's round trip plus its sync time.
    """

    forward_timeout: float = attrs.field(default=10.0, validator=seconds(0.01, 3600))
    """`propose` and `read` return or raise within this time, wherever the leader is. The replica
    that holds the request times out slightly earlier, so that the error can tell the caller why.
    """

    forwards_max: int = attrs.field(default=65536, validator=whole(1, 1 << 20))
    """The maximum number of pending forwarded requests per peer. Further ones raise `BusyError`."""

    apply_threads: int = attrs.field(default=40, validator=whole(1, 4096))
    """The number of worker threads shared by all blocking state machines. Queries that run
    concurrently with commands (`StateMachine.query_stored`) have up to twice as many of their own.
    """

    snapshot_threads: int = attrs.field(default=8, validator=whole(1, 4096))
    """The number of worker threads shared by all groups for snapshots. A hung state machine keeps
    its thread.
    """

    snapshot_retry_interval: float = attrs.field(default=5.0, validator=seconds(0.01, 3600))
    """The delay before retrying a snapshot that failed or that a peer rejected. It doubles with
    each consecutive failure, up to 64 times this value.
    """

    snapshot_streams_max: int = attrs.field(default=4, validator=whole(1, 1024))
    """The maximum number of concurrent snapshot transfers in each direction. Others wait."""

    snapshot_streams_per_peer_max: int = attrs.field(default=2, validator=whole(1, 1024))
    """The maximum number of concurrent snapshot transfers to one peer, within
    `snapshot_streams_max`. Each uses its own connection, so for more than 3, also raise
    `max_connections_per_addr` on the transport and on the peers' listeners.
    """

    snapshot_bandwidth: int = attrs.field(default=64 << 20, validator=whole(1 << 10, 1 << 40))
    """The limit on this node's total outgoing snapshot traffic, in bytes per second."""

    snapshot_piece_bytes: int = attrs.field(default=256 << 10, validator=whole(1 << 10, 1 << 20))
    """Snapshot bytes per frame. At a low bandwidth, frames are smaller so that all transfers keep
    progressing.
    """

    log_memory_bytes_max: int = attrs.field(default=256 << 20, validator=whole(0, 1 << 40))
    """The memory budget for the log entries of all groups, in bytes. Above it, the least recently
    active groups evict entries that they can read back from disk.
    """

    shutdown_timeout: float = attrs.field(default=5.0, validator=seconds(0, 600))
    """The timeout for each shutdown step: letting followers catch up (at most half an election
    timeout), transferring leaderships (at most one), letting blocking state machines finish their
    batch, waiting for peers to acknowledge that the groups have stopped, and taking snapshots of
    the groups that have commands to replay.
    """

    ready_after_replay: bool = attrs.field(default=True, validator=truth)
    """Whether ``/health/ready`` fails after a start until the open groups have replayed their
    committed logs, and keeps failing if one of them stops during the replay.
    """

    accept_replay_before: str | None = attrs.field(default=None, validator=_check_past_time)
    """A time in ISO 8601 with its zone. A replica stops if a replayed command raises and did not
    when it first ran, or the reverse. For commands logged before this time, it logs a warning and
    continues instead. Later commands are still checked, so a forgotten setting hides nothing new.
    """

    def __attrs_post_init__(self) -> None:
        self.timing()

    def timing(self) -> Timing:
        """Return the heartbeat interval and election timeout in milliseconds, for the Raft core.

        Raises:
            ConfigError: E is less than 5 H.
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
            signature_of(each).bind()
        except TypeError as error:
            raise ConfigError(
                f"each class in `objects` is instantiated without arguments, but {each.__name__}()"
                f" requires some ({error}): use a subclass whose `__init__` supplies them"
            ) from None
    names = [each.__name__ for each in value]
    if len({*names}) < len(names):
        raise ConfigError(f"objects has two classes with the same name: {', '.join(sorted(names))}")


def _check_directory(_instance: object, _attribute: object, value: Any) -> None:
    if not (isinstance(value, tuple) and len({*value}) == len(value)):
        raise ConfigError(f"directory must be a list of distinct node ids, not {repr_of(value)}")
    for node_id in value:
        checked_node(node_id)


def _check_replace_after(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is not None:
        seconds(10, 10**9)(instance, attribute, value)


def _check_quota(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is not None:
        whole(1, 2**63 - 1, " of bytes")(instance, attribute, value)


def _check_label(_instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is not None and not (
        type(value) is str
        and 0 < len(value) <= 255
        and value.isprintable()
        and value == value.strip()
    ):
        raise ConfigError(
            f"{attribute.name} must be a name of 1 to 255 printable characters without surrounding"
            f" spaces, not {repr_of(value)}"
        )


@attrs.frozen(kw_only=True)
class PlacementConfig:
    """Enables named groups on a node: ``open_manager(placement=...)``.

    Use the same `directory` and `replace_after` on all nodes.
    """

    objects: tuple[type[StateMachine], ...] = attrs.field(
        converter=_as_tuple, validator=_check_objects
    )
    """The classes of the groups that this node can host. Each is instantiated without arguments.
    Nodes identify a class by its name, so do not rename it.
    """

    directory: tuple[NodeId, ...] = attrs.field(
        default=(), converter=_as_tuple, validator=_check_directory
    )
    """The initial voters of the group directory, normally three or five nodes. The ids matter only
    at the cluster's first start. After that, the directory chooses that many voters itself. A
    node that is started with `join` does not need it.
    """

    replace_after: float | None = attrs.field(default=None, validator=_check_replace_after)
    """Seconds after which an unreachable node is replaced in its groups. None disables this."""

    groups_max: int = attrs.field(default=10_000, validator=whole(0, 1 << 20))
    """The maximum number of named groups on this node."""

    quota: int | None = attrs.field(default=None, validator=_check_quota)
    """The quota of new named groups whose class has quotas, in logical bytes. None sets no limit.
    The group's first leader logs its value, so all replicas agree. Existing groups keep theirs.
    """

    zone: str | None = attrs.field(default=None, validator=_check_label)
    """The name of this node's availability zone or rack. With three zones or more, each group is
    placed so that it survives the loss of any one. None means a zone shared with no other host.
    """

    host: str | None = attrs.field(default=None, validator=_check_label)
    """The name of this node's host within its zone. Set it where several nodes share a host, so
    that each group is spread over hosts. None means a host shared with no other node.
    """

    even_leaders: bool = attrs.field(default=False, validator=truth)
    """Whether this node transfers leaderships about once a minute, to even out the number of
    leaders per node. Set it on all nodes.
    """

    auto_repair: bool = attrs.field(default=True, validator=truth)
    """Whether this node rebuilds its corrupt replicas of named groups from a healthy majority.
    Without it, they wait for ``trioraft repair``.
    """


MachineFactory: TypeAlias = Callable[[GroupId], StateMachine]
"""Creates a group's state machine. It is called on the event loop when the group is first needed,
so it must be fast.
"""


Right: TypeAlias = Literal["read", "operate", "query", "command"]
"""A permission for clients. See `Rights.may`."""


def _as_set(values: Any) -> Any:
    # A single string is left for the validator to reject. Its letters would be valid group names.
    is_collection = isinstance(values, Iterable) and not isinstance(values, str | bytes)
    return frozenset(values) if is_collection else values


@attrs.frozen
class Rights:
    """A client's permissions, assigned by the name in its certificate:
    ``open_manager(clients={"ops": Rights({"read", "operate"})})``.

    An unlisted client has only ``read``. To lock out a stolen certificate, assign ``Rights(())``.
    """

    may: frozenset[Right] = attrs.field(default=frozenset({"read"}), converter=_as_set)
    """``read``: view node and group status, but no application data. ``operate``: change membership
    and leadership, and take snapshots and backups. ``query``: call queries of replicated objects
    and follow their logs. ``command``: call their commands.
    """
    groups: frozenset[GroupId | str] | None = attrs.field(default=None, converter=_as_set)
    """Restricts the client to the groups with these ids or names, and denies it node-wide requests.
    A name also covers a later group of that name. None allows all.
    """

    @may.validator
    def _check_may(self, _attribute: object, value: object) -> None:
        if not isinstance(value, frozenset) or not value <= {*get_args(Right)}:
            known = ", ".join(map(repr, get_args(Right)))
            raise ConfigError(f"`may` must be a set of {known}, not {repr_of(value)}")

    @groups.validator
    def _check_groups(self, _attribute: object, value: object) -> None:
        if value is not None and not (
            isinstance(value, frozenset) and all(type(each) in (int, str) for each in value)
        ):
            raise ConfigError(
                f"`groups` must be a set of group ids and names, or None, not {repr_of(value)}"
            )


def check_clients(clients: Mapping[str, Rights]) -> Mapping[str, Rights]:
    """Validate and copy the `clients` argument, or raise `ConfigError`."""
    for name, rights in clients.items():
        if type(name) is not str or not isinstance(rights, Rights):
            text = f"`clients` must map names to Rights, not {repr_of(name)} to {repr_of(rights)}"
            raise ConfigError(text)
    return dict(clients)


@attrs.frozen(kw_only=True)
class NodeContext:
    """The inputs from which a node is built: the user's arguments and the stored node identity."""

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
        """Return the settings that this node announces to its peers."""
        timing, group = self.config.timing(), self.group_config
        # NB: the log may hold entries above the current limit, and peers may still need them.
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
