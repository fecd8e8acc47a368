"""Size limits for the built-in collections.

The limit is replicated state: a command sets it, and the snapshot header stores it. The usage is
not stored. It is computed from the contents (`SortedDict._logical_bytes`), so all replicas agree on
it, whichever snapshot they restored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from .._errors import QuotaExceededError, check_whole
from .._features import QUOTA_LEVEL
from ..replicated import Replicated, checked, command, of_library, query

if TYPE_CHECKING:
    from ..replicated import SortedDict


def check_quota(bytes_max: object) -> None:
    """Check the argument of `set_quota`.

    Raises:
        ConfigError: it is neither None nor a number of bytes.
    """
    if bytes_max is not None:
        check_whole("bytes_max", bytes_max, 0, 2**63 - 1, " of bytes")


class WithQuota(Replicated, is_base=True):
    """A collection whose size can be limited."""

    _trioraft_counted: ClassVar[tuple[str, ...]]
    """The attributes whose contents count toward the quota. Each is a `SortedDict`."""

    @of_library(QUOTA_LEVEL)
    @checked(bytes_max=check_quota)
    @command
    def set_quota(self, bytes_max: int | None) -> None:
        """Limit the size of this object, in logical bytes. None removes the limit.

        A write that would grow the object beyond the limit raises `QuotaExceededError` and changes
        nothing. Reads, deletes and writes that do not grow the object always work, so the limit may
        be lower than the current usage.

        Raises:
            ConfigError: `bytes_max` is negative or not an integer.
            VersionError: a member of the group runs a release of trioraft without quotas.

        *Cancellation:* the limit may still be set. Calling again is harmless.
        """
        check_quota(bytes_max)
        self._trioraft.state.quota = bytes_max
        self._trioraft_replaced()

    @of_library(QUOTA_LEVEL)
    @query
    def quota(self) -> dict[str, Any]:
        """Return the logical bytes in use (``used``) and the quota (``limit``; None: no limit).

        Each value in the object counts 9 bytes, including each container and each of its items. A
        string or `bytes` also counts its length, in UTF-8.
        """
        return {"used": _used(self), "limit": self._trioraft.state.quota}

    def _trioraft_usage(self) -> tuple[int, int] | None:
        limit = self._trioraft.state.quota
        # Read only cached counts: with `blocking = True`, a command may be modifying the items.
        used = sum(items._bytes or 0 for items in _counted(self))
        return None if limit is None else (used, limit)

    def _trioraft_replaced(self) -> None:
        self._trioraft.replica.local = None  # it has missed the commands that a snapshot covers
        if self._trioraft.state.quota is not None:
            _used(self)  # count now, for status and so that no later command has to


def _counted(machine: WithQuota) -> list[SortedDict[Any, Any]]:
    return [getattr(machine, name) for name in machine._trioraft_counted]


def _used(machine: WithQuota) -> int:
    return sum(items._logical_bytes() for items in _counted(machine))


def check_room(machine: WithQuota, items: SortedDict[Any, Any], key: str, value: object) -> None:
    """Check that ``items[key] = value`` stays within the quota, or does not grow the object.

    Raises:
        QuotaExceededError: it does neither.
    """
    if machine._trioraft.state.quota is not None:
        check_growth(machine, items._growth(key, value))


def check_growth(machine: WithQuota, growth: int) -> None:
    """Raise `QuotaExceededError` if the object has no room to grow by this many bytes."""
    limit, used = machine._trioraft.state.quota, _used(machine)
    if limit is not None and growth > 0 and used + growth > limit:
        raise QuotaExceededError(
            f"group {machine.context.group_id} uses {used} of the {limit} bytes of its quota, and"
            f" this write needs {growth} more: make room, or raise the quota with set_quota()"
        )
