"""Events and counters, and their delivery to the log and to instruments.

In file order:

- Events: one immutable class per kind. `str(event)` is its log message.
- `Counters`: per-node integers that are cheap to increment and meant for export.
- `Announcer`: logs events and calls the user's `Instrument` hooks.
- `Repeats`: rate-limits log records.
- `Observable`: a value that tasks can wait on.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast, get_args

import attrs
import trio
from trio_util import AsyncValue

from .._errors import explain, repr_of
from .._types import EntryId, GroupId, Index, NodeId, Term
from ..core import Role
from ._naming import NameOf, repeat_with_names, with_names


class GroupEvent:
    """Base class of the events that have a `group_id`.

    NB: the name is not an attrs field, so that it changes neither how events are constructed,
    compared and matched, nor the results of `attrs.astuple` and `attrs.asdict`.
    """

    __slots__ = ("_group_name",)

    @property
    def group_name(self) -> str | None:
        """The name of the group, or None if it has none or the node did not know it yet."""
        return getattr(self, "_group_name", None)

    def _describe(self) -> str:
        raise NotImplementedError

    def __str__(self) -> str:
        names = {getattr(self, "group_id", None): self.group_name}
        return with_names(self._describe(), names.get)


@attrs.frozen
class RoleChanged(GroupEvent):
    """The role, term or known leader of a local replica changed."""

    group_id: GroupId
    role: Role
    term: Term
    leader: NodeId | None

    def _describe(self) -> str:
        leader = "no leader known" if self.leader is None else f"led by node {self.leader}"
        return f"group {self.group_id}: {self.role.value} in term {self.term}, {leader}"


@attrs.frozen
class GroupFailed(GroupEvent):
    """A group stopped on this node because of an error. Other groups are unaffected."""

    group_id: GroupId
    error: BaseException = attrs.field(repr=repr_of)

    def _describe(self) -> str:
        return f"group {self.group_id} has stopped on this node: {explain(self.error)}"


@attrs.frozen
class PeerLiveness:
    """A peer became live or stopped being live.

    A peer is live while it receives this node's heartbeats and its disk makes progress.
    """

    node_id: NodeId
    live: bool

    def __str__(self) -> str:
        return f"node {self.node_id} is {'live' if self.live else 'no longer live'}"


@attrs.frozen
class PeerRefused:
    """This node rejected a peer whose identity is not the expected one, on an inbound or outbound
    connection. `reason` starts with a stable code.
    """

    node_id: NodeId
    reason: str

    def __str__(self) -> str:
        return f"node {self.node_id} was rejected: {self.reason}"


@attrs.frozen
class DiskSpaceChanged:
    """The node's disk became full, which suspends its participation in Raft, or has space again."""

    available: bool

    def __str__(self) -> str:
        return (
            "the disk has space again"
            if self.available
            else "the disk is full: this node is suspended until space is freed"
        )


@attrs.frozen
class SlowRoundTrip:
    """A node heartbeat's round trip took more than half the election timeout.

    Expect spurious elections until `election_timeout` is raised.
    """

    node_id: NodeId
    milliseconds: int
    election_timeout: int

    def __str__(self) -> str:
        return (
            f"election timeout too short: a heartbeat round trip to node {self.node_id} took"
            f" {self.milliseconds} ms, and the timeout is {self.election_timeout} ms; raise"
            " election_timeout on all nodes"
        )


@attrs.frozen
class SettingDiffers:
    """A setting that should be equal on all nodes has a different value on a peer.

    This is expected during a rolling restart that changes the setting. Calls keep working.
    """

    setting: str
    """The name of the field in `MultiRaftConfig` or in the node's `group_config`."""
    node_id: NodeId
    """This node."""
    value: float
    peer: NodeId
    its_value: float

    def __str__(self) -> str:
        return (
            f"{self.setting} is {self.value} on node {self.node_id} and {self.its_value} on node"
            f" {self.peer}: {_MISMATCH_EFFECTS[self.setting]}; give all nodes the same value"
        )


