"""Tracks which groups run on this node, and opens them lazily.

Starting a node creates no per-group task or state machine. A group on disk is only an entry in the
storage's metadata index until a message, a caller or `add_group` needs it. Only then does
`machine_factory` create its state machine. `_resumption` opens those that may have timers.

- `Hosting` opens, starts, finds and stops groups.
- `Openings` and `PendingHeartbeatLines` spread the work over several event loop passes when
  callers or node heartbeats open thousands of groups at once.
"""

from __future__ import annotations

import shutil
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import trio

from .._errors import ConfigError, GroupStoppedError, RaftError, check_flag, repr_of
from .._machine import StateMachine
from .._types import GroupId, GroupKey, NodeId
from ..core import GroupConfig
from ..group import Driver, Host, LocalGroup, RaftGroup, Trouble, check_limit, defines
from ..objects import ReplicatedDatabase, place_database
from ..observe import GroupFailed
from ..replicated import check_replicated, join_group
from ..sessions import LoopGuard
from ..storage import RecoveredGroup
from ..wire import RECORD_HEADER_SIZE, PulseLine
from ._address_book import PeerRecords
from ._config import NodeContext, PlacementConfig
from ._final_snapshots import FinalSnapshots
from ._resumption import Resumption
from ._versions import CodeVersions
from .admin._checker import StateChecker
from .admin._inquiry import StoppedMemberProbe
from .admin._startup import Startup
from .placement._directory import DIRECTORY_CLASS, Directory


