"""Names the nodes whose wall clocks are off."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from .._parts import NodeParts
from ._format import Problem

_TOLERANCE: Final = 2000
"""Milliseconds by which clocks may differ without a warning."""


def find_wrong_clocks(parts: NodeParts) -> Iterator[Problem]:
    """Compare the clock of each live node with the median."""
    known = {parts.node_id: parts.clock.wall.offset, **parts.clock.peers}
    clocks = sorted(
        (offset, node_id)
        for node_id, offset in known.items()
        if offset is not None and (node_id == parts.node_id or parts.peers.is_live(node_id))
    )
    # A sample can be late by up to an election timeout.
    tolerance = max(_TOLERANCE, parts.node.timing.election_timeout)
    (low, slower), (high, faster) = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
    if high - low > tolerance:
        title = f"The clock of node {faster} is {(high - low) / 1000:,.0f} s ahead of node {slower}"
        text = "no majority shows which is right, so expiry and timers can be off: check NTP"
        yield Problem("clock", title, text)
        return
    for offset, node_id in clocks:
        if abs(offset - low) > tolerance:
            error = f"{abs(offset - low) / 1000:,.0f} s {'ahead' if offset > low else 'behind'}"
            text = "expiry and timers are right only where other voters outvote it: check NTP there"
            yield Problem("clock", f"The clock of node {node_id} is {error}", text)
