"""Makes the leases that a node has granted survive its restart."""

from __future__ import annotations

import logging
from typing import Final

import attrs
import trio

from .._errors import StorageError
from .._types import Millis
from ..core import GroupConfig
from ._address_book import PeerRecords
from ._config import NodeContext

_log = logging.getLogger("trioraft.node")


class LeasePromise:
    """Persists the longest lease that this node's replicas may have granted (`core/_reads.py`).

    A lease is a promise not to vote for a while, and it must hold across a restart with any
    settings. Its duration is therefore made durable before the first such lease is granted. Once
    all leases from earlier runs have expired, the stored duration drops to that of the current
    settings.

    The same record stores the largest `entry_bytes_max` that any group has allowed.
    """

    def __init__(self, given: NodeContext, records: PeerRecords) -> None:
        self._records, self._node_id = records, given.node_id
        self._election_timeout = given.config.timing().election_timeout
        before = records.find(given.node_id)
        self._earlier = before.promised
        self._present: Millis = 0
        self._allowed = before.entry_bytes_max if given.storage.recovered else 0
        self._written: tuple[Millis, int] | None = None  # the current limits, once durable
        self.bound_until: Final[Millis] = self._earlier + 1  # the node clock starts at 1
        """The node time at which leases from earlier runs expire."""

    async def allow(self, config: GroupConfig) -> None:
        """Persist the lease duration and entry size that `config` allows, before a group uses it.

        Raises:
            StorageError: the record could not be written.
        """
        if config.lease_reads:
            self._present = self._election_timeout
        self._allowed = max(self._allowed, config.entry_bytes_max)
        # NB: `add_group` calls this for every group. The record lock is held across a full
        # scheduling pass, so taking it each time would serialize thousands of openings.
        if self._written != (self._present, self._allowed):
            await self._write()

    async def expire(self) -> None:
        """Wait for the leases from earlier runs to expire, then drop them from the record."""
        await trio.sleep(self._earlier / 1000)
        self._earlier = 0
        try:
            await self._write()
        except StorageError as error:
            _log.warning(
                "could not update the stored lease duration, so this node will wait longer than"
                " necessary to vote after its next start: %s",
                error,
            )

    async def _write(self) -> None:
        allowed = self._present, self._allowed
        await self._records.change(
            self._node_id,
            lambda record: attrs.evolve(
                record,
                promised=max(self._earlier, self._present),
                entry_bytes_max=self._allowed,
            ),
        )
        self._written = allowed