_MISMATCH_EFFECTS: Final = {
    "heartbeat_interval": "the nodes send heartbeats at the shorter interval",
    "election_timeout": "the node with the shorter timeout starts elections earlier",
    "lease_reads": "few reads can use a lease until a majority enables leases",
    "lease_drift_percent": "each leader uses its own value",
    "entry_bytes_max": "commands above the lower limit are rejected",
}
"""The effect of each mismatch."""


@attrs.frozen
class EventLoopBlocked(GroupEvent):
    """This process's event loop was blocked long enough to delay node heartbeats.

    Emitted at most once a minute for each `code`.
    """

    seconds: float
    code: str | None = None
    """The state machine method that blocked the loop, if it was one."""
    group_id: GroupId | None = None
    """The group of that state machine."""

    def _describe(self) -> str:
        if self.code is None:
            return (
                f"the event loop was blocked for {self.seconds:.1f} s: look for a blocking call or"
                " a long computation outside a worker thread, and check whether the host is"
                " overloaded"
            )
        return (
            f"{self.code} of group {self.group_id} blocked the event loop for {self.seconds:.1f}"
            " s, stalling all groups on this node: make it faster, or set `blocking = True` on its"
            " class"
        )


@attrs.frozen
class CallsDelayed(GroupEvent):
    """Calls to a replicated object or session commands have been pending for three election
    timeouts without any completing. Emitted again when they recover.
    """

    group_id: GroupId
    waiting: int
    """The number of local calls that were rejected and are being retried; 0 on recovery."""
    reason: str
    """Why the most recent attempt was rejected."""

    def _describe(self) -> str:
        if not self.waiting:
            return f"group {self.group_id}: calls are completing again"
        return (
            f"group {self.group_id}: {self.waiting} calls are pending and being retried:"
            f" {self.reason}"
        )


@attrs.frozen
class MachineStuck(GroupEvent):
    """The state machine of a local leader is hung, so leadership is being transferred to a node
    whose state machine is further ahead. See `GroupStatus.delay`.
    """

    group_id: GroupId
    seconds: float
    """How long the state machine has had pending work without making progress."""
    successor: NodeId

    def _describe(self) -> str:
        return (
            f"group {self.group_id}: the state machine on this node has been hung for"
            f" {self.seconds:.1f} s; transferring leadership to node {self.successor}, whose state"
            " machine is further ahead"
        )


@attrs.frozen
class SnapshotSaved(GroupEvent):
    """A snapshot, taken locally or received from the leader, was saved to this node's disk."""

    group_id: GroupId
    at: EntryId
    size: int
    """The file size in bytes."""
    received: bool

    def _describe(self) -> str:
        return (
            f"group {self.group_id}: snapshot at {self.at}"
            f" {'received' if self.received else 'taken'}, {self.size} bytes"
        )


@attrs.frozen
class SnapshotFailed(GroupEvent):
    """Taking, sending or receiving a snapshot failed.

    The node retries later and does not compact the log in the meantime.
    """

    group_id: GroupId
    what: str
    """The operation: ``taking``, ``sending to node 3`` or ``receiving from node 1``."""
    error: BaseException = attrs.field(repr=repr_of)

    def _describe(self) -> str:
        return f"group {self.group_id}: {self.what} a snapshot failed: {explain(self.error)}"


@attrs.frozen
class ReplicaDiffers(GroupEvent):
    """A replica's state diverged from the state that a majority agrees on.

    Emitted on the leader's node and on the diverged replica's node.
    """

    group_id: GroupId
    node_id: NodeId
    """The node of the diverged replica."""
    attributes: tuple[str, ...]
    """The parts that differ: attributes of a `Replicated` object, or names from
    `StateMachine.digest`.
    """
    agreed: Index
    """The last index at which the replica is known to have matched, or 0."""
    differed: Index
    """The index at which the divergence was detected. It arose in ``(agreed, differed]``."""

    def _describe(self) -> str:
        return (
            f"group {self.group_id}: the replica on node {self.node_id} diverged from the majority"
            f" in {_listed(self.attributes)}, between indexes {self.agreed + 1} and"
            f" {self.differed}: {_CAUSES}"
        )


