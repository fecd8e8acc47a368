"""Builds a node's configuration from its settings, and checks the settings against each other."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Mapping
from itertools import chain
from pathlib import Path
from typing import Any, Final

import attrs

from .._errors import ConfigError, check_kind
from .._paths import StrPath, absolute_path
from .._types import NodeId
from ..core import GroupConfig
from ..manager import MultiRaftConfig, PlacementConfig, Rights
from ..storage import StorageConfig
from ..transport import (
    Address,
    QuicAddress,
    RpcServerConfig,
    TcpTransportConfig,
    TlsConfig,
    check_distinct,
    check_quic,
    parse_address,
)
from ..web import check_site
from ..wire import FRAME_OVERHEAD_MAX, RECORD_HEADER_SIZE, check_cluster_id
from ._file import read_text
from ._objects import BUILTINS, import_objects
from ._placeholders import is_on_disk
from ._settings import Setting, Settings
from ._sources import FILE_VARIABLE, Override, from_file, from_overrides, from_variables, unquoted
from ._values import shown

_TLS_FILES: Final = {
    "tls.certificate": "certificate.pem",
    "tls.key": "key.pem",
    "tls.authorities": "authorities.pem",
}


@attrs.frozen(kw_only=True)
class HttpSettings:
    """The keys that start with ``http``."""

    address: str
    token: str | None = attrs.field(repr=False)
    insecure: bool
    certificate: Path | None
    key: Path | None
    pages: Mapping[NodeId, str]


@attrs.frozen(kw_only=True)
class NodeConfig:
    """A validated configuration, which `load_config` returns and `open_node` runs.

    The attributes are named like the keys and tables of the file. A table is an instance of its
    config class.
    """

    node_id: NodeId
    cluster_id: str
    nodes: Mapping[NodeId, str]
    join: tuple[str, ...] = ()
    admit_by_certificate: bool = False
    manager: MultiRaftConfig
    placement: PlacementConfig
    group: GroupConfig
    storage: StorageConfig
    transport: TcpTransportConfig
    server: RpcServerConfig
    tls: TlsConfig | None
    clients: Mapping[str, Rights]
    http: HttpSettings | None
    log_level: str
    log_format: str
    settings: tuple[Setting, ...] = attrs.field(repr=False, eq=False)
    """A ``(key, value, source)`` tuple for every key, as ``trioraft serve --check`` prints them."""
    warnings: tuple[str, ...] = attrs.field(default=(), repr=False, eq=False)
    """Mistakes that do not prevent a start. `open_node` logs them."""


def load_config(
    path: StrPath | None = None,
    *,
    overrides: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
) -> NodeConfig:
    """Load a node's configuration, as ``trioraft serve`` does, for `open_node`.

    It reads files and imports the modules in ``objects``, so call it at startup.

    Args:
        path: a TOML file. The default is ``TRIORAFT_CONFIG``, or no file.
        overrides: values that take precedence over the file and the variables, as flags do:
            ``{"node_id": 2, "objects": [Shop], "group.snapshot_entries": 500}``.
        environ: the variables to read instead of `os.environ`. Pass ``{}`` to read none.

    Raises:
        ConfigError: a key is unknown or missing, a value is invalid, or a class cannot be imported.
            The message names the place.
    """
    check_kind("overrides", overrides, Mapping)
    check_kind("environ", environ, Mapping)
    given = [Override(name, value, "overrides") for name, value in (overrides or {}).items()]
    return resolve(path, os.environ if environ is None else environ, given)


def resolve(
    path: StrPath | None,
    environ: Mapping[str, str],
    overrides: Iterable[Override],
    *,
    is_check: bool = False,
) -> NodeConfig:
    """Like `load_config`, for overrides that have places of their own.

    Args:
        is_check: also reject the mistakes that a start tolerates only because earlier releases did.
    """
    if path is None:
        path = unquoted(environ.get(FILE_VARIABLE, "")) or None
    file = None if path is None else absolute_path(path, "the configuration file")
    in_file = () if file is None else from_file(file)
    settings = Settings(chain(in_file, from_variables(environ), from_overrides(overrides)))

    settings.require("cluster_id", "join" if settings["join"] else "nodes", "data_dir", file=file)
    cluster_id = settings["cluster_id"]
    with settings.blame("cluster_id"):
        check_cluster_id(cluster_id)
    with settings.blame("nodes"):
        check_distinct(settings["nodes"], "it")
    placeholders = settings.placeholders()
    if "node_id" in placeholders:
        raise ConfigError(placeholders["node_id"])
    node_id = _node_id(settings)
    nodes = {**settings["nodes"], node_id: _own_address(settings, node_id)}
    settings.resolve_paths(node_id)
    in_clients = placeholders.pop("clients", None)
    warnings = _check_placeholders(settings, placeholders)
    if in_clients is not None:
        if is_check:
            raise ConfigError(in_clients)
        warnings += (f"{in_clients}. It is used as written",)
    settings.derive("listen", nodes[node_id], "advertise" if settings["advertise"] else "nodes")
    _check_same_protocol(settings, nodes[node_id])
    for table in ("transport", "server"):
        if settings["insecure"]:
            settings.derive(f"{table}.insecure", True, "insecure")
    config = NodeConfig(
        node_id=node_id,
        cluster_id=cluster_id,
        nodes=nodes,
        join=tuple(settings["join"]),
        admit_by_certificate=settings["admit_by_certificate"],
        manager=settings.build("manager"),
        group=settings.build("group"),
        storage=settings.build("storage", base_dir=settings["data_dir"]),
        transport=settings.build("transport"),
        server=settings.build("server", bind_addr=settings["listen"]),
        tls=_tls(settings),
        clients=dict(settings["clients"]),
        http=_http(settings),
        placement=_placement(settings, [] if file is None else [file.parent]),
        log_level=settings["log_level"],
        log_format=settings["log_format"],
        settings=settings.effective(),
        warnings=warnings,
    )
    _check_protected(settings, config)
    _check_frames(settings, config)
    return config


def _check_placeholders(settings: Settings, found: Mapping[str, str]) -> tuple[str, ...]:
    """Reject placeholders, unless data is stored under them already. Return warnings for those."""
    if found and not has_run(settings["data_dir"]):
        for name, text in found.items():
            # A node that joins must use the id that its cluster has, and the members check it.
            if not ((name == "cluster_id" and settings["join"]) or is_on_disk(settings[name])):
                raise ConfigError(text)
    advice = {
        "data_dir": ". Before you change it, stop the node and move the directory",
        "cluster_id": ". An existing cluster must keep its id",
    }
    return tuple(
        f"{text}. It is used as written, because it is in use already{advice.get(name, '')}"
        for name, text in found.items()
    )


def _node_id(settings: Settings) -> NodeId:
    """Return the given id, or that of the node whose address has the given or this host's name."""
    nodes, given = settings["nodes"], settings["node_id"]
    with settings.blame("node_id"):
        if isinstance(given, int):
            if given not in nodes and not settings["join"]:
                known = ", ".join(map(str, nodes))
                raise ConfigError(
                    f"`nodes` lists {known}, but not {given}: add its address there, or pass --join"
                    " with the address of a member"
                )
            return given
        if not nodes:
            raise ConfigError(
                "a node that joins needs a number that the cluster has never used: set it as"
                " node_id, TRIORAFT_NODE_ID or --node-id"
            )
        host = (given or socket.gethostname()).lower()
        found: list[NodeId] = [
            node_id for node_id, address in nodes.items() if _is_on(address, host)
        ]
        if len(found) != 1:
            raise ConfigError(
                f"{'several addresses' if found else 'no address'} in `nodes` with the host name"
                f" {shown(host)}: set this node's number as node_id, TRIORAFT_NODE_ID or --node-id"
            )
    settings.derive("node_id", found[0], f"host name {host}")
    settings.replace("node_id", found[0])
    return found[0]


