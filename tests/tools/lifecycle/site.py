"""What the scenario needs from the place where it runs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import attrs
import trio

from . import shop_v1
from .load import Load


@attrs.frozen
class Node:
    """How a node is started."""

    id: int
    zone: str
    cluster_id: str
    initial: tuple[int, ...]
    """The nodes that bootstrap the cluster. Any other joins through the second of them."""
    shop: ModuleType = shop_v1

    @property
    def contact(self) -> int | None:
        return None if self.id in self.initial else self.initial[1]


class Site(ABC):
    step_seconds: float
    """The time limit of each step."""
    attempts_max = 1
    """How often the operator may try a command."""

    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory, self.nursery = directory, nursery

    def data_of(self, node_id: int) -> Path:
        return self.directory / f"data-{node_id}"

    @abstractmethod
    def address_of(self, node_id: int) -> str: ...

    @abstractmethod
    async def prepare(self, cluster_id: str, node_ids: tuple[int, ...]) -> None:
        """Provide for the nodes of a cluster. Later commands and clients are meant for it."""

    @abstractmethod
    async def start(self, node: Node) -> None:
        """Start a node, and wait until it listens."""

    @abstractmethod
    async def wait_ready(self, node_id: int) -> None: ...

    @abstractmethod
    async def stop(self, node_id: int) -> None:
        """Shut a node down in good order."""

    @abstractmethod
    async def kill(self, node_id: int) -> None: ...

    @abstractmethod
    async def trioraft(self, *words: object, is_online: bool = True) -> Any:
        """Run a command, which must succeed, and return its JSON output."""

    @abstractmethod
    def client_options(self, name: str, node_ids: tuple[int, ...]) -> dict[str, Any]:
        """Return the arguments of `connect`."""

    @abstractmethod
    def clients(self, load: Load, options: dict[str, Any]) -> list[Callable[[], Awaitable[None]]]:
        """Return the clients of a load."""