@attrs.frozen
class ReplicaHealed(GroupEvent):
    """A diverged local replica was repaired with a snapshot of the majority's state."""

    group_id: GroupId
    at: EntryId
    """The last entry included in that snapshot."""

    def _describe(self) -> str:
        return (
            f"group {self.group_id}: this replica was repaired with the majority's state at"
            f" {self.at} and is serving again"
        )


@attrs.frozen
class ReplicaMismatch(GroupEvent):
    """A local replica and a peer's replica are incompatible and ignore each other's messages.

    Either the group was bootstrapped twice with different members, it was re-created on one of the
    nodes, or a term is corrupt. Emitted at most once a minute.
    """

    group_id: GroupId
    node_id: NodeId
    """The other node."""
    text: str
    """A description of the mismatch and how to fix it."""

    def _describe(self) -> str:
        return f"group {self.group_id}: {self.text}"


@attrs.frozen
class ReplicasDisagree(GroupEvent):
    """Replicas diverged and no majority agrees, so the state machine is not deterministic.

    No replica is stopped.
    """

    group_id: GroupId
    attributes: tuple[str, ...]
    """As in `ReplicaDiffers`."""
    agreed: Index
    """The last index at which all replicas are known to have matched, or 0."""
    differed: Index
    """The index at which the divergence was detected."""

    def _describe(self) -> str:
        return (
            f"group {self.group_id}: the state machine is not deterministic: replicas diverged in"
            f" {_listed(self.attributes)}, between indexes {self.agreed + 1} and {self.differed},"
            f" and no majority agrees: {_CAUSES}"
        )


@attrs.frozen
class DigestFailed(GroupEvent):
    """Computing a local replica's state digest failed, so it cannot be checked for divergence.

    Emitted at most once a minute.
    """

    group_id: GroupId
    error: BaseException = attrs.field(repr=repr_of)

    def _describe(self) -> str:
        text = (
            f"group {self.group_id}: computing the state digest failed, so this replica is not"
            " checked for divergence"
        )
        return f"{text}: {explain(self.error)}"


@attrs.frozen
class CertificateExpires:
    """A certificate that this node uses is about to expire or has expired.

    Emitted when a quarter of its lifetime is left (at most 30 days), again 7 days and 1 day before
    expiry, at expiry, and at startup within that period.
    """

    path: str
    """The file that contains the certificate."""
    subject: str
    """The certificate's subject, or the name of the certificate authority."""
    expires_at: float
    """The expiry time, as a Unix timestamp."""
    days: int
    """The threshold that was crossed: at most 30, 7 or 1 days remain. 0 means expired."""

    def __str__(self) -> str:
        end = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(self.expires_at))
        days = "a day" if self.days == 1 else f"{self.days} days"
        when = f"expires within {days}, on" if self.days else "expired on"
        return (
            f"the certificate of {self.subject} in {self.path} {when} {end}: replace the file with"
            " a renewed certificate; no restart is needed"
        )


@attrs.frozen
class CertificatesRefused:
    """This node's certificate files changed but are unusable. The node keeps using the previously
    loaded certificates.
    """

    reason: str

    def __str__(self) -> str:
        return f"the new certificates were rejected, and the old ones remain in use: {self.reason}"


_CAUSES: Final = (
    "look for a command that depends on more than its arguments and the state (the clock,"
    " random(), set order), a query that modifies the state, or an attribute assigned outside a"
    " command"
)


