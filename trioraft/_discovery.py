"""Finds the cluster for a client or a command that was given no address.

The order is: explicit arguments, environment variables, a running ``trioraft dev``, and the default
address.

``trioraft dev`` announces its cluster in a per-user file, and holds an exclusive `flock` on that
file while it runs. The kernel releases the lock however the process ends, so an unlocked file is
stale. A process id could not show that, because ids are reused.
"""

from __future__ import annotations

import json
import os
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal

import attrs

from ._errors import ConfigError
from ._paths import absolute_path

DEFAULT_ADDRESS: Final = "127.0.0.1:5001"

FILE_VARIABLE: Final = "TRIORAFT_DEV_FILE"

FILES: Final = ("certificate.pem", "key.pem", "authorities.pem")
"""The files in a node's or client's certificate directory, in the order of `TlsConfig`."""

_FILE_BYTES_MAX: Final = 1 << 16

_LOCK_ATTEMPTS: Final = 20


@attrs.frozen
class Target:
    """Where to connect."""

    addresses: tuple[str, ...]
    """Seed nodes. Any of them may be down."""
    cluster_id: str
    """Empty if any cluster will do."""
    certificates: Path | None
    """The directory with `FILES` that ``TRIORAFT_CERTIFICATES`` names, if it applies."""
    source: Literal["argument", "variable", "dev", "default"]
    """Where the addresses came from."""


@attrs.frozen
class DevCluster:
    """What ``trioraft dev`` announces."""

    cluster_id: str
    addresses: tuple[str, ...]
    pid: int


def discover(
    addresses: Iterable[str] | str | None = None,
    cluster_id: str | None = None,
    *,
    has_tls: bool = False,
) -> Target:
    """Fill in the arguments that are None. This reads one small local file at most.

    ``TRIORAFT_CERTIFICATES`` applies only if `addresses` is None, so that a program which names its
    nodes does not depend on the environment. A caller that asks for TLS or for another cluster id
    never gets the development cluster.

    Raises:
        ConfigError: a variable holds an invalid path.
    """
    if cluster_id is None:
        cluster_id = _variable("TRIORAFT_CLUSTER")
    if addresses is not None:
        given = (addresses,) if isinstance(addresses, str) else tuple(addresses)
        return Target(given, cluster_id, None, "argument")
    certificates = None
    if not has_tls and (directory := _variable("TRIORAFT_CERTIFICATES")):
        certificates = absolute_path(directory, "TRIORAFT_CERTIFICATES")
    if listed := _variable("TRIORAFT_NODE"):
        return Target(split_addresses(listed), cluster_id, certificates, "variable")
    dev = None if has_tls or certificates else running_dev_cluster()
    if dev is not None and cluster_id in ("", dev.cluster_id):
        return Target(dev.addresses, dev.cluster_id, None, "dev")
    return Target((DEFAULT_ADDRESS,), cluster_id, certificates, "default")


def split_addresses(text: str) -> tuple[str, ...]:
    """Split a list at its commas. The path of a Unix socket may contain commas, so it is kept."""
    if text.startswith("unix:"):
        return (text,)
    return tuple(part.strip() for part in text.split(",") if part.strip()) or (text,)


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def dev_file() -> Path:
    """Return the file in which ``trioraft dev`` announces its cluster.

    Raises:
        ConfigError: the variable holds an invalid path, or the home directory is unknown.
    """
    # Not under XDG_RUNTIME_DIR or TMPDIR, which differ between one user's terminals and editors.
    default = "~/.local/state/trioraft/dev.json"
    return absolute_path(_variable(FILE_VARIABLE) or default, FILE_VARIABLE)


def running_dev_cluster() -> DevCluster | None:
    """Return this user's development cluster; None if the file is missing, stale or not private."""
    if not hasattr(os, "O_NONBLOCK"):  # Windows, where nodes do not run
        return None
    try:
        descriptor = os.open(dev_file(), os.O_RDONLY | os.O_NONBLOCK)
    except (OSError, ConfigError):
        return None
    try:
        if not _is_private(descriptor) or _try_lock(descriptor, is_exclusive=False):
            return None
        return _parse(os.read(descriptor, _FILE_BYTES_MAX))
    except (OSError, ImportError, AttributeError):  # no file locks, or no user ids
        return None
    finally:
        os.close(descriptor)


def _parse(data: bytes) -> DevCluster | None:
    try:
        document = json.loads(data)
    except (ValueError, RecursionError):  # not written yet, or corrupt
        return None
    match document:
        case {"cluster_id": str(cluster_id), "addresses": [_, *_] as addresses, "pid": int(pid)}:
            return DevCluster(cluster_id, tuple(map(str, addresses)), pid)
    return None


class AlreadyRunningError(ConfigError):
    """Another ``trioraft dev`` holds the file."""


@contextmanager
def announce(cluster: DevCluster) -> Iterator[None]:
    """Make `cluster` this user's development cluster for the duration of the block.

    Raises:
        AlreadyRunningError: there is one already.
        ConfigError: the file cannot be used.
    """
    path = dev_file()
    advice = f"set {FILE_VARIABLE} to another file, in every terminal that uses this cluster"
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NONBLOCK, 0o600)
    except OSError as error:
        raise ConfigError(f"cannot write {path} ({error.strerror}): {advice}") from None
    try:
        if not _is_private(descriptor):
            raise ConfigError(f"{path} is not a file that only you can write: {advice}")
        is_locked = _wait_for_lock(descriptor)
        other = _parse(data := os.read(descriptor, _FILE_BYTES_MAX))
        if not is_locked:
            where = f" (pid {other.pid}, at {other.addresses[0]})" if other else ""
            raise AlreadyRunningError(
                f"`trioraft dev` is already running{where}: use it, stop it, or {advice}"
            )
        if data and other is None:
            raise ConfigError(f"{path} has other contents, which would be lost: {advice}")
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, json.dumps(attrs.asdict(cluster)).encode(), 0)
        # The file is never removed: two processes could then lock different files of one name.
        yield
    finally:
        os.close(descriptor)


def _is_private(descriptor: int) -> bool:
    """Whoever can write the file decides where this user's clients send their data."""
    found = os.fstat(descriptor)
    is_shared = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return stat.S_ISREG(found.st_mode) and found.st_uid == os.geteuid() and not is_shared


def _wait_for_lock(descriptor: int) -> bool:
    """Retry briefly, because a client holds a shared lock while it checks a stale file."""
    for _ in range(_LOCK_ATTEMPTS):
        if _try_lock(descriptor, is_exclusive=True):
            return True
        time.sleep(0.01)
    return False


def _try_lock(descriptor: int, *, is_exclusive: bool) -> bool:
    import fcntl  # missing on Windows

    try:
        fcntl.flock(descriptor, (fcntl.LOCK_EX if is_exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
