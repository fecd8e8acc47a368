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
    """The longest promise that a replica of this node may have given a leader (`core/_reads.py`).

    A promise must be kept by the next process too, under any settings. So the longest one is
    on the disk before the first one of that length is given. It is replaced by that of the present
    settings when all promises of earlier starts are over.

    The largest command that the groups have allowed is written along with it.
    """

    def __init__(self, given: NodeContext, records: PeerRecords) -> None:
        self._records, self._node_id = records, given.node_id
        self._election_timeout = given.config.timing().election_timeout
        before = records.find(given.node_id)
        self._earlier = before.promised
        self._present: Millis = 0
        self._allowed = before.entry_bytes_max if given.storage.recovered else 0
        self._written: tuple[Millis, int] | None = None  # what is allowed, as it is on the disk
        self.bound_until: Final[Millis] = self._earlier + 1  # the clock of a node begins at 1
        """Until when promises of earlier starts hold."""

    async def allow(self, config: GroupConfig) -> None:
        """Let replicas with this configuration promise and take what it allows.

        Raises:
            StorageError: it could not be written.
        """
        if config.lease_reads:
            self._present = self._election_timeout
        self._allowed = max(self._allowed, config.entry_bytes_max)
        # NB: `add_group` comes here for each group. The records have a lock, which is held until
        # all other tasks have run. So behind it, thousands of groups would be opened one by one.
        if self._written != (self._present, self._allowed):
            await self._write()

    async def expire(self) -> None:
        """Wait until the promises of earlier starts are over, and forget them."""
        await trio.sleep(self._earlier / 1000)
        self._earlier = 0
        try:
            await self._write()
        except StorageError as error:
            _log.warning(
                "the next start of this node waits for longer than it need before it votes: %s",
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