def _listed(names: tuple[str, ...]) -> str:
    shown = ", ".join(map(repr, names[:5]))
    return f"{shown} and {len(names) - 5} more" if len(names) > 5 else shown


Event: TypeAlias = (
    RoleChanged
    | GroupFailed
    | PeerLiveness
    | PeerRefused
    | DiskSpaceChanged
    | SlowRoundTrip
    | SettingDiffers
    | EventLoopBlocked
    | MachineStuck
    | SnapshotSaved
    | SnapshotFailed
    | ReplicaDiffers
    | ReplicaHealed
    | ReplicasDisagree
    | ReplicaMismatch
    | DigestFailed
    | CallsDelayed
    | CertificateExpires
    | CertificatesRefused
)
"""Any event that an `Instrument` can receive."""


@attrs.define
class Counters:
    """A node's monotonically increasing counters, available as `MultiRaftManager.counters`."""

    proposals: int = 0
    """Proposals that reached a group. Each call in a batch counts as one."""
    forwards: int = 0
    """Requests forwarded to another node."""
    turns: int = 0
    """Driver steps, summed over all groups."""
    messages_in: int = 0
    messages_out: int = 0
    messages_unknown_group: int = 0
    """Messages dropped because this node does not run their group, or that incarnation of it. Such
    messages never create a group.
    """
    messages_no_room: int = 0
    """Messages dropped because an inbox was full."""
    messages_not_understood: int = 0
    """Snapshot chunks that could not be decoded."""
    messages_duplicate: int = 0
    """Duplicate forwarded requests that were ignored."""
    pulses_in: int = 0
    pulses_out: int = 0
    elections: int = 0
    """Elections won by replicas on this node."""
    groups_failed: int = 0
    groups_touched: int = 0
    """Groups started on this node."""
    entries_loaded: int = 0
    """Log entries read from disk because they had been evicted from memory."""
    snapshots_taken: int = 0
    snapshots_sent: int = 0
    """Snapshots that a peer received completely."""
    snapshots_received: int = 0
    snapshot_bytes_out: int = 0
    snapshot_bytes_in: int = 0
    instrument_errors: int = 0
    """Exceptions raised by an `Instrument`. They are logged and ignored."""


_log = logging.getLogger("trioraft.node")

# Events that need an operator's attention are warnings or errors. All others are INFO.
_LEVELS: Final[dict[type[Event], int]] = {
    GroupFailed: logging.ERROR,
    PeerLiveness: logging.WARNING,
    PeerRefused: logging.DEBUG,  # the transport logs its own warning, with the address
    DiskSpaceChanged: logging.WARNING,
    SlowRoundTrip: logging.WARNING,
    SettingDiffers: logging.WARNING,
    EventLoopBlocked: logging.WARNING,
    CallsDelayed: logging.WARNING,
    MachineStuck: logging.WARNING,
    SnapshotFailed: logging.WARNING,
    DigestFailed: logging.WARNING,
    ReplicaDiffers: logging.ERROR,
    ReplicaHealed: logging.WARNING,
    ReplicasDisagree: logging.ERROR,
    ReplicaMismatch: logging.ERROR,
    CertificateExpires: logging.WARNING,
    CertificatesRefused: logging.ERROR,
}


def level_of(event: Event) -> int:
    """Return an event's log level: WARNING or ERROR if an operator needs to act."""
    if isinstance(event, PeerLiveness) and event.live:
        return logging.INFO
    return _LEVELS.get(type(event), logging.INFO)


# Records allowed per minute and subject (default 1). These events come in sets, such as a failure
# and the recovery from it.
_TIMES: Final[dict[type[Event], int]] = {
    RoleChanged: 10,
    PeerLiveness: 2,
    DiskSpaceChanged: 2,
    CallsDelayed: 2,
}


