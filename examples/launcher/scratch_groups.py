"""Short-lived groups that are repeatedly bootstrapped, written to, read and removed.

Each cycle uses a new incarnation, so no data from an earlier one may be visible. Incarnation
numbers come from the clock, so they are also unique across runs on the same directory.
"""

from __future__ import annotations

import random
import time
from collections import Counter

import trio

from launcher.nodes import ClusterNodes
from launcher.operator_client import NoOutcomeError, OperatorClient, RejectedError

SCRATCH_GROUPS = 2
REPLICAS = 3
KINDS = ("begin_group", "write_and_read", "remove_group")
STUCK_SECONDS = 60.0
"""The time limit for one step, even while nodes are being killed."""
_RETRY_SECONDS = 0.25
_PAUSE_SECONDS = 1.0
"""The pause between cycles. Two cycles within one second would get the same incarnation."""


class ScratchGroups:
    """Cycles one group id through successive incarnations."""

    def __init__(
        self,
        nodes: ClusterNodes,
        client: OperatorClient,
        group_id: int,
        rng: random.Random,
        done: Counter[str],
    ) -> None:
        self._nodes, self._client, self._group_id, self._rng = nodes, client, group_id, rng
        self._done = done
        self._path = f"/groups/{group_id}"
        self.problems: list[str] = []

    async def cycle(self) -> None:
        """Bootstrap, check and remove one incarnation."""
        await self._remove(sorted(self._nodes.nodes))  # clean up after an interrupted run
        incarnation = int(time.time())
        members = self._rng.sample(sorted(self._nodes.nodes), REPLICAS)
        for node_id in members:
            await self._retry(
                node_id, "PUT", self._path, {"members": sorted(members), "incarnation": incarnation}
            )
        self._done["begin_group"] += 1
        await self._check(members, f"incarnation {incarnation}")
        await self._remove(members)
        self._done["remove_group"] += 1
        await trio.sleep(_PAUSE_SECONDS)

    async def _check(self, members: list[int], value: str) -> None:
        writer, reader, follower = self._rng.sample(members, len(members))
        await self._retry(writer, "PUT", f"{self._path}/keys/k", value.encode())
        for node_id, level in ((reader, "linearizable"), (follower, "follower")):
            found = await self._retry(node_id, "GET", f"{self._path}/keys/k?level={level}")
            if found != value.encode():
                self.problems.append(
                    f"group {self._group_id}: node {node_id} read {found!r} ({level}), not"
                    f" {value!r}"
                )
        self._done["write_and_read"] += 1

    async def _remove(self, nodes: list[int]) -> None:
        for node_id in nodes:
            await self._retry(node_id, "DELETE", f"{self._path}?force=1")

    async def _retry(self, node_id: int, method: str, path: str, value: object = None) -> bytes:
        """Retry a request until it succeeds, since killed nodes are restarted. Deleting a missing
        replica counts as success.
        """
        reason: Exception | None = None
        with trio.move_on_after(STUCK_SECONDS):
            while True:
                try:
                    return (await self._client.request(node_id, method, path, value)).body
                except RejectedError as error:
                    if method == "DELETE" and error.kind == "no-such-group":
                        return b""
                    reason = error
                except NoOutcomeError as error:
                    reason = error
                await trio.sleep(_RETRY_SECONDS)
        raise StuckError(
            f"group {self._group_id}: node {node_id} did not complete {method} {path} in"
            f" {STUCK_SECONDS:g} s: {reason}"
        )


class StuckError(Exception):
    """A step exceeded `STUCK_SECONDS`."""
