"""`Calls`, which joins the replica's and the caller's side of an object to its group."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from ._caller import ObjectCaller, ObjectGroup
from ._replica import ObjectReplica, ReplicatedState

if TYPE_CHECKING:
    from ._replicated import Replicated


class Calls:
    """What the library keeps for one replicated object, apart from the user's attributes."""

    __slots__ = (
        "__weakref__",
        "_machine",
        "caller",
        "group",
        "has_stored_caches",
        "replica",
        "state",
    )

    def __init__(self, machine: Replicated) -> None:
        self._machine = machine
        self.group: ObjectGroup | None = None
        self.state: Final = ReplicatedState()
        """Equal on all replicas at the same index."""
        self.replica: Final = ObjectReplica(machine, self.state)
        """Local to this replica. It runs the method bodies."""
        self.caller: Final = ObjectCaller(self, machine)
        """Local to the calling process, and used on its event loop."""
        self.has_stored_caches = False
        """Whether this replica's state is from below `CACHES_LEVEL`; see `_caches`."""

    @property
    def checks_arguments(self) -> bool:
        """Whether arguments must match their annotations before they enter the log. The keyword
        counts too, because a caller may lag behind the entry that made the group strict.
        """
        return self.state.is_strict or self._machine._trioraft_is_strict

    @property
    def lacks_strictness(self) -> bool:
        """Whether the class is strict, and the group is not."""
        return self._machine._trioraft_is_strict and not self.state.is_strict

    def time(self) -> float:
        """Return the caller's wall-clock time, in seconds since the epoch."""
        return self.check("time").time()

    def check(self, method: str) -> ObjectGroup:
        """Return the object's group.

        Raises:
            RuntimeError: the object is not in a group yet, or the caller is a method body.
        """
        if self.replica._running is None and self.group is not None:
            return self.group
        running, name = self.replica.running, type(self._machine).__name__
        if running is not None:
            text = "a body calls no command or query: put what they share into a plain method"
            raise RuntimeError(f"{running.method}() calls {name}.{method}(): {text}")
        if self.group is None:
            raise RuntimeError(
                f"{name}.{method}(): the object is in no group yet: pass it to add_group first"
            )
        return self.group
