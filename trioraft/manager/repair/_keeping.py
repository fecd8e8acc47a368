"""``trioraft repair --keep``: gives all replicas one node's state, if no majority agrees.

The chosen node runs these steps (`keep_state`), and calls the other methods on the members:

1. The leader compares all replicas. A missing one might complete a majority, so all must take part.
2. Every member sets a copy of its state aside. No state is replaced before all copies exist,
   because the first replacement can create a majority, which repairs the rest automatically.
3. The chosen node becomes the leader, and compares again, since another operator may have been
   faster.
4. The others restore its snapshot, as diverged replicas do.

The choice is not stored, and holds only for that leader's term (`ReplicaRepair.adopt`). However the
steps are interrupted, each replica has its own state or the chosen one, so no other state gains a
majority. Terms also order the choices of concurrent operators.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from contextlib import closing, suppress
from typing import Any, Final

import trio

from ..._errors import (
    BusyError,
    ConfigError,
    RaftError,
    SnapshotError,
    UnknownMethodError,
    check_flag,
    check_seconds,
    checked_node,
    name_nodes,
)
from ..._types import GroupId, NodeId, Term
from ...group import driver_of
from ...wire import DIGEST_BYTES, DIGEST_NAME_BYTES_MAX, DIGESTS_MAX, BackupHead, GroupCopy
from .._parts import NodeParts
from ..admin._pending import has_exchange
from ._problems import label_of

_SECONDS_MAX: Final = 86_400

_COMPARISONS_MAX: Final = 4
"""A comparison is repeated if a replica has missed it, or the leader has changed."""


async def keep_state(
    parts: NodeParts, group_id: GroupId, is_confirmed: bool, seconds: float
) -> dict[str, Any]:
    """Give the other members this replica's state. Unless `is_confirmed`, only check that it can.

    Returns:
        The ``replaced`` nodes, those that are left ``without_copy``, the paths of the others'
        ``copies``, and the ``differing`` parts of the state as of the last comparison.

    Raises:
        ConfigError: a majority agrees, or this replica cannot be chosen. No state was replaced.
        RaftError: a step failed or took too long. Some replicas may have this one's state.
    """
    check_flag("is_confirmed", is_confirmed)
    check_seconds("seconds", seconds, 0, _SECONDS_MAX)
    parts.fence.check()
    group, me, label = parts.replicas.get(group_id), parts.node_id, label_of(parts, group_id)
    step = "comparing the replicas"
    with trio.move_on_after(seconds) as scope:
        found = await _find_dispute(parts, group_id)
        members = found["members"]
        if me not in group.status().voters:
            raise ConfigError(
                f"node {me} is not a voter of group {label}, so it cannot send its state: choose a"
                " voter"
            )
        result = {
            "replaced": [each for each in members if each != me],
            "without_copy": found["without_copy"],
            "copies": [],
            "differing": sorted(found["differing"]),
        }
        if not is_confirmed:
            return result
        step = "copying the states"
        paths = await _call_all(parts, members, "set-state-aside", group_id)
        result["copies"] = [{"node": n, "path": paths[n]} for n in members if paths[n]]
        step = f"making node {me} the leader"
        if not group.is_leader:
            await group.transfer_leadership(me)
        found = await _find_dispute(parts, group_id)
        if (found["leader"], found["members"]) != (me, members):
            raise BusyError(f"the leader or the members of group {label} have changed: try again")
        step = f"sending the state of node {me}"
        choice = me, found["term"], found["differing"], seconds
        await _call_all(parts, result["replaced"], "adopt-state", group_id, *choice)
    if scope.cancelled_caught:
        raise BusyError(
            f"the repair of group {label} was still {step} after {seconds:g} s, and has stopped:"
            " check `trioraft status`, or raise --timeout"
        )
    # This clears the status, or shows that the cause persists. The repair is done either way.
    result["differing"] = []
    with trio.move_on_at(scope.deadline), suppress(RaftError):
        result["differing"] = sorted((await _compare(parts, group_id))["differing"])
    return result


async def _find_dispute(parts: NodeParts, group_id: GroupId) -> dict[str, Any]:
    """Return the result of `_compare`, or raise `ConfigError` if a majority agrees."""
    found, label = await _compare(parts, group_id), label_of(parts, group_id)
    if found["agreeing"] == found["members"]:
        raise ConfigError(f"all replicas of group {label} agree, so there is nothing to repair")
    if found["agreeing"]:
        raise ConfigError(
            f"a majority of group {label} agrees ({name_nodes(found['agreeing'])}), so there is no"
            " choice: the other replicas get its state automatically"
        )
    return found


async def _compare(parts: NodeParts, group_id: GroupId) -> dict[str, Any]:
    """Return a result of `compare_replicas` on the leader that has a majority or all replicas."""
    driver, label = driver_of(parts.replicas.get(group_id)), label_of(parts, group_id)
    missing = set[NodeId]()
    for _ in range(_COMPARISONS_MAX):
        await driver.requests.wait_barrier()
        members = sorted(driver.core.configuration.members())
        # NB: on all members, so that one of an older release is found before anything changes.
        results = await _call_all(parts, members, "compare-replicas", group_id)
        found = max(results.values(), key=lambda each: each.get("term", 0))
        if found.get("agreeing") or found.get("compared") == members:
            without_copy = [each for each in members if not results[each]["can_copy"]]
            return {**found, "members": members, "without_copy": without_copy}
        missing = {*members} ^ {*found.get("compared", ())}
        await trio.sleep(parts.node.timing.heartbeat_interval / 1000)
    raise BusyError(
        f"the state of group {label} cannot be compared on {name_nodes(missing)}: see"
        " `trioraft status`, and try again when no replica is stopped, lagging or being repaired"
    )


async def _call_all(
    parts: NodeParts, node_ids: Collection[NodeId], method: str, *arguments: Any
) -> dict[NodeId, Any]:
    """Call one of `MEMBER_METHODS` on these nodes. A failure does not cancel the other calls."""
    results, errors = dict[NodeId, Any](), dict[NodeId, RaftError]()
    addresses = parts.book.addresses()

    async def call(node_id: NodeId) -> None:
        try:
            if node_id == parts.node_id:
                results[node_id] = await MEMBER_METHODS[method](parts, *arguments)
            elif node_id in addresses and parts.peers.is_live(node_id):
                async with parts.connect(node_id, addresses[node_id]) as link:
                    results[node_id] = await link.call(method, *arguments)
            else:
                errors[node_id] = BusyError(
                    f"node {node_id} is down, and every replica must take part: start it, or remove"
                    " it from the group"
                )
        except UnknownMethodError:
            errors[node_id] = ConfigError(
                f"node {node_id} runs a release without `repair --keep`: upgrade it first"
            )
        except RaftError as error:
            errors[node_id] = RaftError(f"the repair has stopped at node {node_id}: {error}")

    async with trio.open_nursery() as nursery:
        for node_id in node_ids:
            nursery.start_soon(call, node_id)
    if errors:
        raise errors[min(errors)]
    return results


# --- on each member -------------------------------------------------------------------------------


async def compare_replicas(parts: NodeParts, group_id: GroupId) -> dict[str, Any]:
    """Report whether this node can set a state aside. The leader also compares the replicas."""
    driver = driver_of(parts.replicas.get(group_id))
    if not driver.agreement.can_repair:
        raise SnapshotError(
            f"{type(driver.machine).__name__} needs digest(), snapshot() and restore() for a repair"
        )
    result: dict[str, Any] = {"can_copy": parts.repairs.files is not None}
    term = driver.core.term
    if (compared := await driver.agreement.compare_now()) is None:
        return result
    verdict, states = compared
    return result | {
        "leader": parts.node_id,
        "term": term,
        "compared": sorted(states),
        "agreeing": sorted(verdict.agreeing),
        "differing": {
            name: digest
            for name, digest in states.get(parts.node_id, {}).items()
            if name in verdict.disputed
        },
    }


async def set_state_aside(parts: NodeParts, group_id: GroupId) -> str | None:
    """Copy this replica's state to a backup file. Return its path, or None in a custom storage."""
    group, files = parts.replicas.get(group_id), parts.repairs.files
    driver = driver_of(group)
    # A state that was changed outside of a command differs from a snapshot at the same index.
    driver.taker.distrust(driver.core.snapshot)
    at = await group.snapshot()
    if files is None:
        return None
    now, class_name = parts.clock.cluster_time(parts.node_id), parts.hosting.class_of(group_id)
    head = BackupHead(parts.identity.cluster_id, parts.node_id, now, "chosen")
    with closing(await parts.storage.get_log_storage(group_id).snapshots.open(at)) as reader:
        is_exchanging = has_exchange(group.machine)
        copy = GroupCopy(
            group.key, at, reader.size, at, at.index, at.term, class_name, is_exchanging
        )
        return await files.copy(head, copy, reader)


