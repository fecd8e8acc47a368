"""Runs the node of a configuration inside a program."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from .._errors import ConfigError, TransportError, repr_of
from ..manager import (
    MachineFactory,
    MultiRaftManager,
    check_joinable,
    open_manager,
    read_certificates,
)
from ..observe import Instrument
from ..storage import WalStorage
from ..transport import TcpTransport
from ..web import open_http
from ._config import HttpSettings, NodeConfig, has_run
from ._settings import label

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

_log = logging.getLogger("trioraft.node")


@asynccontextmanager
async def open_node(
    config: NodeConfig,
    *,
    machine_factory: MachineFactory | None = None,
    instruments: Sequence[Instrument] = (),
    tracer: Tracer | None = None,
) -> AsyncIterator[MultiRaftManager]:
    """Run the node that a configuration describes, with its HTTP server, until the block exits.

    Works on Trio and on asyncio. For synchronous code, use `trioraft.blocking.open_node`. Unlike
    ``trioraft serve``, it leaves logging, limits and the garbage collector to the program.

    Args:
        config: the result of `load_config`.

    The other arguments, the errors and the shutdown are those of `open_manager`.

    *Cancellation:* stops the node.
    """
    if not isinstance(config, NodeConfig):
        raise ConfigError(f"open_node takes the result of load_config(...), not {repr_of(config)}")
    for warning in config.warnings:
        _log.warning("%s", warning)
    ssl_context = await check_files(config)
    if config.join and not has_run(config.storage.base_dir):
        await _check_join(config)
    async with AsyncExitStack() as stack:
        manager = await stack.enter_async_context(
            open_manager(
                node_id=config.node_id,
                cluster_id=config.cluster_id,
                storage=WalStorage(config.storage),
                transport=TcpTransport(config.transport),
                server=config.server,
                tls=config.tls,
                addresses=config.nodes,
                config=config.manager,
                group_config=config.group,
                clients=config.clients,
                placement=config.placement,
                join=config.join or None,
                admit_by_certificate=config.admit_by_certificate,
                machine_factory=machine_factory,
                instruments=instruments,
                tracer=tracer,
            )
        )
        bound = ", ".join(map(str, manager.bound_addresses))
        _log.info(
            "node %d of cluster %s is listening on %s", config.node_id, config.cluster_id, bound
        )
        voters = list(config.placement.directory)
        if voters and len(config.nodes) < 3 and _source(config, "placement.directory") == "nodes":
            _log.warning(
                "add nodes to this cluster with --join. If you list them in `nodes` instead, first"
                " set placement.directory = %s on all nodes, or they bootstrap a second directory",
                voters,
            )
        if (http := config.http) is not None:
            server = open_http(
                manager,
                http.address,
                token=http.token,
                ssl_context=ssl_context,
                insecure=http.insecure,
                pages=http.pages,
            )
            try:
                _log.info("status page: %s", await stack.enter_async_context(server))
            except TransportError as error:
                raise TransportError(error.kind, None, f"http: {error}") from error
        yield manager


async def _check_join(config: NodeConfig) -> None:
    """Find a wrong node id or cluster id before the data directory is bound to it."""
    transport, node_id = TcpTransport(config.transport), config.node_id
    if config.tls is not None:
        transport.use_tls(await read_certificates(config.tls, config.cluster_id, node_id))
    address = transport.check_address(config.nodes[node_id])
    await check_joinable(transport, config.cluster_id, config.join, node_id, address)


async def check_files(config: NodeConfig) -> ssl.SSLContext | None:
    """Check the files that a node needs, and return its HTTPS context. Creates nothing.

    Raises:
        ConfigError: a certificate is unusable, or the data directory cannot be written.
    """
    key = "data_dir"
    try:
        await trio.to_thread.run_sync(_check_writable, Path(config.storage.base_dir))
        if config.tls is not None:
            is_derived = _source(config, "tls.certificate") == "tls_dir"
            key = "tls_dir" if is_derived else "tls.certificate"
            await read_certificates(config.tls, config.cluster_id, config.node_id)
        key = "http_certificate"
        return await trio.to_thread.run_sync(_https_context, config.http)
    except ConfigError as error:
        raise ConfigError(f"{label(_source(config, key), key)}: {error}") from None


def _source(config: NodeConfig, key: str) -> str:
    return next(each.source for each in config.settings if each.key == key)


def _check_writable(directory: Path) -> None:
    # Unlike `Path.exists`, this does not raise if a parent cannot be searched.
    found = next(each for each in (directory, *directory.parents) if os.path.lexists(each))
    if not os.path.isdir(found):  # noqa: PTH112  # as above
        raise ConfigError(f"{found} is not a directory")
    if not os.access(found, os.W_OK | os.X_OK):
        raise ConfigError(f"this user cannot write to {found}")


def _https_context(http: HttpSettings | None) -> ssl.SSLContext | None:
    if http is None or http.certificate is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        # Without a password, OpenSSL would prompt for one if the key is encrypted.
        context.load_cert_chain(http.certificate, http.key, password="")
    except OSError as error:
        raise ConfigError(
            f"cannot load {http.certificate} with the key in {http.key or 'the same file'}"
            f" ({error.strerror}): HTTPS needs a PEM certificate and its unencrypted http_key"
        ) from None
    return context
