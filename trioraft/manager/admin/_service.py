"""The methods that clients can call on a node, and their access control.

`METHODS` lists each method with the right that it requires. To add one, write a function and add a
row. The function receives the manager and the client's arguments, which are decoded but not
validated. It must return a serializable value, and its errors are sent to the client.

Rights are assigned by the name in the client's certificate (`clients` of `open_manager`), and
default to ``read``. Without TLS, every client has all rights. `_access` has the checks.

Three more methods serve clients that cannot reach every node. ``relay`` calls a method on another
node, where it arrives as ``relayed`` with the client's name, and both nodes check the rights.
``ask`` is an `Ask` in the form of a method, so that it can be relayed.

In file order: the methods, their table, and `NodeService`, which dispatches requests.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, cast, get_args

import attrs
import trio

from ..._errors import (
    BusyError,
    ConfigError,
    EntryTooLargeError,
    GroupNotFoundError,
    NotAllowedError,
    NotLeaderError,
    NotReplicatedError,
    OutcomeUnknownError,
    RaftError,
    UnknownMethodError,
    check_flag,
    repr_of,
)
from ..._types import GroupId, GroupKey, Index, NodeId
from ...client import CONFIRM_TIMEOUT, PlacedGroup, Progress, check_target
from ...group import AppliedEntry, LocalGroup, RaftGroup, ReadLevel, driver_of
from ...replicated import Replicated, calls_of, check_call, library_method
from ...sessions import (
    OWNERS_LEVEL,
    QueryWaiter,
    Waiter,
    check_entry,
    command_of,
    encode_open,
    is_opening,
    with_owner,
)
from ...transport import Caller, Reply, SendPiece
from ...wire import Ask, RequestKind
from .._calling import Relay
from .._config import Right, Rights
from .._draining import drain
from .._parts import parts_of
from ..courier import deliver
from ..placement._decommission import groups_with
from ..placement._directory import DIRECTORY, Directory
from . import _doubts, _plans
from ._access import Access, covers
from ._backup import hold_deliveries, keep_pins, pin_snapshot, read_exchange, send_backup
from ._report import ROWS_MAX, group_rankings, group_report, group_rows, node_report

if TYPE_CHECKING:
    from .._manager import MultiRaftManager


NAMES_MAX: Final = 1000
"""The maximum page size of a list of named groups."""

_QUOTA_SECONDS: Final = 600.0
"""The timeout of a quota call. The first one measures the whole state."""

_BEHIND_MAX: Final = 0.25
"""Seconds that a read waits for a lagging replica. The wait is short, because the replica may be
partitioned and another one may be further ahead.
"""


def _groups(
    manager: MultiRaftManager, troubled: bool = False, after: GroupId = -1, count: int = ROWS_MAX
) -> list[dict[str, Any]]:
    if type(after) is not int or type(count) is not int or not 1 <= count <= ROWS_MAX:
        raise ConfigError(
            f"a page of groups has 1 to {ROWS_MAX} rows, and `after` must be a group id"
        )
    check_flag("troubled", troubled)
    return group_rows(manager, troubled=bool(troubled), after=after, count=count)


async def _transfer(
    manager: MultiRaftManager, group_id: GroupId, target: NodeId | None = None
) -> NodeId:
    return await manager.get_group(group_id).transfer_leadership(target)


async def _change_members(
    manager: MultiRaftManager,
    group_id: GroupId,
    voters: list[NodeId] | None,
    learners: list[NodeId] | None,
    addresses: dict[NodeId, str] | None = None,
) -> dict[str, Any]:
    """Change a group's membership. Return the new members and the configuration's index.

    Args:
        voters: None keeps the current voters.
        learners: None keeps the current learners, except those promoted to voters.
    """
    for value, kind in ((voters, list), (learners, list), (addresses, dict)):
        if not isinstance(value, kind | None):
            raise ConfigError(
                "voters and learners must be lists of node ids, and addresses a map from node ids"
            )
    group = manager.get_group(group_id)
    status, expect = group.status(), None
    if voters is None or learners is None:
        expect = status.configuration_index  # fail if the members that we keep have changed
        voters = sorted(status.voters) if voters is None else voters
        learners = sorted(status.learners - {*voters}) if learners is None else learners
    index = await group.change_membership(
        voters=voters, learners=learners, expect=expect, addresses=addresses
    )
    return {"voters": voters, "learners": learners, "configuration": index}


async def _snapshot(manager: MultiRaftManager, group_id: GroupId) -> list[int]:
    """Take a snapshot, and return the index and term of its last entry."""
    at = await manager.get_group(group_id).snapshot()
    return [at.index, at.term]


async def _forget_node(manager: MultiRaftManager, node_id: NodeId, force: bool = False) -> None:
    _check_node_id(node_id)
    await manager.forget_node(node_id, force=force)


async def _forget_store(manager: MultiRaftManager, node_id: NodeId, force: bool = False) -> None:
    _check_node_id(node_id)
    await manager.forget_store(node_id, force=force)


async def _create_group(
    manager: MultiRaftManager, name: str, class_name: str, replicas: int = 3
) -> dict[str, Any]:
    return _describe(await manager.create_group(name, class_name, replicas=replicas))


async def _find_group(manager: MultiRaftManager, name: str) -> dict[str, Any]:
    return _describe(await manager.find_group(name))


async def _locate_group(manager: MultiRaftManager, target: GroupId | str) -> dict[str, Any]:
    """Look up a named group by name or id, even if the directory has no quorum.

    Returns the ``group`` or None, whether the directory's leader confirmed that this
    ``is_current``, and the ``index`` that it reflects.
    """
    check_target(target)
    _ = manager.placement  # raises if this node has none
    replica, is_current = manager.get_group(DIRECTORY), False
    driver = driver_of(replica)
    with trio.move_on_after(CONFIRM_TIMEOUT), suppress(RaftError):
        await driver.retries.read(replica.read_barrier)
        is_current = True
    directory = cast(Directory, replica.machine)
    group_id = directory.names.get(target) if isinstance(target, str) else target
    group = _describe(directory.describe(group_id)) if group_id in directory.groups else None
    return {"group": group, "is_current": is_current, "index": driver.applier.applied_index}


async def _list_groups(
    manager: MultiRaftManager, after: str = "", count: int = NAMES_MAX
) -> list[dict[str, Any]]:
    """Return a page of named groups, sorted by name and starting after `after`."""
    if type(after) is not str or type(count) is not int or not 1 <= count <= NAMES_MAX:
        raise ConfigError(f"a page of names has 1 to {NAMES_MAX} rows, and `after` must be a name")
    groups = (group for group in await manager.list_groups() if group.name > after)
    return [_describe(group) for group in islice(groups, count)]


def _describe(group: PlacedGroup) -> dict[str, Any]:
    """Encode a named group as ``id``, ``name``, ``class_name``, ``replicas`` and ``nodes``."""
    return attrs.asdict(group) | {"nodes": list(group.nodes)}


async def _resize_group(manager: MultiRaftManager, name: str, replicas: int) -> None:
    await manager.resize_group(name, replicas=replicas)


async def _delete_group(manager: MultiRaftManager, name: str) -> None:
    await manager.delete_group(name)


async def _plan(manager: MultiRaftManager, without: list[NodeId]) -> list[dict[str, Any]]:
    return [attrs.asdict(move) for move in await manager.plan(without=_nodes(without))]


async def _rebalance(manager: MultiRaftManager, without: list[NodeId]) -> list[dict[str, Any]]:
    return [attrs.asdict(move) for move in await manager.rebalance(without=_nodes(without))]


async def _decommission(manager: MultiRaftManager, node_id: NodeId, force: bool = False) -> None:
    await manager.placement.decommissioner.begin(node_id, force)


async def _decommission_progress(manager: MultiRaftManager, node_id: NodeId) -> Progress:
    return await manager.placement.decommissioner.progress(node_id)


async def _cancel_decommission(manager: MultiRaftManager, node_id: NodeId) -> None:
    await manager.cancel_decommission(node_id)


async def _rebalance_progress(manager: MultiRaftManager) -> Progress:
    return await manager.placement.decommissioner.rebalance_progress()


def _groups_with(manager: MultiRaftManager, node_id: NodeId) -> list[GroupId]:
    _check_node_id(node_id)
    return groups_with(parts_of(manager), node_id)


def _nodes(nodes: Any) -> list[NodeId]:
    if not isinstance(nodes, list):
        raise ConfigError(f"nodes must be a list of node ids, not {repr_of(nodes)}")
    for node_id in nodes:
        _check_node_id(node_id)
    return nodes


def _check_node_id(node_id: Any) -> None:
    if type(node_id) is not int:
        raise ConfigError(f"a node id must be an integer, not {repr_of(node_id)}")


def _topology(manager: MultiRaftManager) -> dict[str, Any]:
    """Return the addresses of all nodes, and the ids of those that this node hears from."""
    nodes, peers = dict(manager.addresses), parts_of(manager).peers
    return {"nodes": nodes, "live": sorted({manager.node_id, *filter(peers.is_live, nodes)})}


# --- replicated objects ---------------------------------------------------------------------------


def _object(manager: MultiRaftManager, group_id: GroupId) -> dict[str, Any]:
    """Return what a client needs to know before it can call the object of a group."""
    group = manager.get_group(group_id)
    machine = _replicated(group)
    addresses = manager.addresses
    return {
        "incarnation": group.key.incarnation,
        "class": type(machine).__name__,
        "version": machine.version_in_use,
        "feature_level": calls_of(machine).level,
        "leader": group.leader,
        "trouble": None if group.leader is not None else group.explain(),
        "members": {node_id: addresses.get(node_id, "") for node_id in driver_of(group).members()},
        "entry_bytes_max": group.config.entry_bytes_max,
        "has_barrier": True,
    }


async def _current_object(manager: MultiRaftManager, group_id: GroupId) -> dict[str, Any]:
    """Like `_object`, after a read barrier."""
    await manager.get_group(group_id).read_barrier()
    return _object(manager, group_id)


def _replicated(group: RaftGroup) -> Replicated:
    if not isinstance(group.machine, Replicated):
        raise NotReplicatedError(
            f"clients cannot call group {group.id}: its state machine,"
            f" {type(group.machine).__name__}, is not a Replicated subclass"
        )
    return group.machine


async def _code_versions(manager: MultiRaftManager, group_id: GroupId) -> dict[str, Any] | None:
    """Return the version in use, and the newest one in the code of each member. None: the group is
    not a replicated object.
    """
    group = manager.get_group(group_id)
    if not isinstance(group.machine, Replicated):
        return None
    members = await driver_of(group).code_versions()
    return {"in_use": group.machine.version_in_use, "members": members}


async def _upgrade(manager: MultiRaftManager, group_id: GroupId, force: bool = False) -> int:
    """Upgrade a group to the newest version in this node's code, and return the version in use."""
    group = manager.get_group(group_id)
    await group.read_barrier()  # times out without a leader; the upgrade would keep waiting
    return await _replicated(group).upgrade(force=force)


