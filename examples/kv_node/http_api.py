"""The HTTP API of the key-value store.

=====================================  =============================================================
``PUT    /groups/{group}/keys/{key}``  the body is the value; 200 with ``{"version", "index"}`` once
                                       a majority has it on disk
``GET    /groups/{group}/keys/{key}``  200 with the value, or 404; linearizable, or
                                       ``?level=follower`` or ``stale``
``DELETE /groups/{group}/keys/{key}``  204, or 404 if there was no such key
``GET    /groups/{group}/keys``        the contents of the *local* replica, for audits; paginated
                                       with ``?offset=0&limit=1000``
``GET    /status``                     this node and its replicas
``/groups/{group}`` and others         members, leaders, replicas: see `http_admin`
=====================================  =============================================================

Any member of a group serves its requests. The ``Raft-Leader`` response header names the leader, so
that clients can save a hop. Write a slash inside a key as ``%2F``.

Each request is one call of a replicated object. This module never retries, because the library
already waits for a leader and for capacity. A node responds with 503 or 504 only after
`CALL_SECONDS`, or while it is stopping. The status tells whether a retry is safe:

- 503 (with ``Retry-After``): the request did not reach any log, so a retry is safe.
- 504: the outcome is unknown, so a retry may apply the request twice.
- 410: like 504, and the local replica was removed, so use another node.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from kv_node.http_admin import AdminApi
from kv_node.http_responses import respond
from kv_node.http_server import Request, Response, error_response, json_response
from kv_node.http_status import node_json
from kv_node.store import KeyValueStore, Row
from trioraft import MultiRaftManager, RaftGroup

KEY_BYTES_MAX = 512
PAGE_KEYS_MAX = 5000
"""The page size limit, so that encoding a page does not delay other groups."""
CALL_SECONDS = 10.0
"""How long a request waits for its outcome before it fails with 504."""


@attrs.frozen
class KeyValueApi:
    """Turns HTTP requests into calls of the store."""

    node: MultiRaftManager

    async def handle(self, request: Request) -> Response:
        """Handle one request."""
        match request.path:
            case ("status",):
                return self._only_get(request, lambda: json_response(200, node_json(self.node)))
            case ("groups", group, "keys"):
                return self._only_get(request, lambda: self._local_keys(group, request.query))
            case ("groups", group, "keys", key):
                return await self._key(request, group, key)
            case ("groups", group):
                return await self._administer(request, group, "")
            case ("groups", group, "members" | "leader" | "snapshot" as what):
                return await self._administer(request, group, what)
        return error_response(
            404,
            "no-such-path",
            "unknown path; try /status, /groups/{group}/keys or /groups/{group}/keys/{key}",
        )

    async def _administer(self, request: Request, group_text: str, what: str) -> Response:
        group_id = _group_id(group_text)
        return (
            self._no_such_group(group_text)
            if group_id is None
            else await AdminApi(self.node).handle(request, group_id, what)
        )

    async def _key(self, request: Request, group_text: str, key: str) -> Response:
        verb = {"PUT": self.put_key, "GET": self.get_key, "DELETE": self.delete_key}.get(
            request.method
        )
        if verb is None:
            return error_response(
                405, "method", "allowed methods: GET, PUT, DELETE", ("allow", "GET, PUT, DELETE")
            )
        if not 0 < len(key.encode()) <= KEY_BYTES_MAX:
            return error_response(
                400,
                "bad-key",
                f"a key must have 1 to {KEY_BYTES_MAX} bytes; write a slash inside it as %2F",
            )
        group = self._find(group_text)
        if group is None or not self._is_member(group):
            return self._no_such_group(group_text)
        response = await respond(lambda: verb(group, key, request), CALL_SECONDS)
        if response.status >= 500 and not (
            self._find(group_text) is group and self._is_member(group)
        ):
            response = _removed(group_text, response)
        leader = group.status().leader
        return (
            response
            if leader is None
            else attrs.evolve(response, headers=(*response.headers, ("raft-leader", str(leader))))
        )

    def _is_member(self, group: RaftGroup) -> bool:
        """Return whether the local replica is a member. One that has not been added yet, or was
        removed, does not serve requests.
        """
        status = group.status()
        return self.node.node_id in status.replicas and not status.is_removed

    async def put_key(self, group: RaftGroup, key: str, request: Request) -> Response:
        """Set a key. Status 200 means that the write is committed and applied."""
        return json_response(200, await _store(group).put(key, request.body))

    async def get_key(self, group: RaftGroup, key: str, request: Request) -> Response:
        """Read a key. By default the read is linearizable."""
        store, level = _store(group), request.query.get("level", "linearizable")
        read = {
            "linearizable": store.get,
            "follower": store.get_from_follower,
            "stale": store.get_stale,
        }.get(level)
        if read is None:
            return error_response(
                400,
                "bad-level",
                f"level must be linearizable, follower or stale, not {level[:20]!r}",
            )
        found = await read(key)
        if found is None:
            return error_response(404, "no-such-key", "the group has no such key")
        row = Row(*found)
        return Response(
            200,
            row.value,
            headers=(("raft-version", str(row.version)), ("raft-index", str(row.log_index))),
        )

    async def delete_key(self, group: RaftGroup, key: str, _request: Request) -> Response:
        """Remove a key."""
        return (
            Response(204)
            if await _store(group).delete(key)
            else error_response(404, "no-such-key", "the group has no such key")
        )

    def _only_get(self, request: Request, build: Callable[[], Response]) -> Response:
        if request.method != "GET":
            return error_response(405, "method", "allowed methods: GET", ("allow", "GET"))
        return build()

    def _find(self, text: str) -> RaftGroup | None:
        group_id = _group_id(text)
        return None if group_id is None else self.node.groups.get(group_id)

    def _no_such_group(self, text: str) -> Response:
        groups = self.node.groups
        known = (
            f"there are {len(groups)}, from {min(groups)} to {max(groups)}"
            if groups
            else "this node has no groups"
        )
        return error_response(404, "no-such-group", f"no group {text[:20]!r} here; {known}")

    def _local_keys(self, group_text: str, query: Mapping[str, str]) -> Response:
        """Return a page of the local replica's keys, which may be stale. ``applied`` is its applied
        index.
        """
        group = self._find(group_text)
        if group is None:
            return self._no_such_group(group_text)
        store = _store(group).store
        offset, limit = query.get("offset", "0"), query.get("limit", str(PAGE_KEYS_MAX))
        if (
            not (offset.isdigit() and offset.isascii() and limit.isdigit() and limit.isascii())
            or len(offset) > 12
            or len(limit) > 12
        ):
            return error_response(400, "bad-page", "offset and limit must be integers >= 0")
        page = store.page(int(offset), min(int(limit), PAGE_KEYS_MAX))
        return json_response(
            200,
            {
                "group": group.id,
                "local": True,
                "index": store.index,
                "digest": store.digest,
                "applied": group.status().applied_index,
                "total": len(store.rows),
                "keys": [_row_json(key, row) for key, row in page],
            },
        )


def _removed(group_text: str, response: Response) -> Response:
    """Build the response for a replica that was removed during the request. It may have forwarded
    the request, so the outcome can be unknown.
    """
    if response.status == 503:
        return error_response(
            404,
            "no-such-group",
            f"group {group_text} was removed from this node, and nothing was done",
        )
    return error_response(
        410,
        "replica-removed",
        f"group {group_text} was removed from this node, and the outcome is unknown",
        may_be_applied=True,
    )


def _store(group: RaftGroup) -> KeyValueStore:
    store: KeyValueStore = group.machine
    return store


def _group_id(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdigit() and len(text) < 20 else None


def _row_json(key: str, row: Row) -> dict[str, Any]:
    named = {"key": key, "version": row.version, "index": row.log_index}
    try:
        return {**named, "value": row.value.decode()}
    except UnicodeDecodeError:
        return {**named, "value_base64": base64.b64encode(row.value).decode()}
