"""The service methods that describe a replicated object, upgrade it and set its quota."""

from __future__ import annotations

from typing import Any, Final

import trio

from ..._errors import ConfigError, OutcomeUnknownError
from ..._types import GroupId
from ...group import driver_of
from ...replicated import Replicated, calls_of, covers, fields_in_code, library_method
from ...wire import store_digest
from .._parts import NodeParts
from ._arguments import object_of, replica_of

_QUOTA_SECONDS: Final = 600.0
"""The timeout of a quota call. The first one measures the whole state."""


def describe_object(parts: NodeParts, group_id: GroupId) -> dict[str, Any]:
    """Return what a client needs to know before it can call the object of a group."""
    group = replica_of(parts, group_id)
    machine = object_of(group)
    if group.leader is None:  # the client sends no call until there is one
        driver_of(group).requests.seek_leader()
    addresses, exchange = parts.book.addresses(), calls_of(machine).state.exchange
    lock = exchange and exchange.transactions.locked()
    stores = {parts.identity.store_id, *map(parts.book.store_of, addresses)}
    return {
        "name": parts.directory.name_of(group_id),
        "stores": sorted(store_digest(store) for store in stores if store),
        "incarnation": group.key.incarnation,
        "class": type(machine).__name__,
        "version": machine.version_in_use,
        "feature_level": calls_of(machine).state.level,
        "is_strict": calls_of(machine).state.is_strict,
        "leader": group.leader,
        "trouble": None if group.leader is not None else group.explain(),
        "members": {node_id: addresses.get(node_id, "") for node_id in driver_of(group).members()},
        "entry_bytes_max": group.config.entry_bytes_max,
        "batch_bytes": driver_of(group).requests.batch_bytes(),
        "has_barrier": True,
        "lock": lock
        and {"key": lock.key, "coordinator": lock.coordinator, "awaited": lock.awaited},
    }


async def current_object(parts: NodeParts, group_id: GroupId) -> dict[str, Any]:
    """Like `describe_object`, after a read barrier."""
    await driver_of(replica_of(parts, group_id)).requests.wait_barrier()
    return describe_object(parts, group_id)


async def code_versions(parts: NodeParts, group_id: GroupId) -> dict[str, Any] | None:
    """Return the version in use, and the newest one in the code of each member, and whether an
    upgrade on this node would make the group strict. None: the group is not a replicated object.

    If commands take typed arguments, add their fields in this node's code, and whether an upgrade
    on this node would put any into use.
    """
    group = parts.replicas.get(group_id)
    if not isinstance(group.machine, Replicated):
        return None
    members = await driver_of(group).code_versions()
    found: dict[str, Any] = {"in_use": group.machine.version_in_use, "members": members}
    if own := fields_in_code(type(group.machine)):
        found |= {
            "fields": own,
            "lacks_fields": not covers(calls_of(group.machine).state.fields, own),
        }
    return found | {"lacks_strictness": True} if calls_of(group.machine).lacks_strictness else found


async def upgrade(parts: NodeParts, group_id: GroupId, force: bool = False) -> int:
    """Upgrade a group to the newest version in this node's code, and return the version in use."""
    group = parts.replicas.get(group_id)
    # This times out without a leader. The upgrade would keep waiting.
    await driver_of(group).requests.wait_barrier()
    return await object_of(group).upgrade(force=force)


async def _call_quota(name: str, parts: NodeParts, group_id: GroupId, *limit: Any) -> Any:
    """Call ``quota`` or ``set_quota`` of a group's object."""
    group = parts.replicas.get(group_id)
    method = library_method(object_of(group), name)
    if method is None:
        raise ConfigError(
            f"group {group_id} is a {type(group.machine).__name__}: only Map, Set, Queue and"
            " databases have quotas"
        )
    await driver_of(group).requests.wait_barrier()  # as in `upgrade`
    with trio.move_on_after(_QUOTA_SECONDS):
        return await method(*limit)
    raise OutcomeUnknownError(
        f"group {group_id} did not respond within {_QUOTA_SECONDS:g} s", advice="run this again"
    )


async def quota(parts: NodeParts, group_id: GroupId) -> Any:
    return await _call_quota("quota", parts, group_id)


async def set_quota(parts: NodeParts, group_id: GroupId, limit: int | None) -> None:
    await _call_quota("set_quota", parts, group_id, limit)