async def _call_quota(name: str, manager: MultiRaftManager, group_id: GroupId, *limit: Any) -> Any:
    """Call ``quota`` or ``set_quota`` of a group's object."""
    group = manager.get_group(group_id)
    method = library_method(_replicated(group), name)
    if method is None:
        raise ConfigError(
            f"group {group_id} is a {type(group.machine).__name__}: only Map, Set, Queue and"
            " databases have quotas"
        )
    await group.read_barrier()  # as in `_upgrade`
    with trio.move_on_after(_QUOTA_SECONDS):
        return await method(*limit)
    raise OutcomeUnknownError(
        f"group {group_id} did not respond within {_QUOTA_SECONDS:g} s", advice="run this again"
    )


async def _quota(manager: MultiRaftManager, group_id: GroupId) -> Any:
    return await _call_quota("quota", manager, group_id)


async def _set_quota(manager: MultiRaftManager, group_id: GroupId, limit: int | None) -> None:
    await _call_quota("set_quota", manager, group_id, limit)


async def _read(
    manager: MultiRaftManager, group_id: GroupId, question: Any, level: ReadLevel, after: Index = 0
) -> list[Any]:
    """Run a query through the local replica, which forwards it if necessary.

    Returns the result and, for a ``stale`` read, the applied index that it reflects.

    Args:
        after: an index that the client has already seen. The result never reflects an older state.
    """
    group = manager.get_group(group_id)
    _replicated(group)
    if level != "stale":
        return [await group.read(question, level=level), 0]
    await _catch_up(manager, group_id, after)
    found = await group.read(question, level="stale")
    return [found.value, found.applied_index]


