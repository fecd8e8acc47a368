"""The admin routes of the HTTP API, which manage replicas, members and leaders.

===================================  ===============================================================
``GET    /groups/{group}``           the status of the local replica
``PUT    /groups/{group}``           create a local replica: ``{"join": true}`` joins an existing
                                     group, and ``{"members": [1, 2, 3]}`` on each of those nodes
                                     bootstraps one; add ``"incarnation"`` to re-create a group
``DELETE /groups/{group}``           delete the local replica; ``?force=1`` even if it is a voter
``PUT    /groups/{group}/members``   ``{"voters": [1, 2, 4], "learners": [], "expect": 17}``; 200
                                     with ``{"configuration"}``
``PUT    /groups/{group}/leader``    ``{"target": 2}``, or null for any voter; 200 with
                                     ``{"leader"}``
``POST   /groups/{group}/snapshot``  take a snapshot on this node; 200 with ``{"index"}``
===================================  ===============================================================

Any member accepts membership and leader changes. Status 409 means rejected, with the library's
reason code in ``kind``. For 503 and 504, see `http_api`.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

import attrs

from kv_node.http_responses import respond
from kv_node.http_server import Request, Response, error_response, json_response
from kv_node.http_status import replica_json
from trioraft import ConfigError, GroupNotFoundError, MultiRaftManager, RaftGroup

ADMIN_SECONDS = 30.0
"""The timeout of an admin request. It is long because a new voter must catch up first, and may be
unreachable for a while.
"""


@attrs.frozen
class AdminApi:
    """Handles the admin routes."""

    node: MultiRaftManager

    async def handle(self, request: Request, group_id: int, what: str) -> Response:
        """Handle one request. `what` is the path segment after the group id, or empty."""
        operations: dict[str, dict[str, Callable[[Request, int], Awaitable[Response]]]] = {
            "": {"GET": self._status, "PUT": self._add, "DELETE": self._remove},
            "members": {"PUT": self._change},
            "leader": {"PUT": self._transfer},
            "snapshot": {"POST": self._snapshot},
        }
        operation = operations[what].get(request.method)
        if operation is None:
            methods = ", ".join(operations[what])
            return error_response(405, "method", f"allowed methods: {methods}", ("allow", methods))
        return await respond(lambda: operation(request, group_id), ADMIN_SECONDS)

    async def _status(self, _request: Request, group_id: int) -> Response:
        return json_response(200, replica_json(self._group(group_id)))

    async def _add(self, request: Request, group_id: int) -> Response:
        given = _read(request, join=False, members=[], incarnation=1)
        if type(given["join"]) is not bool:
            raise ConfigError(f"join must be true or false, not {given['join']!r}")
        members = _node_ids(given, "members")
        group = await self.node.add_group(
            group_id, members=members, join=given["join"], incarnation=given["incarnation"]
        )
        return json_response(200, replica_json(group))

    async def _remove(self, request: Request, group_id: int) -> Response:
        await self.node.remove_group(group_id, force=request.query.get("force") == "1")
        return Response(204)

    async def _change(self, request: Request, group_id: int) -> Response:
        given = _read(request, voters=[], learners=[], expect=None)
        voters, learners = _node_ids(given, "voters"), _node_ids(given, "learners")
        index = await self._group(group_id).change_membership(
            voters=voters, learners=learners, expect=given["expect"]
        )
        return json_response(200, {"configuration": index})

    async def _transfer(self, request: Request, group_id: int) -> Response:
        given = _read(request, target=None)
        return json_response(
            200, {"leader": await self._group(group_id).transfer_leadership(given["target"])}
        )

    async def _snapshot(self, _request: Request, group_id: int) -> Response:
        return json_response(200, {"index": (await self._group(group_id).snapshot()).index})

    def _group(self, group_id: int) -> RaftGroup:
        group = self.node.groups.get(group_id)
        if group is None:
            raise GroupNotFoundError(f"group {group_id} is not on node {self.node.node_id}")
        return group


def _read(request: Request, **defaults: Any) -> dict[str, Any]:
    """Parse the body as a JSON object. `defaults` lists the allowed fields."""
    try:
        given = json.loads(request.body or b"{}")
    except ValueError as error:
        raise ConfigError(f"the body is not valid JSON: {error}") from error
    if not isinstance(given, dict) or not given.keys() <= defaults.keys():
        raise ConfigError(f"the body must be a JSON object; allowed fields: {', '.join(defaults)}")
    return defaults | given


def _node_ids(given: dict[str, Any], name: str) -> set[int]:
    value = given[name]
    if not isinstance(value, list) or any(type(node_id) is not int for node_id in value):
        raise ConfigError(f"{name} must be a list of node ids, not {value!r}")
    return set(value)
