"""Looks up a named group in the group directory, which every node with placement replicates.

A response is *current* if the node confirmed it with the directory's leader. Only a current one can
show that a group does not exist. If no node has one, the newest directory replica is believed, so
that groups stay reachable while the directory has no quorum. That cannot lead to an unrelated
group, because an id is never reused and never changes its name.
"""

from __future__ import annotations

from typing import Any, Final

import attrs
import trio

from .._errors import (
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    NotLeaderError,
    RaftError,
    WireError,
    explain,
)
from .._types import GroupId
from ._placed import PlacedGroup
from ._pool import ConnectionPool, Link

CONFIRM_TIMEOUT: Final = 1.0
"""Seconds that a node tries to confirm a lookup before it responds from its own replica."""


@attrs.frozen
class _Response:
    group: PlacedGroup | None
    is_current: bool
    index: int
    """The applied index of the node's directory replica."""


async def locate(pool: ConnectionPool, target: GroupId | str) -> PlacedGroup | None:
    """Return the named group with this name or id, or None if there certainly is none.

    Raises:
        NotLeaderError: no node can tell at the moment.
        NotAllowedError: the client may not use this group.
        ConfigError: no node has placement enabled.
    """
    responses = list[_Response]()
    reasons = dict[str, RaftError]()

    async def ask(address: str, scope: trio.CancelScope) -> None:
        try:
            response = await _ask(await pool.connection(address), target)
        except RaftError as error:
            reasons[address] = error
            return
        responses.append(response)
        if response.is_current:
            scope.cancel()

    asked = 0
    for addresses in pool.directory_candidates():
        asked += len(addresses)
        with trio.move_on_after(pool.reach_timeout + CONFIRM_TIMEOUT) as scope:
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    nursery.start_soon(ask, address, scope)
        for response in responses:
            if response.is_current:
                return response.group
    if responses:
        newest = max(responses, key=lambda each: each.index)
        if newest.group is not None:
            return newest.group
    errors = [*reasons.values()]
    for error in errors:
        if isinstance(error, NotAllowedError):
            raise error
    if len(errors) == asked and all(isinstance(error, ConfigError) for error in errors):
        raise errors[0]
    texts = ["the group directory has no reachable leader"] if responses else map(explain, errors)
    why = "; ".join(dict.fromkeys(texts)) or "no node has responded"
    raise NotLeaderError(None, f"group {target!r} cannot be looked up: {why}")


async def _ask(link: Link, target: GroupId | str) -> _Response:
    try:
        response = await link.call("locate-group", target)
    except ConfigError:
        if type(target) is not str:
            raise
        # The node may be older. If it has no placement instead, this fails in the same way.
        try:
            return _Response(read_group(await link.call("find-group", target)), True, 0)
        except GroupNotFoundError:
            return _Response(None, True, 0)
    match response:
        case {"group": row, "is_current": bool(is_current), "index": int(index)}:
            return _Response(None if row is None else read_group(row), is_current, index)
    raise WireError("the node sent a malformed response to locate-group")


def read_group(row: dict[str, Any]) -> PlacedGroup:
    """Decode a node's description of a named group. A newer node may send more keys."""
    return PlacedGroup(
        id=row["id"],
        name=row["name"],
        class_name=row["class_name"],
        replicas=row["replicas"],
        nodes=tuple(row["nodes"]),
    )