async def _catch_up(manager: MultiRaftManager, group_id: GroupId, after: Index) -> None:
    if after:
        with trio.move_on_after(_BEHIND_MAX) as waiting:
            await _wait_applied(manager, group_id, after)
        if waiting.cancelled_caught:
            text = f"node {manager.node_id} has not applied entry {after} of group {group_id} yet"
            raise BusyError(f"{text}: try another member")


async def _wait(
    manager: MultiRaftManager,
    group_id: GroupId,
    question: Any,
    level: ReadLevel,
    after: Index,
    incarnation: int,
) -> list[Any]:
    """Run one round of a query that raises `NotYet`. Return its last outcome, and the applied index
    that it reflects. The arguments are those of `_read` and `_wait_applied`.
    """
    if type(question) is not list or [*map(type, question)] != [str, dict]:
        raise ConfigError(f"a query must be [name, arguments], not {repr_of(question)}")
    if level not in get_args(ReadLevel):
        raise ConfigError(f"{repr_of(level)} is not a read level")
    _check_index(after)
    group = _group_of(manager, group_id, incarnation)
    local = cast(LocalGroup, calls_of(_replicated(group)).group)
    try:
        await (_catch_up(manager, group_id, after) if level == "stale" else group.read_barrier())
        attempt = await local.wait_here(question)
    except BusyError as error:  # to the client, that would mean too many waiters, and is final
        raise NotLeaderError(None, str(error)) from error
    if attempt is None:
        text = f"node {manager.node_id} is not following a leader of group {group_id}"
        raise NotLeaderError(None, text)
    return [attempt.answer, attempt.applied_index]


