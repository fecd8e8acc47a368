"""Backward compatibility for code written against earlier transport interfaces."""

from __future__ import annotations

import functools
import inspect
import warnings
from typing import TYPE_CHECKING, Any

from .._deprecation import INTERNAL, deprecated
from .._platform import signature_of
from .._types import NodeId

if TYPE_CHECKING:
    from ._memory import Conditions, MemoryTransport


def adapt_subclass(cls: type) -> None:
    """Adapt the methods that a custom transport defines with their old signatures."""
    set_address: Any = vars(cls).get("set_address")
    if inspect.isfunction(set_address) and not any(
        parameter.kind is parameter.VAR_POSITIONAL
        for parameter in signature_of(set_address).parameters.values()
    ):

        @functools.wraps(set_address)
        def set_first_address(self: object, *arguments: Any, **keywords: Any) -> None:
            # The old signature has no fallback addresses.
            set_address(self, *arguments[:2], **keywords)

        cls.set_address = set_first_address  # type: ignore[attr-defined]  # `cls` is a transport
    if inspect.iscoroutinefunction(vars(cls).get("send_install_snapshot")):
        # Warn now, rather than fail when a follower first needs a snapshot.
        warnings.warn(
            f"{cls.__name__} cannot send snapshots: send_install_snapshot(peer) must now return an"
            " async context manager that yields a function to send each piece",
            FutureWarning,
            stacklevel=4,
        )


class DeprecatedNetworkMembers:
    """Former members of `MemoryNetwork`."""

    if TYPE_CHECKING:
        _nodes: dict[NodeId, MemoryTransport]
        _cuts: set[tuple[NodeId, NodeId]]

        def _conditions_between(self, source: NodeId, target: NodeId) -> Conditions: ...

    @deprecated(INTERNAL)
    def reach(self, source: NodeId, target: NodeId) -> MemoryTransport | None:
        """Return the transport that `source` reaches when it dials `target`, if any."""
        return None if (source, target) in self._cuts else self._nodes.get(target)

    @deprecated("keep the values that you pass to set_delay() and set_loss()")
    def weather(self, source: NodeId, target: NodeId) -> Conditions:
        """Return the delay, jitter and loss that are set from `source` to `target`."""
        return self._conditions_between(source, target)


class DeprecatedTransportMembers:
    """Former members of `MemoryTransport`."""

    if TYPE_CHECKING:

        def retry_now(self, peer: NodeId) -> None: ...

    @deprecated("use retry_now()")
    def dial_soon(self, peer: NodeId) -> None:
        """The former name of `retry_now`."""
        self.retry_now(peer)

    @deprecated("it does nothing, so remove the call")
    def wake(self) -> None:
        """Do nothing: the transport's tasks now wake up whenever they have work."""
