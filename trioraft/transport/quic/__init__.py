"""Byte streams over QUIC, for ``quic://`` addresses. Importing this package needs aioquic.

QUIC takes the place of TCP and nothing else. Each connection carries one `QuicStream`, and the
library's mutual TLS, handshake and framing run inside it, because aioquic cannot verify a client's
certificate. QUIC's own handshake therefore authenticates nobody: the listener presents a throwaway
certificate, and the dialling side accepts any. An attacker on the path can cut or delay a
connection, as with TCP.

Neither side uses session tickets, so there is no early data that could be replayed.

Files: `_stream` (one connection: flow control, timers and closing), `_dialler`, `_listener`.
"""

from __future__ import annotations

from ._dialler import connect as connect
from ._listener import QuicListener as QuicListener, open_listeners as open_listeners
