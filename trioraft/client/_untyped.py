"""Describes a group to a client that does not have its class, such as the command line."""

from __future__ import annotations

from .._types import GroupId
from ._cluster import Cluster
from ._group import RemoteGroup
from ._letters import GroupLetters


def letters_of(cluster: Cluster, name_or_id: GroupId | str) -> GroupLetters:
    """Begin an operation on a group's dead letters, for a caller that shows warnings itself."""
    return GroupLetters(cluster._pool, name_or_id)


async def identify(cluster: Cluster, name_or_id: GroupId | str) -> tuple[GroupId, str]:
    """Return a group's id and the class name of its object. `Cluster.open` lists the errors."""
    group = RemoteGroup(cluster._pool, name_or_id, None)

    async def ask() -> tuple[GroupId, str]:
        route = await group.find()
        return group.id, (await route.connection.call("object", group.id))["class"]

    return await group.retry(ask)
