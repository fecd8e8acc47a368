"""Rejects processes in which gevent or eventlet has replaced what the bridge's loop needs."""

from __future__ import annotations

import sys

from .._errors import ConfigError


def check_not_patched() -> None:
    """Raise `ConfigError` if monkey patching would make the loop crash or hang."""
    if name := _patcher():
        raise ConfigError(
            f"{name} has monkey-patched this process, but trioraft needs a real thread and the"
            " original select module: use threads or processes instead, such as `gunicorn -k"
            " gthread`, `celery worker -P threads` or `celery worker -P prefork`"
        )


def _patcher() -> str | None:
    if (gevent := sys.modules.get("gevent.monkey")) and (
        any(map(gevent.is_module_patched, ("threading", "queue")))
        or any(gevent.is_object_patched("select", name) for name in ("epoll", "kqueue"))
    ):
        return "gevent"
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and any(map(eventlet.is_monkey_patched, ("thread", "select", "socket"))):
        return "eventlet"
    return None