async def adopt_state(
    parts: NodeParts,
    group_id: GroupId,
    leader: NodeId,
    term: Term,
    digests: dict[str, bytes],
    seconds: float,
) -> None:
    """Replace this replica's state with that of `leader`, if that still leads in `term`.

    Raises:
        BusyError: the replica has not restored that state.
    """
    check_seconds("seconds", seconds, 0, _SECONDS_MAX)
    if checked_node(leader) == parts.node_id or not _are_digests(digests):
        raise ConfigError("a state is adopted from another node, and with that node's digests")
    driver = driver_of(parts.replicas.get(group_id))
    with trio.move_on_after(seconds):
        if await driver.agreement.adopt(leader, term, digests):
            return
    raise BusyError(
        f"its replica did not restore the state of node {leader} while that was the leader: check"
        " `trioraft status`, and try again"
    )


def _are_digests(value: Any) -> bool:
    return (
        isinstance(value, dict)
        and len(value) <= DIGESTS_MAX
        and all(type(name) is str and len(name.encode()) <= DIGEST_NAME_BYTES_MAX for name in value)
        and all(type(each) is bytes and len(each) == DIGEST_BYTES for each in value.values())
    )


MEMBER_METHODS: Final[dict[str, Callable[..., Awaitable[Any]]]] = {
    "compare-replicas": compare_replicas,
    "set-state-aside": set_state_aside,
    "adopt-state": adopt_state,
}
