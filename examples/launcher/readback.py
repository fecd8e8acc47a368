"""Reads the local contents of every replica for the audit."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import trio

from launcher.audit import ReplicaCopy, StoredRow
from launcher.http_client import HttpConnection, HttpResponse, NoResponseError, NotSentError

_PAGE_SECONDS = 10.0
_TRIES = 5
_TRY_PAUSE_SECONDS = 0.2


class ReadBackError(Exception):
    """A replica could not be read, so its contents are unknown."""


async def read_all(
    addresses: Mapping[int, tuple[str, int]], members: Mapping[int, Collection[int]]
) -> tuple[list[ReplicaCopy], list[str]]:
    """Read the replicas of all members of every group.

    Returns:
        The copies, and a message for each replica that could not be read.
    """
    copies: list[ReplicaCopy] = []
    problems: list[str] = []

    async def read_node(node_id: int, host: str, port: int) -> None:
        async with HttpConnection(host, port) as connection:
            for group_id in (group_id for group_id, nodes in members.items() if node_id in nodes):
                try:
                    copies.append(await read_replica(connection, node_id, group_id))
                except ReadBackError as error:
                    problems.append(str(error))

    async with trio.open_nursery() as nursery:
        for node_id, (host, port) in addresses.items():
            nursery.start_soon(read_node, node_id, host, port)
    return sorted(copies, key=lambda copy: (copy.group_id, copy.node_id)), sorted(problems)


async def read_replica(connection: HttpConnection, node_id: int, group_id: int) -> ReplicaCopy:
    """Read one replica at a single index, starting over if it applies a command in between.

    Raises:
        ReadBackError: the replica does not respond, or keeps changing.
    """
    reason = "it keeps changing"
    for _ in range(_TRIES):
        try:
            copy = await _read_pages(connection, node_id, group_id)
        except (NotSentError, NoResponseError, trio.TooSlowError) as error:
            reason = str(error) or "no response"
            copy = None
        if copy is not None:
            return copy
        await trio.sleep(_TRY_PAUSE_SECONDS)
    raise ReadBackError(f"group {group_id} on node {node_id} could not be read back: {reason}")


async def _read_pages(
    connection: HttpConnection, node_id: int, group_id: int
) -> ReplicaCopy | None:
    """Return all pages; None if the replica applied something between two of them."""
    rows: dict[str, StoredRow] = {}
    first: dict[str, Any] | None = None
    offset = 0
    while first is None or offset < first["total"]:
        with trio.fail_after(_PAGE_SECONDS):
            response = await connection.request("GET", f"/groups/{group_id}/keys?offset={offset}")
        page = _read_page(response, node_id, group_id)
        first = page if first is None else first
        if page["index"] != first["index"]:
            return None
        for row in page["keys"]:
            rows[row["key"]] = StoredRow(row["version"], row["index"], row.get("value"))
        if not page["keys"] and offset < first["total"]:
            return None
        offset += len(page["keys"])
    return ReplicaCopy(node_id, group_id, first["index"], first["digest"], rows)


def _read_page(response: HttpResponse, node_id: int, group_id: int) -> dict[str, Any]:
    if response.status != 200:
        raise ReadBackError(
            f"group {group_id} on node {node_id} could not be read back: status {response.status},"
            f" {response.body[:200]!r}"
        )
    page: dict[str, Any] = response.json()
    return page