def _subject_of(event: Event) -> object:
    """Return the key for rate-limiting an event.

    If one cause can affect thousands of groups at once, the key is the cause and not the group.
    """
    match event:
        case SnapshotFailed(what=what, error=error):
            return what, type(error)
        case EventLoopBlocked(code=code):
            return code
        case SettingDiffers(setting=setting, peer=peer):
            return setting, peer
        case CertificateExpires(path=path, subject=subject):
            return path, subject
        case ReplicaMismatch(group_id=group_id, text=text):
            # The first clause names the node and the problem. The rest can change with each
            # election.
            return group_id, text.partition(" and ")[0]
    return getattr(event, "group_id", getattr(event, "node_id", None))


REPEAT_INTERVAL: Final = 60.0
"""The rate-limiting window for one subject, in seconds."""

SUBJECTS_MAX: Final = 256
"""The number of subjects tracked individually. Any further subjects share one rate limit."""


class Instrument:
    """Base class for event hooks. Pass instances to `open_manager(instruments=[...])`.

    Methods are called synchronously on the event loop, so they must be fast and must not block.
    Exceptions that they raise are logged and ignored.
    """

    def on_event(self, event: Event) -> None:
        """Handle an event that occurred on this node."""


class Announcer:
    """Writes each event to the log and passes it to all instruments."""

    def __init__(
        self,
        counters: Counters,
        instruments: Sequence[Instrument] = (),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create an announcer. `clock` returns seconds and must be thread-safe."""
        self.counters = counters
        self.name_of: NameOf = lambda group_id: None
        """Returns a named group's name. The node sets it, and it must be thread-safe."""
        self._instruments = list(instruments)
        self._others = Repeats(clock)
        # NB: one limiter per class, so that a burst from thousands of groups cannot suppress events
        # of other classes.
        self._events = {each: Repeats(clock) for each in get_args(Event)}

    def add(self, instrument: Instrument) -> None:
        """Register another instrument."""
        self._instruments.append(instrument)

    def announce(self, event: Event) -> None:
        """Log an event and call all instruments."""
        self._add_name(event)
        # NB: check the level of the class, not of this event. `Repeats` must see the latest state
        # even if that record is filtered out. Role changes are usually skipped here.
        if _log.isEnabledFor(_LEVELS.get(type(event), logging.INFO)):
            self._log(event, self._events[type(event)])
        self._notify(event)

    def announce_rarely(self, event: Event) -> None:
        """Announce an event, at most once a minute for each class and subject."""
        self._add_name(event)
        # NB: `log_latest` does not replay these, because instruments would miss the replay.
        if self._log(event, self._others):
            self._notify(event)

    def _add_name(self, event: Event) -> None:
        if isinstance(event, GroupEvent) and event.group_id is not None:
            object.__setattr__(event, "_group_name", self.name_of(event.group_id))

    def _log(self, event: Event, repeats: Repeats) -> bool:
        return repeats.log(
            _log,
            level_of(event),
            (type(event), _subject_of(event)),
            "%s",
            event,
            times=_TIMES.get(type(event), 1),
            extra={
                "trioraft_event": event,
                "trioraft_kind": type(event).__name__,
                "trioraft_group": getattr(event, "group_id", None),
                "trioraft_group_name": getattr(event, "group_name", None),
            },
            exc_info=event.error if isinstance(event, GroupFailed) else None,
        )

    def _notify(self, event: Event) -> None:
        for instrument in self._instruments:
            try:
                instrument.on_event(event)
            except Exception as error:  # noqa: BLE001  # must not break the node
                self.counters.instrument_errors += 1
                name = type(event).__name__
                self.log_failure(f"instrument {name}", f"an instrument failed on {name}", error)

    async def log_latest(self) -> None:
        """Periodically log the latest suppressed events, so that the log ends with the current
        state, and the records that lacked a group's name. Runs until cancelled.
        """
        while True:
            await trio.sleep(REPEAT_INTERVAL / 4)
            for repeats in self._events.values():
                repeats.log_latest()
            repeat_with_names()

    def warn(self, subject: str, text: str, *arguments: object) -> None:
        """Log a warning, at most once a minute for each subject."""
        self._others.log(_log, logging.WARNING, subject, text, *arguments)

    def log_failure(self, subject: str, text: str, error: BaseException) -> None:
        """Log an exception from user code with its traceback, at most once a minute for each
        subject. Thread-safe.
        """
        self._others.log(_log, logging.ERROR, subject, "%s", text, exc_info=error)


@attrs.define
class _Subject:
    name: object
    since: float
    """The start of the current window."""
    written: int = 0
    suppressed: int = 0
    log_latest: Callable[[], object] | None = None
    """Logs the most recent suppressed record."""


class Repeats:
    """A thread-safe, per-subject rate limiter for log records.

    The first record of a new window reports how many were suppressed before it.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._subjects: dict[object, _Subject] = {}
        self._lock = threading.Lock()

    def log(
        self,
        logger: logging.Logger,
        level: int,
        subject: object,
        text: str,
        *arguments: object,
        times: int = 1,
        **more: Any,
    ) -> bool:
        """Log a record unless `subject` has reached its limit. Return whether it was logged.

        Args:
            subject: the rate-limiting key, such as the kind of failure and the peer.
            times: the number of records allowed per minute.
            more: passed to `logging.Logger.log`.
        """
        with self._lock:
            about = self._find(subject)
            suppressed = about.suppressed
            is_written = about.written < times
            if is_written:
                about.written += 1
                about.suppressed, about.log_latest = 0, None
            else:
                about.suppressed += 1
        if not is_written:
            # NB: format now, because the arguments may keep an exception's frames alive.
            record = logger, level, about.name, "%s", text % arguments
            about.log_latest = partial(self.log, *record, extra=more.get("extra"))
            return False
        if suppressed:
            text += " (%d more like it since the last record)"
            arguments = *arguments, suppressed
        try:
            logger.log(level, text, *arguments, **more)
        except KeyboardInterrupt:
            raise  # addressed to the whole program
        except BaseException:  # noqa: ASYNC103, BLE001  # formatting the exception raised
            text, more["exc_info"] = f"{text} (its traceback could not be formatted)", None
            logger.log(level, text, *arguments, **more)
        return True

    def log_latest(self) -> None:
        """Log the most recent suppressed record of each subject whose window has ended."""
        for about in list(self._subjects.values()):
            if about.log_latest is not None and self._is_over(about):
                about.suppressed -= 1
                about.log_latest()

    def _is_over(self, about: _Subject) -> bool:
        return self._clock() - about.since >= REPEAT_INTERVAL

    def _find(self, name: object) -> _Subject:
        """Return a subject's state for the current window."""
        subjects = self._subjects
        if name not in subjects and len(subjects) >= SUBJECTS_MAX:
            oldest = next(iter(subjects.values()))  # a new window moves a subject to the end
            if self._is_over(oldest):
                del subjects[oldest.name]
            else:
                name = None
        about = subjects.get(name)
        if about is None or self._is_over(about):
            suppressed = 0 if about is None else about.suppressed
            subjects.pop(name, None)
            about = subjects[name] = _Subject(name, self._clock(), suppressed=suppressed)
        return about


T = TypeVar("T")


class Observable(Generic[T]):
    """A typed wrapper of trio-util's `AsyncValue`, for state that changes rarely, such as the
    leader or the role.
    """

    def __init__(self, value: T) -> None:
        self._inner = AsyncValue(value)

    @property
    def value(self) -> T:
        return cast(T, self._inner.value)

    @value.setter
    def value(self, value: T) -> None:
        self._inner.value = value

    async def wait_value(self, test: Callable[[T], bool]) -> T:
        """Wait until the value satisfies `test`, and return it. Always a checkpoint."""
        return cast(T, await self._inner.wait_value(test))
