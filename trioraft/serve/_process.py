"""A process that runs nothing but a node, and may therefore change process-wide settings."""

from __future__ import annotations

import gc
import logging
import os
import signal
import threading
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

import trio

from .._errors import ConfigError
from .._platform import require_posix_files
from .._tasks import sole_error
from ..manager import MultiRaftManager, promise_named_only, why_not_live
from ._config import NodeConfig
from ._logs import configure_logging
from ._node import open_node
from ._systemd import notify, watchdog_interval

_log = logging.getLogger("trioraft.node")

_GC_THRESHOLDS: Final = (50_000, 20, 100)
"""Makes collections rare, because each pauses the event loop. See docs/performance.md."""

_FREEZE_EVERY: Final = 500
"""The number of newly opened groups after which their objects are exempted from collections."""

_DESCRIPTORS_MAX: Final = 65_536

_EXIT_MARGIN: Final = 10.0
"""Seconds beyond twice `shutdown_timeout` after which a node without its launcher just exits."""


def run_node(config: NodeConfig, *, watch_stdin: bool = False) -> None:
    """Run a node as ``trioraft serve`` does, until SIGTERM or SIGINT. Call it in the main thread.

    Args:
        watch_stdin: also stop at the end of standard input, which tells that a launcher has exited.

    Raises:
        RaftError: as `open_node`.
    """
    require_posix_files()
    configure_logging(config.log_level, config.log_format, config.node_id)
    _raise_descriptor_limit()
    gc.set_threshold(*_GC_THRESHOLDS)
    try:
        trio.run(_run, config, watch_stdin)
    except BaseExceptionGroup as errors:
        error = sole_error(errors)  # the node's own, wrapped only by our nursery
    else:
        return
    raise error


class _Requests:
    """What signals have asked for."""

    def __init__(self) -> None:
        self.stop, self.reload = trio.Event(), trio.Event()

    async def receive(self, signals: AsyncIterator[int]) -> None:
        has_stopped = False
        async for number in signals:
            if number == signal.SIGHUP:
                self.reload.set()
            elif has_stopped:
                _log.warning("second signal: exiting without waiting for the shutdown")
                os._exit(128 + number)
            else:
                has_stopped = True
                self.stop.set()


async def _run(config: NodeConfig, watch_stdin: bool) -> None:
    requests = _Requests()
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(requests.receive, signals)
            if watch_stdin:
                timeout = 2 * config.manager.shutdown_timeout + _EXIT_MARGIN
                arguments = trio.lowlevel.current_trio_token(), requests.stop, timeout
                threading.Thread(target=_watch_stdin, args=arguments, daemon=True).start()
            async with open_node(config) as manager, trio.open_nursery() as tasks:
                promise_named_only(manager)
                tasks.start_soon(_reload_on_request, manager, requests, config.tls is not None)
                tasks.start_soon(_freeze_groups, manager)
                if (interval := watchdog_interval()) is not None:
                    tasks.start_soon(_feed_watchdog, manager, interval)
                # NB: do not wait for a quorum. The peers may be started only after this node is up.
                notify("READY=1")
                await requests.stop.wait()
                notify("STOPPING=1")
                _log.info("node %d is handing over its groups and stopping", config.node_id)
                tasks.cancel_scope.cancel()
            _log.info("node %d has stopped", config.node_id)
            nursery.cancel_scope.cancel()


def _watch_stdin(token: trio.lowlevel.TrioToken, stop: trio.Event, timeout: float) -> None:
    with suppress(OSError):
        while os.read(0, 4096):
            pass
    with suppress(trio.RunFinishedError):
        token.run_sync_soon(stop.set)
        # A command may hang the event loop, and the launcher is no longer there to kill this node.
        time.sleep(timeout)
        os._exit(1)


async def _reload_on_request(manager: MultiRaftManager, requests: _Requests, has_tls: bool) -> None:
    while True:
        await requests.reload.wait()
        requests.reload = trio.Event()
        if not has_tls:
            _log.info("SIGHUP: there are no certificates to reload; other settings need a restart")
            continue
        try:
            await manager.reload_certificates()
        except ConfigError as error:
            _log.error("SIGHUP: keeping the current certificates: %s", error)
        else:
            _log.info("SIGHUP: reloaded the certificates; other settings need a restart")


async def _feed_watchdog(manager: MultiRaftManager, interval: float) -> None:
    """Tell systemd that the event loop runs, for as long as ``/health/live`` would pass."""
    while why_not_live(manager) is None:
        notify("WATCHDOG=1")
        await trio.sleep(interval)


async def _freeze_groups(manager: MultiRaftManager) -> None:
    """Keep full collections short: with 10,000 groups, one would outlast an election timeout.

    Frozen cycles are never freed, so this happens only at a new high in the number of groups.
    """
    frozen = -_FREEZE_EVERY
    while True:
        if len(manager.groups) >= frozen + _FREEZE_EVERY:
            frozen = len(manager.groups)
            gc.freeze()
        await trio.sleep(0.5)


def _raise_descriptor_limit() -> None:
    """Raise the soft limit, which is often 256 or 1,024, toward the hard limit."""
    import resource  # not on Windows, where clients must be able to import this package

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, _DESCRIPTORS_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # the node warns if the limit is too low
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