class Hosting:
    """Opens, tracks and stops the groups of a node."""

    def __init__(
        self,
        given: NodeContext,
        records: PeerRecords,
        versions: CodeVersions,
        ring: Callable[[], None],
    ) -> None:
        """`ring` schedules a call of `openings.let_some_in`."""
        self._storage, self._versions = given.storage, versions
        self._payload_bytes_max = given.transport.payload_bytes_max
        self._allowed_before = records.find(given.node_id).entry_bytes_max
        self._machine_factory, self._tracing = given.machine_factory, given.tracing
        self.classes: Final = classes_of(given.placement)
        """The classes of named groups, by name."""
        self._previewed: dict[GroupId, StateMachine] = {}
        self.config: Final = given.group_config
        """The default group configuration."""
        self.running: Final[dict[GroupId, Driver]] = {}
        self.opened: Final[dict[GroupId, Driver]] = {}
        """All groups opened in this process, including those that stopped with an error."""
        self.handles: Final[dict[GroupId, RaftGroup]] = {}
        """The user-facing handle of each group in `opened`."""
        self.reserved: Final[Counter[GroupId]] = Counter()
        """Groups that are currently being opened or removed. Messages must not start them."""
        self.openings: Final = Openings(ring)
        self.resumption: Final = Resumption(given, self)
        self._scopes = set[trio.CancelScope]()
        self.final_snapshots: Final = FinalSnapshots(given)
        self._unusable: dict[GroupId, Exception] = {}
        # The error of a caller's last attempt to open each group. Callers may retry.
        self._rejected: dict[GroupId, Exception] = {}
        self.on_failure: Callable[[GroupId], None] = lambda _: None
        """Called when a group has stopped with an error, cannot be opened, or may be corrupt."""
        self._awaits_replay = given.config.ready_after_replay
        self.startup: Startup  # set by `begin`, as is `checker`
        self.checker: StateChecker
        self._guard = LoopGuard()
        self._host: Host | None = None
        self._nursery: trio.Nursery | None = None

    def begin(self, host: Host, nursery: trio.Nursery) -> None:
        """Allow groups to run in `nursery` until it is cancelled."""
        self.inquiries = StoppedMemberProbe(self.running, host)
        self._host, self._nursery = host, nursery
        self.startup = Startup(self, host, is_awaited=self._awaits_replay)
        self.checker = StateChecker(self.running, host)
        nursery.start_soon(self._close_groups)
        nursery.start_soon(self.startup.run)
        nursery.start_soon(self.checker.run)
        self.resumption.begin(nursery)

    async def _close_groups(self) -> None:
        """Close all groups when the node stops. Idle groups have no task that could do so."""
        try:
            await trio.sleep_forever()
        finally:
            self._nursery = None
            self.openings.close()
            for scope in self._scopes:
                scope.cancel()
            for group in list(self.running.values()):
                group.close()

    @property
    def is_stopping(self) -> bool:
        """Whether groups cannot start, because the node is stopping or has not started."""
        return self._nursery is None or self._nursery.cancel_scope.cancel_called

    @property
    def has_factory(self) -> bool:
        return self._machine_factory is not None

    def class_of(self, group_id: GroupId) -> str:
        """Return a named group's class name, or "" for a group created by `add_group`."""
        found = self._storage.recovered.get(group_id)
        return "" if found is None or found.record is None else found.record.class_name

    def can_open(self, group_id: GroupId) -> bool:
        """Return whether this node can create the group's state machine without `add_group`.

        True for any named group. If its class is missing, `open` raises.
        """
        return self.has_factory or bool(self.class_of(group_id))

    def on_disk(self) -> Iterator[GroupId]:
        """Yield the ids of all groups with a replica on this node, including corrupt ones."""
        return (
            group_id
            for group_id, found in self._storage.recovered.items()
            if found.tombstone is None
        )

    def corrupt(self) -> Iterator[GroupId]:
        """Yield the ids of all groups whose records on disk are corrupt."""
        return (
            group_id
            for group_id, found in self._storage.recovered.items()
            if found.failure is not None
        )

    def key_of(self, group_id: GroupId) -> GroupKey | None:
        """Return a local group's key, or None if it is missing or its record is unreadable."""
        found = self._storage.recovered.get(group_id)
        return None if found is None or found.record is None else found.record.key

    def groups_with(self, node_id: NodeId) -> list[GroupId]:
        """Return the sorted ids of local groups, open or not, that list `node_id` as a member."""
        return sorted(
            group_id for group_id in self.on_disk() if node_id in self.members_of(group_id)
        )

    def has_group_with(self, node_id: NodeId) -> bool:
        """Return whether any local group lists `node_id` as a member."""
        return any(node_id in self.members_of(group_id) for group_id in self.on_disk())

    def members_of(self, group_id: GroupId) -> Collection[NodeId]:
        """Return a group's members according to its local replica."""
        group = self.opened.get(group_id)
        if group is not None:
            return group.members()
        found = self._storage.recovered[group_id]
        if found.record is None:
            return ()  # a corrupt group does not run, so it counts no votes
        history = found.durable.outline.configurations
        configuration = history[-1][1] if history else found.record.configuration
        return configuration.members()

    @contextmanager
    def cancelled_at_stop(self, scope: trio.CancelScope) -> Iterator[None]:
        """Cancel `scope`, which may be in a task of the application, when the node stops."""
        if self.is_stopping:
            scope.cancel()
        self._scopes.add(scope)
        try:
            yield
        finally:
            self._scopes.remove(scope)

    @contextmanager
    def reserve(self, group_id: GroupId) -> Iterator[None]:
        """Prevent messages from starting the group while the block runs."""
        self.reserved[group_id] += 1
        try:
            yield
        finally:
            self.reserved[group_id] -= 1
            if not self.reserved[group_id]:
                del self.reserved[group_id]

    @contextmanager
    def opening(self, group_id: GroupId) -> Iterator[None]:
        """Record a failure to open a group, for the node's status and readiness.

        Otherwise the application could catch the error and silently run without a replica that its
        peers rely on.
        """
        try:
            yield
        except Exception as error:
            if (
                self._host is not None
                and not self.is_stopping
                and self.key_of(group_id) is not None
                and group_id not in self.opened
                and group_id not in self.reserved
            ):
                self._rejected[group_id] = error
                self.startup.not_opened(group_id, error)
                self._host.doubt(group_id)
                self.on_failure(group_id)
            raise

    def failure_of(self, group_id: GroupId) -> BaseException | None:
        """Return the error that keeps a group from running, or None if it is running or has not
        been needed yet.
        """
        if (group := self.opened.get(group_id)) is not None:
            return group.failure
        if group_id in self._unusable:
            return self._unusable[group_id]
        found = self._storage.recovered.get(group_id)
        return None if found is None else found.failure or self._rejected.get(group_id)

    def find_trouble(self, group_id: GroupId) -> Trouble | None:
        """Return a group's most severe problem, if any. Non-membership and a clean stop do not
        count.
        """
        group = self.opened.get(group_id)
        trouble = Trouble.STOPPED if group is None else group.find_problem()
        if trouble is Trouble.STOPPED and self.failure_of(group_id) is None:
            return None
        return None if trouble is Trouble.NO_MEMBER else trouble

    # --- opening groups ---------------------------------------------------------------------------

    def find(self, key: GroupKey) -> Driver | None:
        """Return the group that a message addresses, opening it from disk if necessary.

        Returns None if this node has no such group or cannot run it.
        """
        group = self.running.get(key.group_id)
        if group is None:
            group = self._open_for_message(key)
        return group if group is not None and group.key == key else None

    def _open_for_message(self, key: GroupKey) -> Driver | None:
        group_id = key.group_id
        if (
            self.is_stopping
            or group_id in self.opened
            or group_id in self._unusable
            or group_id in self.reserved
        ):
            return None
        found = self._storage.recovered.get(group_id)
        if (
            found is None
            or found.record is None
            or found.failure is not None
            or found.record.key != key
            or not (self.has_factory or found.record.class_name)
        ):
            return None
        try:
            return self.open(found)
        except Exception as error:  # noqa: BLE001  # fail only this group
            self._report(group_id, error)
            return None

    def open(self, found: RecoveredGroup) -> Driver:
        """Open a group from disk, with a state machine from the factory.

        Raises:
            ConfigError: there is no factory, it returned an invalid state machine, or the group's
                messages could be too large for the transport.
            GroupStoppedError: an earlier attempt to open the group failed, or the node is stopping.
            CorruptLogError: the group's log is corrupt.
            Exception: the factory raised, or the stored state is inconsistent.
        """
        group_id = found.group_id
        if group_id in self._unusable:
            raise GroupStoppedError(group_id, self._unusable[group_id])
        if found.failure is not None:
            raise found.failure
        if self.is_stopping:
            raise GroupStoppedError(group_id)
        with self.opening(group_id):
            self.check_frames(group_id, self.config)
            machine = self.make_machine(group_id)
            self.place(found, machine)
            group = self.start(found, machine, self.config)
        if self._nursery is not None and self.config.entry_bytes_max < self._allowed_before:
            self._nursery.start_soon(self._check_log, group)
        return group

    def check_frames(self, group_id: GroupId, config: GroupConfig) -> None:
        """Raise `ConfigError` unless the group's largest messages fit in a transport frame."""
        batch = config.append_bytes_max + config.append_entries_max * RECORD_HEADER_SIZE
        for size, what in (
            (config.entry_bytes_max, "entry_bytes_max"),
            (batch, "append_bytes_max, with the headers of append_entries_max entries,"),
        ):
            if size > self._payload_bytes_max:
                raise ConfigError(
                    f"{what} of group {group_id} is {size}, but the transport carries at most"
                    f" {self._payload_bytes_max} bytes: lower it, or raise frame_bytes_max on both"
                    " the transport and the server"
                )

    async def check_log(self, group_id: GroupId, config: GroupConfig) -> None:
        """If `entry_bytes_max` was lowered, check that the log has no larger entry (`check_limit`).

        A node whose own limit is unchanged may start even if other nodes allowed larger entries.
        """
        if config.entry_bytes_max < self._allowed_before:
            found = self._storage.recovered[group_id]
            if found.record is not None:
                log = self._storage.get_log_storage(group_id)
                await check_limit(found.record.key, found.durable, log, config)

    async def _check_log(self, group: Driver) -> None:
        try:
            await self.check_log(group.id, self.config)
        except RaftError as error:
            group.inbox.storage_failed(error)

    def preview_machine(self, group_id: GroupId) -> StateMachine:
        """Create a closed group's state machine, and keep it for the next `make_machine`."""
        machine = self._previewed[group_id] = self.make_machine(group_id)
        return machine

    def make_machine(self, group_id: GroupId) -> StateMachine:
        if group_id in self._previewed:
            return self._previewed.pop(group_id)
        if name := self.class_of(group_id):
            machine = self.find_class(group_id, name)()
            check_machine(group_id, machine)
            return machine
        if self._machine_factory is None:
            raise ConfigError(
                f"group {group_id} has no state machine: pass one to add_group, or a"
                " machine_factory to open_manager"
            )
        machine = self._machine_factory(group_id)
        check_machine(group_id, machine)
        return machine

    def find_class(self, group_id: GroupId, name: str) -> type[StateMachine]:
        """Return the class of a named group.

        Raises:
            ConfigError: the class is not registered on this node.
        """
        if name not in self.classes:
            raise ConfigError(
                f"group {group_id} is of class {name}, which this node does not have: add it to"
                " `objects` (in the configuration file, --objects or PlacementConfig) and restart"
                " the node"
            )
        return self.classes[name]

    def _report(self, group_id: GroupId, error: Exception) -> None:
        """Record and report that a group cannot be opened.

        It is not retried in this process, because every message would repeat the failure.
        """
        self._unusable[group_id] = error
        if self._host is not None:
            self._host.counters.groups_failed += 1
            self._host.announcer.announce(GroupFailed(group_id, error))

    # --- state machine files ----------------------------------------------------------------------

    def place(self, found: RecoveredGroup, machine: StateMachine) -> None:
        """Assign a `ReplicatedDatabase` its directory. Other state machines are left alone.

        Raises:
            ConfigError: no directory is available for it.
        """
        if isinstance(machine, ReplicatedDatabase):
            directory = self._storage.machine_directory(found.group_id)
            is_new = found.durable.outline.last_index == 0
            place_database(found.group_id, machine, directory, is_new=is_new)
            loop = trio.lowlevel.current_trio_token()
            machine._trioraft_on_alarm(partial(self._alarm, loop, found.group_id))

    def _alarm(self, loop: trio.lowlevel.TrioToken, group_id: GroupId) -> None:
        with suppress(trio.RunFinishedError):
            loop.run_sync_soon(self.on_failure, group_id, idempotent=True)

    async def remove_files(self, group_id: GroupId) -> None:
        """Delete a removed group's state machine files.

        Files left behind by a crash are deleted when a group with the same id is next created.
        """
        directory = self._storage.machine_directory(group_id)
        if directory is not None:
            await trio.to_thread.run_sync(partial(shutil.rmtree, directory, ignore_errors=True))

    # --- running ----------------------------------------------------------------------------------

    def start(self, found: RecoveredGroup, machine: StateMachine, config: GroupConfig) -> Driver:
        """Start a group that is on disk.

        Raises:
            GroupStoppedError: the node is stopping.
            RaftError: the stored state is inconsistent.
        """
        if self._host is None or self._nursery is None or self.is_stopping or found.record is None:
            raise GroupStoppedError(found.group_id)
        log = self._storage.get_log_storage(found.group_id)
        driver = Driver(
            found.record,
            found.durable,
            machine,
            log,
            config=config,
            host=self._host,
            tracing=self._tracing,
        )
        handle = RaftGroup(driver, self._guard)
        join_group(machine, LocalGroup(handle, driver, self._guard))
        self._versions.add(type(machine))
        self._host.counters.groups_touched += 1
        self._host.doubt(driver.id)  # it has no leader yet
        self.opened[driver.id] = self.running[driver.id] = driver
        self.handles[driver.id] = handle
        self._rejected.pop(driver.id, None)
        self._previewed.pop(driver.id, None)
        self.resumption.opened(driver.id)
        self.startup.opened(driver)
        self.checker.attach(driver)
        self.final_snapshots.add(driver)
        driver.start(self._nursery)
        return driver

    def forget(self, group: Driver | None, group_id: GroupId) -> None:
        """Forget a group that was removed from disk, unless its id has been reopened since."""
        self._unusable.pop(group_id, None)
        if group is not None and self.opened.get(group_id) is group:
            del self.opened[group_id], self.handles[group_id]
        if group_id not in self.opened:
            self._rejected.pop(group_id, None)
            self.startup.removed(group_id)
            self._previewed.pop(group_id, None)
            self.resumption.forget(group, group_id)
            self.final_snapshots.remove(group_id)


