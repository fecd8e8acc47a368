"""Loads a node's certificates, reloads them when the files change, and warns before they expire."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Final

import trio

from .._errors import ConfigError
from .._fairness import yielding_gil
from .._types import NodeId
from ..observe import Announcer, CertificateExpires, CertificatesRefused
from ..transport import Credentials, PeerName, TlsConfig, Validity

_log = logging.getLogger("trioraft.node")

POLL_SECONDS: Final = 10.0
"""The polling interval. A change counts once two consecutive polls see the same files."""

NOTICE_DAYS: Final = (30, 7, 1, 0)
"""Days before expiry at which to repeat the warning, within `warning_period`. 0 means expired."""

_DAY: Final = 86400
_REACTION_SECONDS: Final = 7200
"""The least time that an operator should get to react."""


def warning_period(validity: Validity) -> float:
    """Return how many seconds before its expiry a certificate is overdue for renewal.

    Automatic renewal usually happens when a third of the lifetime is left, so the period is a
    quarter. For the shortest certificates it grows to a half, to leave time to react.
    """
    lifetime = validity.expires_at - validity.begins_at
    return min(NOTICE_DAYS[0] * _DAY, max(lifetime / 4, min(lifetime / 2, _REACTION_SECONDS)))


async def read_certificates(tls: TlsConfig, cluster_id: str, node_id: NodeId) -> Credentials:
    """Load the node's certificates at startup.

    Raises:
        ConfigError: they are invalid or belong to another node.
    """
    if not isinstance(tls, TlsConfig):
        raise ConfigError("`tls` must be a TlsConfig")
    with yielding_gil():
        credentials = await trio.to_thread.run_sync(Credentials, tls, abandon_on_cancel=True)
    wanted = PeerName.of_node(cluster_id, node_id)
    if credentials.name != wanted:
        raise ConfigError(
            f"the certificate in {tls.certificate} belongs to {credentials.name}, but this is"
            f" {wanted}"
        )
    return credentials


class Certificates:
    """Keeps the credentials of a node up to date."""

    def __init__(
        self,
        credentials: Credentials,
        announcer: Announcer,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._credentials, self._announcer, self._wall_clock = credentials, announcer, wall_clock
        self._reading = trio.Lock()
        self._announced: list[CertificateExpires] = []

    async def reload(self) -> None:
        """Reload the files and use them for new connections.

        Raises:
            ConfigError: see `Credentials.reload`.
        """
        async with self._reading:
            with yielding_gil():
                await trio.to_thread.run_sync(self._credentials.reload, abandon_on_cancel=True)
        own = self._credentials.validities[0]
        end = time.strftime("%Y-%m-%d", time.gmtime(own.expires_at))
        _log.info(
            "certificates reloaded: the certificate of %s is valid until %s", own.subject, end
        )
        self.announce_expiry()

    async def watch(self) -> None:
        """Reload changed files and warn about upcoming expiry, until cancelled.

        Rejected files are retried, because a certificate may not be valid yet.
        """
        poll, rejection = self._credentials.have_changed, ""
        while True:
            self.announce_expiry()
            await trio.sleep(POLL_SECONDS)
            with yielding_gil():
                has_changed = await trio.to_thread.run_sync(poll, abandon_on_cancel=True)
            if has_changed or rejection:
                previous, rejection = rejection, ""
                try:
                    await self.reload()
                except ConfigError as error:
                    rejection = str(error)
                    if rejection != previous:
                        self._announcer.announce(CertificatesRefused(rejection))

    @property
    def chain(self) -> tuple[Validity, ...]:
        """The node's certificate, followed by the authorities that it depends on."""
        return self._credentials.validities

    def expiring(self) -> list[CertificateExpires]:
        """Return the certificates of the chain that are overdue, the first to expire first."""
        found = []
        for each in sorted(self.chain, key=lambda each: each.expires_at):
            left = each.expires_at - self._wall_clock()
            if left <= warning_period(each):
                days = min(days for days in NOTICE_DAYS if left <= days * _DAY)
                found.append(
                    CertificateExpires(str(each.path), each.subject, each.expires_at, days)
                )
        return found

    def announce_expiry(self) -> None:
        """Emit an event when a certificate becomes overdue, and at each of `NOTICE_DAYS` after."""
        previous, self._announced = self._announced, self.expiring()
        for event in self._announced:
            if event not in previous:
                self._announcer.announce(event)
