"""Finds free TCP ports for processes that will be killed and restarted."""

from __future__ import annotations

import random
import socket
from contextlib import ExitStack
from pathlib import Path

_LOWEST = 15_000
_EPHEMERAL = Path("/proc/sys/net/ipv4/ip_local_port_range")
_EPHEMERAL_LOWEST_DEFAULT = 32_768
_TRIES_PER_PORT = 100


def free_ports(count: int, host: str = "127.0.0.1") -> list[int]:
    """Find ports on which a server can listen now, and again after a restart.

    The ports are below the ephemeral range. Otherwise, while a node is down, another node's
    outgoing connection could be assigned its port, and even connect to itself.

    NB: another program can take a port before it is used, and the caller must handle that.

    Raises:
        OSError: there are not enough free ports.
    """
    candidates = range(_LOWEST, max(_lowest_ephemeral(), _LOWEST + 1000))
    tries = min(count * _TRIES_PER_PORT, len(candidates))
    ports: list[int] = []
    with ExitStack() as held:
        for port in random.SystemRandom().sample(candidates, tries):
            if len(ports) == count:
                break
            probe = held.enter_context(socket.socket())
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError:
                continue
            ports.append(port)
    if len(ports) == count:
        return ports
    raise OSError(f"found only {len(ports)} of {count} free ports on {host}")


def is_free(port: int, host: str = "127.0.0.1") -> bool:
    """Return whether a server could listen on the port now."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def _lowest_ephemeral() -> int:
    try:
        return int(_EPHEMERAL.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return _EPHEMERAL_LOWEST_DEFAULT
