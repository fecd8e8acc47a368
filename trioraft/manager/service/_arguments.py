"""Checks of the arguments that several families of methods take."""

from __future__ import annotations

from typing import Any

from ..._errors import (
    ConfigError,
    GroupNotFoundError,
    GroupStoppedError,
    NotReplicatedError,
    RaftError,
    StorageError,
    repr_of,
)
from ..._types import GroupId, GroupKey
from ...group import RaftGroup, driver_of
from ...replicated import Replicated
from .._parts import NodeParts


def check_node_id(node_id: Any) -> None:
    if type(node_id) is not int:
        raise ConfigError(f"a node id must be an integer, not {repr_of(node_id)}")


def check_index(index: Any) -> None:
    if type(index) is not int or index < 0:
        raise ConfigError(f"a log index must be a non-negative integer, not {repr_of(index)}")


def object_of(group: RaftGroup) -> Replicated:
    if not isinstance(group.machine, Replicated):
        raise NotReplicatedError(
            f"clients cannot call group {group.id}: its state machine,"
            f" {type(group.machine).__name__}, is not a Replicated subclass"
        )
    return group.machine


def check_running(group: RaftGroup) -> None:
    """Reject a request that may start a task of the replica, if its nursery has closed."""
    if (driver := driver_of(group)).leadership.has_stopped:
        raise driver.stopped_error()


def replica_of(parts: NodeParts, group_id: GroupId) -> RaftGroup:
    """Return the local replica. If it is unreadable, the error makes a client try another node."""
    try:
        return parts.replicas.get(group_id)
    except StorageError as error:
        raise GroupStoppedError(group_id, error) from error


def group_of(parts: NodeParts, group_id: GroupId, incarnation: int | None) -> RaftGroup:
    group = replica_of(parts, group_id)
    if not isinstance(incarnation, int | None):
        raise ConfigError(f"an incarnation must be an integer, not {repr_of(incarnation)}")
    if incarnation not in {None, group.key.incarnation}:
        raise recreated_error(parts, group, GroupKey(group_id, incarnation or 0))
    return group


def recreated_error(parts: NodeParts, group: RaftGroup, wanted: GroupKey) -> RaftError:
    return GroupNotFoundError(
        f"group {group.id} was re-created: node {parts.node_id} has {group.key}, not {wanted}"
    )
