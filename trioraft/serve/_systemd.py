"""Notifications to systemd, as described in sd_notify(3) and sd_watchdog_enabled(3)."""

from __future__ import annotations

import logging
import os
import socket

_log = logging.getLogger("trioraft.node")


def notify(state: str) -> None:
    """Send a state to systemd, if it started this process. Never blocks or raises."""
    path = os.environ.get("NOTIFY_SOCKET")
    if not path:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.sendto(state.encode(), "\0" + path[1:] if path.startswith("@") else path)
    except OSError as error:
        _log.warning("cannot send %s to systemd at %s: %s", state, path, error)


def watchdog_interval() -> float | None:
    """Return the seconds between keep-alive messages, or None if systemd expects none."""
    timeout, own = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    if not (timeout.isascii() and timeout.isdecimal() and int(timeout)):
        return None
    return int(timeout) / 2e6 if os.environ.get("WATCHDOG_PID", own) == own else None
