"""`QuicTransport`. Unlike the package `quic`, this module can be imported without aioquic."""

from __future__ import annotations

import random as random_module

from ._config import AnyAddress, TcpTransportConfig, check_quic, over_quic, parse_address
from ._tcp import TcpTransport
from ._tls import Credentials


class QuicTransport(TcpTransport):
    """A transport that uses QUIC for every ``host:port``, as if it were written
    ``quic://host:port``. `open_manager` then listens on QUIC too. It needs `tls`, and the extra
    ``trioraft[quic]``.

    In a cluster where only some nodes listen on QUIC, use `TcpTransport`, which also dials
    ``quic://`` addresses.
    """

    def __init__(
        self, config: TcpTransportConfig | None = None, random: random_module.Random | None = None
    ) -> None:
        """
        Args:
            config: `tcp_keepalive`, `tcp_nodelay` and `insecure` have no effect.
            random: the source of backoff jitter.
        """
        super().__init__(config, random)

    def use_tls(self, credentials: Credentials | None) -> None:
        """See `MultiplexedTransport.use_tls`.

        Raises:
            ConfigError: `credentials` is None, or aioquic is not installed.
        """
        check_quic("QuicTransport", has_tls=credentials is not None)
        super().use_tls(credentials)

    def _parse(self, address: str) -> AnyAddress:
        return super()._parse(str(over_quic(parse_address(address))))