async def _wait_applied(
    manager: MultiRaftManager, group_id: GroupId, index: Index, incarnation: int | None = None
) -> Index:
    """Wait until `index` is applied here, and return the applied index.

    Args:
        incarnation: the group incarnation that the index refers to; by default, the local one.
    """
    _check_index(index)
    return await _group_of(manager, group_id, incarnation).wait_applied(index)


async def _tail(
    manager: MultiRaftManager, group_id: GroupId, after: Index, incarnation: int | None = None
) -> list[list[Any]]:
    """Wait for entries after `after`, and return a batch.

    Each row is ``[index, term, command]``, with None for an entry without a command, or ``[index,
    term]`` for a `Reset`.

    Args:
        incarnation: as for `_wait_applied`.
    """
    _check_index(after)
    group = _group_of(manager, group_id, incarnation)
    codec = _replicated(group).codec
    tail = group.tail(after + 1)
    rows: list[list[Any]] = []
    for entry in [await anext(tail), *tail.take_ready()]:
        if not isinstance(entry, AppliedEntry):
            rows.append([entry.snapshot.index, entry.snapshot.term])
        elif entry.has_command and codec is not None:
            rows.append([entry.index, entry.term, codec.encode(entry.command)])
        else:
            rows.append([entry.index, entry.term, None])
    return rows


def _group_of(manager: MultiRaftManager, group_id: GroupId, incarnation: int | None) -> RaftGroup:
    group = manager.get_group(group_id)
    if not isinstance(incarnation, int | None):
        raise ConfigError(f"an incarnation must be an integer, not {repr_of(incarnation)}")
    if incarnation not in {None, group.key.incarnation}:
        raise _recreated_error(manager, group, GroupKey(group_id, incarnation or 0))
    return group


def _recreated_error(manager: MultiRaftManager, group: RaftGroup, wanted: GroupKey) -> RaftError:
    return GroupNotFoundError(
        f"group {group.id} was re-created: node {manager.node_id} has {group.key}, not {wanted}"
    )


def _check_index(index: Any) -> None:
    if type(index) is not int or index < 0:
        raise ConfigError(f"a log index must be a non-negative integer, not {repr_of(index)}")


@attrs.frozen
class Method:
    """A row of `METHODS`."""

    run: Callable[..., Any]
    """A sync or async function. It receives the manager, a chunk sender if this is a stream, and
    the client's arguments.
    """
    right: Right | None
    """The required right. None accepts any right."""
    of_group: bool = False
    """Whether the first argument is a group id. Other methods are denied to clients that are
    restricted to groups, unless `right` is None.
    """
    is_stream: bool = False
    is_lookup: bool = False
    """Whether it looks up the named group in its first argument, which the client must have access
    to.
    """
    is_for_nodes: bool = False
    """Whether only nodes may call it, and only directly."""

    @cached_property
    def signature(self) -> inspect.Signature:
        return inspect.signature(self.run)


