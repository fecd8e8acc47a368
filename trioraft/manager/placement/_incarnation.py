"""Finds the incarnation of the cluster's group directory, for a node that is not in it yet."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from ..._errors import RaftError
from ..._types import DIRECTORY, GroupKey, NodeId
from .._parts import NodeParts
from .._replicas import check_incarnation

_ASK_SECONDS: Final = 3.0


async def directory_key(parts: NodeParts) -> GroupKey:
    """Return the newest key of a directory that has a leader on any live peer, or the first key."""
    keys = [GroupKey(DIRECTORY)]

    async def ask(peer: NodeId, address: str) -> None:
        with trio.move_on_after(_ASK_SECONDS), suppress(RaftError):  # it has none, or just died
            async with parts.connect(peer, address) as connection:
                found = await connection.call("object", DIRECTORY)
            if isinstance(found, dict) and found.get("leader") is not None:
                check_incarnation(found.get("incarnation", 0))
                keys.append(GroupKey(DIRECTORY, found["incarnation"]))

    async with trio.open_nursery() as nursery:
        for peer, address in parts.book.addresses().items():
            if peer != parts.node_id and parts.peers.is_live(peer):
                nursery.start_soon(ask, peer, address)
    return max(keys)
