"""Decides what a client may do, by the name in its certificate.

A client that is restricted to groups learns nothing about the others: a group that it may not use
gets the same response whether or not it exists.
"""

from __future__ import annotations

from collections.abc import Mapping, Set as AbstractSet
from typing import Any, Final

from ..._errors import GroupNotFoundError, NotAllowedError
from ..._types import GroupId
from ...client import is_named, sharded_map_of
from .._config import Right, Rights
from .._parts import NodeParts

_READER: Final = Rights()


def covers(groups: AbstractSet[GroupId | str], target: GroupId | str | None) -> bool:
    """Whether a restriction includes a group. The name of a sharded map includes its groups."""
    return target in groups or (isinstance(target, str) and sharded_map_of(target) in groups)


class Access:
    """The rights of one node's clients."""

    def __init__(self, parts: NodeParts, clients: Mapping[str, Rights]) -> None:
        self._parts, self._clients = parts, clients

    def check(self, client: str, what: str, right: Right | None, group_id: Any) -> None:
        """Check a request for a group, or for the whole node if `group_id` is None.

        Raises:
            NotAllowedError: the client lacks the right, or is restricted to other groups.
            GroupNotFoundError: the group does not have one of the client's names, as far as this
                node knows. The client then tries another node, or looks the group up.
        """
        rights, node = self._clients.get(client, _READER), self._parts.node_id
        if right not in rights.may and (right is not None or not rights.may):
            raise NotAllowedError(
                f"client {client!r} has no right to {right or 'do anything'} on node {node}, which"
                f" {what} requires: grant it in `clients` of open_manager, or of the"
                " configuration file"
            )
        groups = rights.groups
        if groups is None or (right is None and group_id is None):
            return
        if type(group_id) is int and group_id in groups:
            return
        # NB: this excludes the directory's own id, whose label a named group could have too.
        if is_named(group_id) and any(type(each) is str for each in groups):
            # The local directory replica may lag, but an id never changes its name.
            if covers(groups, self._parts.directory.name_of(group_id)):
                return
            raise GroupNotFoundError(
                f"group {group_id} is not on node {node}, or {self.rejection(client)}"
            )
        raise self.rejection(client)

    def is_operator(self, client: str) -> bool:
        """Whether a client may see or operate the whole node."""
        rights = self._clients.get(client, _READER)
        return rights.groups is None and not rights.may.isdisjoint(("read", "operate"))

    def is_restricted(self, client: str) -> bool:
        """Whether a client may use only some groups."""
        return self._clients.get(client, _READER).groups is not None

    def check_lookup(self, client: str, target: Any) -> frozenset[GroupId | str] | None:
        """Check a lookup in the directory, by name or id.

        Returns: None if the client may see any result. Otherwise the result must be a group whose
        name or id is in the returned set.

        Raises:
            NotAllowedError: no result could be shown.
        """
        groups = self._clients.get(client, _READER).groups
        if groups is None or (type(target) in (int, str) and covers(groups, target)):
            return None
        if type(target) is str and any(map(is_named, groups)):
            return groups
        if is_named(target) and any(type(each) is str for each in groups):
            return groups
        raise self.rejection(client)

    def rejection(self, client: str) -> NotAllowedError:
        """Return the error for any group outside a client's restriction."""
        groups = self._clients.get(client, _READER).groups or ()
        ordered = sorted(groups, key=lambda each: (type(each) is str, each))
        allowed = ", ".join(map(repr, ordered)) or "none"
        node = self._parts.node_id
        return NotAllowedError(
            f"client {client!r} may only access these groups on node {node}: {allowed}"
        )