def _own_address(settings: Settings, node_id: NodeId) -> str:
    """Return the address at which the other nodes reach this one."""
    listed, listen = settings["nodes"].get(node_id), settings["listen"]
    address: str | None = settings["advertise"] or listed
    with settings.blame("advertise"):
        if listed is not None and parse_address(listed) != parse_address(address or listed):
            raise ConfigError(f"`nodes` has node {node_id} at {listed}: set only one of them")
    if address is None:
        if listen is None:
            raise ConfigError("a node that joins needs an address: set listen, or pass --listen")
        with settings.blame("listen"):
            try:
                address = str(parse_address(listen))
            except ConfigError:
                raise ConfigError(
                    f"other nodes cannot dial {listen}: set advertise (--advertise) to the host and"
                    " port at which they reach this node"
                ) from None
    with settings.blame("join"):
        if {*settings["join"]} == {str(parse_address(address))}:
            raise ConfigError(f"{address} is this node: give the address of a member")
    with settings.blame("advertise", "listen"):
        check_distinct({**settings["nodes"], node_id: address}, "`nodes`")
    return address


def _check_same_protocol(settings: Settings, own: str) -> None:
    """Reject a node that listens on TCP where others dial QUIC, or the reverse."""
    listen = settings["listen"]
    kinds = {type(parse_address(each, low=0)) for each in (listen, own)}
    with settings.blame("listen"):
        if kinds == {Address, QuicAddress}:
            raise ConfigError(
                f"this node would listen on {listen}, but the others dial {own}: write quic:// in"
                " both addresses, or in neither"
            )


def _is_on(address: str, host: str) -> bool:
    """Compare host names, of which one may be qualified further than the other."""
    parsed = parse_address(address)
    if not isinstance(parsed, Address):
        return False
    return all(a == b for a, b in zip(parsed.host.split("."), host.split("."), strict=False))


def _tls(settings: Settings) -> TlsConfig | None:
    if directory := settings["tls_dir"]:
        for name, file in _TLS_FILES.items():
            settings.derive(name, directory / file, "tls_dir")
    missing = [name for name in _TLS_FILES if settings[name] is None]
    if len(missing) == len(_TLS_FILES):
        return None
    with settings.blame(*_TLS_FILES):
        if missing:
            raise ConfigError(f"TLS also needs {' and '.join(missing)}, or tls_dir")
    tls: TlsConfig = settings.build("tls")
    return tls