def classes_of(placement: PlacementConfig | None) -> dict[str, type[StateMachine]]:
    """Return the classes available for named groups, keyed by the name stored on disk."""
    if placement is None:
        return {}
    return {DIRECTORY_CLASS: Directory} | {each.__name__: each for each in placement.objects}


def check_machine(group_id: GroupId, machine: object) -> None:
    """Raise a `ConfigError` that names the group unless `machine` is a usable state machine."""
    if not isinstance(machine, StateMachine):
        raise ConfigError(
            f"the state machine of group {group_id} must be an instance of a StateMachine, not"
            f" {repr_of(machine)}"
        )
    check_flag(f"{type(machine).__name__}.blocking", machine.blocking)
    if not machine.blocking and defines(machine, "store_state"):
        raise ConfigError(
            f"the {type(machine).__name__} of group {group_id} needs `blocking = True`, because"
            " its store_state() would block the event loop"
        )
    check_replicated(group_id, machine)


class Openings:
    """Admits a limited batch of group openings per event loop pass.

    Opening a group takes a fraction of a millisecond. Thousands in one pass would delay node
    heartbeats. With only one per pass, a node busy with the first groups' elections would take
    minutes to open the rest.
    """

    AT_ONCE: Final = 32

    def __init__(self, ring: Callable[[], None]) -> None:
        self._ring, self._slots = ring, self.AT_ONCE
        self._waiting = trio.lowlevel.ParkingLot()

    async def wait(self) -> None:
        """Wait until the caller may open a group."""
        if self._slots:
            self._slots -= 1
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            self._ring()
            await self._waiting.park()

    def let_some_in(self) -> bool:
        """Admit the next batch of callers, and return whether more are waiting.

        Called once per pass while any are.
        """
        self._slots = self.AT_ONCE - len(self._waiting.unpark(count=self.AT_ONCE))
        return bool(self._waiting)

    def close(self) -> None:
        """Wake all callers, so that they notice that the node is stopping."""
        self._waiting.unpark_all()