METHODS: Final[dict[str, Method]] = {
    "status": Method(node_report, "read"),
    "groups": Method(_groups, "read"),
    "group-rankings": Method(group_rankings, "read"),
    "group": Method(group_report, "read", of_group=True),
    "transfer": Method(_transfer, "operate", of_group=True),
    "change-members": Method(_change_members, "operate", of_group=True),
    "snapshot": Method(_snapshot, "operate", of_group=True),
    "mark-ready": Method(lambda manager: manager.mark_ready(), "operate"),
    "admit": Method(lambda manager, node: manager.admit(node), "operate"),
    "cancel-admission": Method(lambda manager, node: manager.cancel_admission(node), "operate"),
    "waiting-nodes": Method(lambda manager: dict(manager.waiting_nodes), "read"),
    "forget-node": Method(_forget_node, "operate"),
    "forget-store": Method(_forget_store, "operate"),
    "create-group": Method(_create_group, "operate"),
    "find-group": Method(_find_group, None, is_lookup=True),
    "locate-group": Method(_locate_group, None, is_lookup=True),
    "list-groups": Method(_list_groups, "read"),
    "resize-group": Method(_resize_group, "operate"),
    "delete-group": Method(_delete_group, "operate"),
    "plan": Method(_plan, "read"),
    "rebalance": Method(_rebalance, "operate"),
    "rebalance-progress": Method(_rebalance_progress, "read"),
    "decommission": Method(_decommission, "operate"),
    "decommission-progress": Method(_decommission_progress, "read"),
    "cancel-decommission": Method(_cancel_decommission, "operate"),
    "groups-with": Method(_groups_with, "read"),
    "backup": Method(send_backup, "operate", of_group=True, is_stream=True),
    "backup-read": Method(read_exchange, "operate", of_group=True),
    "backup-hold": Method(hold_deliveries, "operate", of_group=True),
    "backup-pin": Method(pin_snapshot, "operate", of_group=True),
    "backup-keep": Method(keep_pins, "operate"),
    "nodes": Method(lambda manager: dict(manager.addresses), None),
    "topology": Method(_topology, None),
    "object": Method(_object, None, of_group=True),
    "current-object": Method(_current_object, None, of_group=True),
    "code-versions": Method(_code_versions, None, of_group=True),
    "upgrade": Method(_upgrade, "operate", of_group=True),
    "quota": Method(_quota, "read", of_group=True),
    "set-quota": Method(_set_quota, "operate", of_group=True),
    "pending-groups": Method(_doubts.pending_groups, "read"),
    "channel-ends": Method(_doubts.list_channel_ends, "read"),
    "find-transaction": Method(_doubts.find_transaction, "read"),
    "transaction-state": Method(_doubts.transaction_state, "read", of_group=True),
    "accepted-position": Method(_doubts.accepted_position, "read", of_group=True),
    "channel-state": Method(_doubts.channel_state, "read", of_group=True),
    "settle": Method(_doubts.settle, "operate", of_group=True),
    "close-channel": Method(_doubts.close_channel, "operate", of_group=True),
    "read": Method(_read, "query", of_group=True),
    "wait": Method(_wait, "query", of_group=True),
    "wait-applied": Method(_wait_applied, "query", of_group=True),
    "tail": Method(_tail, "query", of_group=True),
    "deliver": Method(deliver, "operate", of_group=True, is_for_nodes=True),
    "drain": Method(drain, "operate", of_group=True, is_for_nodes=True),
}

_REPORTS: Final = frozenset({"status", "groups", "nodes", "backup-keep"})
"""The methods that can be relayed although they are not about one group."""

_REQUEST_RIGHTS: Final[dict[RequestKind, Right]] = {
    RequestKind.SESSION: "command",
    RequestKind.QUERY: "query",
}
"""The group requests that clients may send, and the right that each requires."""


def _read_ask(arguments: Sequence[Any]) -> Ask:
    match arguments:
        case [int(group_id), int(incarnation), int(kind), bytes(payload)] if (
            kind in _REQUEST_RIGHTS
        ):
            return Ask(0, GroupKey(group_id, incarnation), RequestKind(kind), payload)
    raise ConfigError("'ask' takes a group id, an incarnation, a request code and a payload")