def _http(settings: Settings) -> HttpSettings | None:
    if settings["http"] is None:
        return None
    token = settings["http_token"]
    with settings.blame("http_token", "http_token_file"):
        if settings["http_token_file"] is not None:
            if token is not None:
                raise ConfigError("set only one of them")
            token = read_text(settings["http_token_file"]).strip()
        check_site(token, {})
    with settings.blame("http_key"):
        if settings["http_key"] and not settings["http_certificate"]:
            raise ConfigError("HTTPS also needs http_certificate")
    with settings.blame("http"):
        is_local = Address.parse(settings["http"], low=0).is_loopback
        if not (is_local or token or settings["http_insecure"]):
            raise ConfigError(
                f"{settings['http']} is not a loopback address, and the reports reveal details of"
                " the cluster: set TRIORAFT_HTTP_TOKEN or http_token_file, or accept the risk with"
                " http_insecure"
            )
    return HttpSettings(
        address=settings["http"],
        token=token,
        insecure=settings["http_insecure"],
        certificate=settings["http_certificate"],
        key=settings["http_key"],
        pages=dict(settings["http_pages"]),
    )


def has_run(data_dir: StrPath) -> bool:
    """Return whether a data directory belongs to a node already."""
    return os.path.lexists(Path(data_dir, "node.toml"))


def _placement(settings: Settings, directories: list[Path]) -> PlacementConfig:
    # Not the three lowest ids: a node that replaces node 1 must join, and not bootstrap.
    first = tuple(node_id for node_id in settings["nodes"] if node_id <= 3)
    if settings["join"]:
        settings.derive("placement.directory", (), "join")
    else:
        settings.derive("placement.directory", first, "nodes")
    directory = settings["placement.directory"]
    with settings.blame("nodes"):
        # A node that has run, or was restored, has its replica of the directory.
        if not (directory or settings["join"] or has_run(settings["data_dir"])):
            raise ConfigError(
                "none of the nodes 1, 2 and 3 is listed, which would bootstrap the cluster: set"
                " placement.directory to the ids of the cluster's first nodes, or pass --join"
            )
    builtins = {name: BUILTINS[name] for name in settings["builtins"]}
    with settings.blame("objects"):
        classes = import_objects(settings["objects"], directories)
        for kind in classes:
            # Preferring it would let a node without `objects` apply its log with the wrong class.
            if builtins.pop(kind.__name__, kind) is not kind:
                raise ConfigError(
                    f"{kind.__module__}:{kind.__name__} has the name of a built-in type, and nodes"
                    " identify classes by name: rename it, or leave that type out of `builtins` on"
                    " all nodes"
                )
        placement: PlacementConfig = settings.build(
            "placement", objects=[*builtins.values(), *classes]
        )
    for name in ("quota", "zone", "host"):
        with settings.blame(name):
            placement = attrs.evolve(placement, **{name: settings[name]})
    return placement


def _check_protected(settings: Settings, config: NodeConfig) -> None:
    """Reject plaintext between hosts as `open_manager` would, but with advice about our keys."""
    has_tls = config.tls is not None
    with settings.blame("admit_by_certificate"):
        if config.admit_by_certificate and not has_tls:
            raise ConfigError("without TLS, anyone could join: set tls_dir")
    dialled = {
        "nodes": settings["nodes"].values(),
        "join": config.join,
        "advertise": filter(None, [settings["advertise"]]),
    }
    checks = [(name, each, config.transport.insecure) for name in dialled for each in dialled[name]]
    for name, address, is_allowed in (
        *checks,
        ("listen", settings["listen"], config.server.insecure),
    ):
        with settings.blame(name):
            if isinstance(parsed := parse_address(address, low=0), QuicAddress):
                advice = "set tls_dir (see `trioraft certificates`)"
                check_quic(address, has_tls=has_tls, advice=advice)
            if not (has_tls or is_allowed or parsed.is_loopback):
                raise ConfigError(
                    f"{address} is not a loopback address, and plain TCP is unprotected: set"
                    " tls_dir (see `trioraft certificates`), or accept the risk with insecure"
                )


def _check_frames(settings: Settings, config: NodeConfig) -> None:
    """Reject sizes with which no group could open."""
    group, carried = config.group, config.transport.frame_bytes_max - FRAME_OVERHEAD_MAX
    batch = group.append_bytes_max + group.append_entries_max * RECORD_HEADER_SIZE
    for size, names in (
        (group.entry_bytes_max, ["group.entry_bytes_max"]),
        (batch, ["group.append_bytes_max", "group.append_entries_max"]),
    ):
        with settings.blame(*names, "transport.frame_bytes_max"):
            if size > carried:
                raise ConfigError(
                    f"a message may have {size} bytes ({', '.join(names)}), but a frame carries at"
                    f" most {carried}: lower that, or raise transport.frame_bytes_max"
                )