PORTION_SECONDS = 0.005
"""The time budget for one batch of group starts."""


class PendingHeartbeatLines:
    """Queues node heartbeat lines for groups that are not running yet, and delivers them in order,
    a batch at a time.

    A line is one group's part of a node heartbeat. A restarted node can receive thousands in a
    single heartbeat. Starting all those groups and their state machines at once would delay its own
    heartbeats for longer than an election timeout.
    """

    def __init__(
        self, deliver: Callable[[NodeId, PulseLine], None], ring: Callable[[], None]
    ) -> None:
        """Create an empty queue.

        Args:
            deliver: passes a line to its group, starting the group if necessary.
            ring: schedules a call of `wake_some`.
        """
        self._deliver, self._ring = deliver, ring
        self._lines: deque[tuple[NodeId, PulseLine]] = deque()
        self._groups: set[GroupId] = set()

    def __contains__(self, group_id: GroupId) -> bool:
        """Return whether the group has queued lines, which later lines must not overtake."""
        return group_id in self._groups

    def put(self, peer: NodeId, line: PulseLine) -> None:
        self._lines.append((peer, line))
        self._groups.add(line.group.group_id)
        self._ring()

    def wake_some(self) -> bool:
        """Deliver lines for up to `PORTION_SECONDS`. Return whether there are more."""
        end = time.perf_counter() + PORTION_SECONDS
        while self._lines:
            self._deliver(*self._lines.popleft())
            if not self._lines:
                self._groups.clear()
            elif time.perf_counter() >= end:
                return True
        return False