class NodeService:
    """Implements `Service`: checks a client's rights and dispatches its requests."""

    def __init__(self, manager: MultiRaftManager, clients: Mapping[str, Rights]) -> None:
        self._manager, self._access = manager, Access(manager, clients)
        self._relay: Relay | None = None

    def is_operator(self, client: str) -> bool:
        """Whether the client with this name may use the reserved connections."""
        return self._access.is_operator(client)

    async def call(
        self, caller: Caller, method: str, arguments: Sequence[Any], send: SendPiece | None
    ) -> Any:
        """See `Service.call`."""
        if method == "join":  # the only method for nodes that are not admitted
            request = arguments[0] if arguments else None
            return await parts_of(self._manager).join_requests.handle(caller, request)
        if caller.node_id is not None:
            parts_of(self._manager).join_requests.check_member(caller.node_id)
        match method, arguments:
            case "relay", [int(node_id), str(method), *rest]:
                return await self._call_other(caller, node_id, method, rest, send)
            case "relayed", [str(name), str(method), *rest] if not method.startswith("relay"):
                if caller.name is not None:
                    raise NotAllowedError("only a node may call in the name of a client")
                caller, arguments = attrs.evolve(caller, name=name), rest
            case "relay" | "relayed", _:
                raise ConfigError(f"{method!r} does not take these arguments")
        if method == "ask":
            return await self._ask_and_wait(caller, _read_ask(arguments))
        found = self._permitted(caller, method, arguments)
        if found.is_stream is (send is None):
            right = "Connection.stream" if found.is_stream else "Connection.call"
            raise ConfigError(f"{method!r} must be called with {right}")
        if caller.name is not None and method in ("read", "wait") and len(arguments) > 1:
            question = _plans.own_question(caller.name, arguments[1])
            arguments = [arguments[0], question, *arguments[2:]]
        given = [self._manager, *((send,) if send else ()), *arguments]
        try:
            found.signature.bind(*given)
        except TypeError as error:
            raise ConfigError(f"{method!r} does not take these arguments: {error}") from None
        await trio.lowlevel.checkpoint()
        if found.of_group:
            self._check_group(arguments[0])
        if found.is_lookup and caller.name is not None:
            return await self._look_up(caller.name, partial(found.run, *given), arguments[0])
        result = found.run(*given)
        if method == "tail" and caller.name is not None and self._access.is_restricted(caller.name):
            return [_plans.without_other_groups(row, arguments[0]) for row in await result]
        return await result if inspect.isawaitable(result) else result

    def _permitted(self, caller: Caller, method: str, arguments: Sequence[Any]) -> Method:
        """Return a method, if it exists and the client may call it."""
        found = METHODS.get(method)
        if found is None:
            raise UnknownMethodError(
                f"node {self._manager.node_id} knows no method {method!r}: is its version older"
                " than that of the caller?",
                method,
            )
        if caller.name is not None:
            if found.is_for_nodes:
                raise NotAllowedError(f"only a node may call {method!r}")
            group_id = arguments[0] if found.of_group and arguments else None
            # An outcome is the result of the client's own command.
            is_own = method == "wait" and len(arguments) > 1 and _plans.is_for_outcome(arguments[1])
            right = "command" if is_own else found.right
            self._access.check(caller.name, repr(method), right, group_id)
        return found

    async def _call_other(
        self,
        caller: Caller,
        node_id: NodeId,
        method: str,
        arguments: Sequence[Any],
        send: SendPiece | None,
    ) -> Any:
        """Check a request as if it were for this node, and pass it on to another."""
        if self._relay is None:
            self._relay = Relay(parts_of(self._manager), self)
        run = partial(self._relay.call, caller.name, node_id, method, arguments, send)
        if method == "ask":
            self._check_ask(caller, _read_ask(arguments))
            return await run()
        found = self._permitted(caller, method, arguments)
        is_about_group = arguments and (found.of_group or found.is_lookup)
        if found.is_for_nodes or not (method in _REPORTS or is_about_group):
            raise ConfigError(f"{method!r} cannot be relayed: connect to node {node_id}")
        if found.is_lookup and caller.name is not None:
            return await self._look_up(caller.name, run, arguments[0])
        return await run()

    async def _ask_and_wait(self, caller: Caller, request: Ask) -> Any:
        is_query = request.kind is RequestKind.QUERY
        waiter = (QueryWaiter if is_query else Waiter)(trio.current_time())
        self.ask(caller, request, waiter)
        try:
            return await waiter.wait()
        except trio.Cancelled:
            if isinstance(waiter, QueryWaiter) and waiter.on_leave is not None:
                waiter.on_leave()
            raise

    async def _look_up(self, client: str, run: Callable[[], Awaitable[Any]], target: Any) -> Any:
        """Run ``find-group`` or ``locate-group``, and hide groups that the client may not use."""
        allowed = self._access.check_lookup(client, target)
        if allowed is None:
            return await run()
        try:
            result = await run()
        except GroupNotFoundError:
            raise self._access.rejection(client) from None
        group = result.get("group", result)
        if group is not None and (group["id"] in allowed or covers(allowed, group["name"])):
            return result
        if result.get("is_current", True):
            raise self._access.rejection(client)
        return result | {"group": None}

    def ask(self, caller: Caller, request: Ask, reply: Reply) -> None:
        """See `Service.ask`."""
        try:
            group, payload = self._find(caller, request)
        except Exception as error:  # noqa: BLE001  # the user's factory may raise anything
            reply.fail(error)
        else:
            driver_of(group).submit(request.kind, payload, reply)

    def _check_ask(self, caller: Caller, request: Ask) -> None:
        """Check that the client may send a request of this kind to its group."""
        key, kind = request.group, request.kind
        if caller.node_id is not None:
            parts_of(self._manager).join_requests.check_member(caller.node_id)
        right = _REQUEST_RIGHTS.get(kind)
        if right is None:
            raise ConfigError(f"a client cannot send a group a {kind.name} request")
        if caller.name is not None:
            # NB: a directory command can delete any group.
            needed: Right = "operate" if key.group_id == DIRECTORY else right
            self._access.check(caller.name, f"this {right}", needed, key.group_id)
            if kind is RequestKind.SESSION:
                check_entry(request.payload)
                if (command := command_of(request.payload)) is not None:
                    for needed, group_id in _plans.rights_for(command):
                        self._access.check(caller.name, "this transaction", needed, group_id)

    def _find(self, caller: Caller, request: Ask) -> tuple[RaftGroup, bytes]:
        """Validate a request, and return its group and the payload to submit."""
        self._check_ask(caller, request)
        key, kind, payload = request.group, request.kind, request.payload
        group = self._manager.get_group(key.group_id)
        machine = _replicated(group)
        if group.key != key:
            raise _recreated_error(self._manager, group, key)
        if kind is not RequestKind.SESSION:
            if caller.name is not None:
                payload = _plans.own_encoded_question(caller.name, payload)
            return group, payload
        check_entry(payload)  # a client must not name an owner itself
        if is_opening(payload):
            # NB: use the group's own limit. A client's value could evict other clients' sessions,
            # or disable eviction.
            payload = encode_open(group.config.sessions_max)
        elif (command := command_of(payload)) is not None:
            if len(command) > group.config.entry_bytes_max:
                raise EntryTooLargeError(
                    f"the command has {len(command)} bytes; entry_bytes_max of group {group.id} is"
                    f" {group.config.entry_bytes_max}"
                )
            # NB: an unknown command would stop every replica.
            announced = partial(parts_of(self._manager).node.versions.announced, driver_of(group))
            if (name := check_call(machine, command, announced)) and caller.name is not None:
                self._access.check(caller.name, f"{name}()", "operate", key.group_id)
            own = command if caller.name is None else _plans.own_command(caller.name, command)
            if own is not command:
                payload = payload.removesuffix(command) + own
        if caller.name is not None and driver_of(group).leader_supports(OWNERS_LEVEL):
            payload = with_owner(caller.name, payload)
        return group, payload

    def _check_group(self, group_id: Any) -> None:
        if type(group_id) is not int:
            raise ConfigError(f"a group id must be an integer, not {repr_of(group_id)}")
        found = parts_of(self._manager).storage.recovered.get(group_id)
        if found is None or found.tombstone is not None:
            raise GroupNotFoundError(
                f"group {group_id} is not on node {self._manager.node_id}: run `trioraft groups`"
                " to list its groups"
            )
