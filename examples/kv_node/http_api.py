"""The key-value store over HTTP, for curl and for the launcher's clients.

=====================================  =============================================================
``PUT    /groups/{group}/keys/{key}``  the body is the value; 200 with ``{"version", "index"}`` once
                                       a majority has it on disk
``GET    /groups/{group}/keys/{key}``  200 with the value, or 404; linearizable, or
                                       ``?level=follower`` or ``stale``
``DELETE /groups/{group}/keys/{key}``  204, or 404 if there was no such key
``GET    /groups/{group}/keys``        what *this replica* holds now, page by page, for checks:
                                       ``?offset=0&limit=1000``
``GET    /status``                     this node and its replicas
``/groups/{group}`` and others         members, leaders, replicas: see `http_admin`
=====================================  =============================================================

Any node that has a replica serves any request, wherever the leader of the group is. The header
``Raft-Leader`` names the leader, to save a hop next time. A slash inside a key is written ``%2F``.

A request is a call of a replicated object, and nothing here tries it again: the library waits for a
leader, and for room. So a running node answers 503 or 504 only if it has waited for `CALL_SECONDS`,
or is stopping. The answer says whether a retry may do something twice:

- 503 (with ``Retry-After``): the request is in no log, so send it again.
- 504: its outcome is not known; a retry may do it a second time.
- 410: as 504, and this node's replica was removed meanwhile, so ask another node.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from kv_node.http_admin import AdminApi
from kv_node.http_responses import answer
from kv_node.http_server import Request, Response, error_response, json_response
from kv_node.http_status import node_json
from kv_node.store import KeyValueStore, Row
from trioraft import MultiRaftManager, RaftGroup

KEY_BYTES_MAX = 512
PAGE_KEYS_MAX = 5000
"""Keys in one page: as many as can be written out at once without delaying the other groups."""
CALL_SECONDS = 10.0
"""How long a request waits for its outcome before the answer is 504."""


@attrs.frozen
class KeyValueApi:
    """Turns requests into commands, and results into answers."""

    node: MultiRaftManager

    async def handle(self, request: Request) -> Response:
        """Answer one request."""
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
            "there are /status, /groups/{group}/keys, /groups/{group}/keys/{key} and some more",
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
                405, "method", "a key takes GET, PUT and DELETE", ("allow", "GET, PUT, DELETE")
            )
        if not 0 < len(key.encode()) <= KEY_BYTES_MAX:
            return error_response(
                400,
                "bad-key",
                f"a key has from 1 to {KEY_BYTES_MAX} bytes; a slash inside it is written %2F",
            )
        group = self._find(group_text)
        if group is None or not self._is_member(group):
            return self._no_such_group(group_text)
        response = await answer(lambda: verb(group, key, request), CALL_SECONDS)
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
        """Return whether this node's replica is in the group. A replica that has joined and was not
        added yet, or was removed, serves nothing.
        """
        status = group.status()
        return self.node.node_id in status.replicas and not status.is_removed

    async def put_key(self, group: RaftGroup, key: str, request: Request) -> Response:
        """Set a key. 200 means: on the disks of a majority, and applied."""
        return json_response(200, await _store(group).put(key, request.body))

    async def get_key(self, group: RaftGroup, key: str, request: Request) -> Response:
        """Read a key. Unless another level is asked for, the answer shows everything that was
        acknowledged before, on any node.
        """
        store, level = _store(group), request.query.get("level", "linearizable")
        read = {
            "linearizable": store.get,
            "follower": store.get_from_follower,
            "stale": store.get_stale,
        }.get(level)
        if read is None:
            return error_response(
                400, "bad-level", f"a level is linearizable, follower or stale, not {level[:20]!r}"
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

    def _only_get(self, request: Request, answer: Callable[[], Response]) -> Response:
        if request.method != "GET":
            return error_response(405, "method", "this takes GET only", ("allow", "GET"))
        return answer()

    def _find(self, text: str) -> RaftGroup | None:
        group_id = _group_id(text)
        return None if group_id is None else self.node.groups.get(group_id)

    def _no_such_group(self, text: str) -> Response:
        groups = self.node.groups
        known = (
            f"there are {len(groups)}, from {min(groups)} to {max(groups)}"
            if groups
            else "there is none"
        )
        return error_response(404, "no-such-group", f"no group {text[:20]!r} here; {known}")

    def _local_keys(self, group_text: str, query: Mapping[str, str]) -> Response:
        """Return this replica's own copy. It may be behind the others, and no other node is asked.
        `applied` says how far it is.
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
            return error_response(400, "bad-page", "offset and limit are whole numbers")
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
    """The replica was removed while it had the request. It may have passed the request on before,
    so its outcome cannot be known here.
    """
    if response.status == 503:
        return error_response(
            404,
            "no-such-group",
            f"group {group_text} was removed here meanwhile, and nothing was done",
        )
    return error_response(
        410,
        "replica-removed",
        f"group {group_text} was removed here, and the outcome with it",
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
