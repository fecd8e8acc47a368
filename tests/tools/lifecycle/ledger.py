"""The clients' own record of acknowledged writes, against which the cluster's data is checked."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import attrs


class ScenarioError(AssertionError):
    """The cluster broke a promise, or a step did not do what it should."""


def require(condition: object, text: str) -> None:
    if not condition:
        raise ScenarioError(text)


class Write(NamedTuple):
    item: Any
    """What a later read must find, exactly once. None if the write leaves nothing behind."""
    token: int | None = None
    """A fencing token, version or row id. It must exceed those of all earlier writes."""
    consumed: Any = None
    """An item that the write removed."""


@attrs.define
class Account:
    """The acknowledged writes to one group. Threads share it, so it is only appended to."""

    name: str
    writes: list[Write] = attrs.Factory(list)

    def highest_token(self) -> int:
        return max((each.token or 0 for each in self.writes), default=0)

    def record(self, write: Write, highest_before: int) -> None:
        """Add a write that began when `highest_token` returned `highest_before`."""
        require(
            write.token is None or write.token > highest_before,
            f"{self.name}: token {write.token} went back from {highest_before}",
        )
        self.writes.append(write)

    def check(self, found: Collection[Any]) -> None:
        """Check that the group holds exactly what was acknowledged."""
        self._reject("tokens given twice", _repeated(each.token for each in self.writes))
        self._reject("writes doubled", _repeated([*found, *_consumed(self.writes)]))
        self._reject("writes lost", _items(self.writes) - {*found, *_consumed(self.writes)})
        self._reject("writes that nobody made", {*found} - _items(self.writes))

    def check_restored(self, found: Collection[Any], begun: int, ended: int) -> None:
        """Check a backup that ran from write number `begun` to `ended`."""
        before = self.writes[:begun]
        self._reject("writes doubled", _repeated([*found, *_consumed(before)]))
        self._reject("writes lost", _items(before) - {*found, *_consumed(self.writes[:ended])})
        self._reject("writes from after the backup", {*found} - _items(self.writes[:ended]))

    def _reject(self, what: str, items: Collection[Any]) -> None:
        require(not items, f"{self.name}: {len(items)} {what}, such as {sorted(items)[:3]}")


def _items(writes: Iterable[Write]) -> set[Any]:
    return {each.item for each in writes} - {None}


def _consumed(writes: Iterable[Write]) -> list[Any]:
    return [each.consumed for each in writes if each.consumed is not None]


def _repeated(items: Iterable[Any]) -> list[Any]:
    return [item for item, count in Counter(items).items() if count > 1 and item is not None]
