"""Finds the transactions and channels of a cluster that are in doubt.

The nodes list candidates from their own replicas, which may be out of date. Each candidate is then
checked with linearizable reads of both groups, so ordinary traffic is never reported.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final

import attrs
import trio

from .._errors import BusyError, GroupNotFoundError, NotAllowedError, RaftError, UnknownMethodError
from .._types import GroupId, NodeId
from ._connect import Nodes, Report
from ._output import label
from ._waiting import announced

DECISIONS: Final = ("committed", "aborted")

_FAILURES_MAX: Final = 10
"""The number of unavailable groups after which the others without a leader are not waited for."""


@attrs.frozen
class Member:
    """A group, and what it knows about a transaction."""

    group: GroupId
    name: str | None
    state: str
    """``locked``, ``queued``, ``committed`` or ``aborted``. A coordinator is ``undecided`` instead
    of the first two, and may also be ``unknown`` (it has no record), ``absent`` or ``unavailable``.
    """


@attrs.frozen
class Transaction:
    id: str
    coordinator: Member
    participants: list[Member]

    @property
    def locked(self) -> list[Member]:
        return [each for each in self.participants if each.state == "locked"]

    def deciders(self, decision: str) -> list[Member]:
        return [each for each in (self.coordinator, *self.participants) if each.state == decision]


@attrs.frozen
class Channel:
    id: str
    group: GroupId
    name: str | None
    target: GroupId | str
    target_name: str | None
    key: str
    birth: str
    is_internal: bool
    sent: int
    confirmed: int
    accepted: int | None
    """The target's number of the last message, or None if the target cannot be read."""
    is_stopped: bool
    error: str | None


class ExchangeInspector:
    """One command's access to the transactions, channels and dead letters of all groups."""

    def __init__(self, cluster: Nodes, timeout: float) -> None:
        self._cluster, self._timeout = cluster, timeout
        self._nodes = sorted({*cluster.addresses, cluster.first.node_id})
        self._homes: dict[GroupId, NodeId] = {}
        self._names: dict[GroupId, str | None] = {}
        self._failures: dict[GroupId, RaftError] = {}
        self._rows: dict[GroupId, Report] = {}
        """The leaders' rows of ``pending-groups``."""
        self.missed: dict[NodeId, str] = {}
        """The nodes that could not be asked, with the reason."""
        self.unread: dict[GroupId, str | None] = {}
        """The groups that could not be examined, with their names."""

    @property
    def rows(self) -> list[Report]:
        """What `begin` has collected from the leaders, by group id."""
        return [self._rows[each] for each in sorted(self._rows)]

    @property
    def is_complete(self) -> bool:
        return not (self.missed or self.unread)

    def gaps(self) -> Report:
        return {
            "missed": [{"node": node_id, "error": text} for node_id, text in self.missed.items()],
            "unread": [{"group": each, "name": name} for each, name in sorted(self.unread.items())],
        }

    def gap_lines(self) -> Iterator[str]:
        for node_id, text in self.missed.items():
            yield f"node {node_id} could not be asked: {text}"
        for group_id, name in sorted(self.unread.items()):
            yield f"{label(group_id, name)} could not be examined: run `trioraft explain` for it"

    # --- requests ---------------------------------------------------------------------------------

    async def _call(self, node_id: NodeId, method: str, *arguments: Any) -> Any:
        # Connecting has a time limit of its own.
        connection = await self._cluster.any_of([node_id])
        with announced(), trio.move_on_after(self._timeout):
            return await connection.call(method, *arguments)
        raise BusyError(f"node {node_id} did not respond within {self._timeout:g} s")

    async def _list(
        self, method: str, *arguments: Any, following: Callable[[Any], list[Any]] | None = None
    ) -> list[tuple[NodeId, Any]]:
        """Return the rows of all nodes. `following` gives the arguments of the next page."""
        rows = list[tuple[NodeId, Any]]()
        for node_id in [*self._nodes]:
            try:
                page = await self._call(node_id, method, *arguments)
                while page:
                    rows += ((node_id, row) for row in page)
                    page = following and await self._call(node_id, method, *following(page[-1]))
            except NotAllowedError:
                raise
            except RaftError as error:
                self._nodes.remove(node_id)
                if not isinstance(error, UnknownMethodError):  # an older node has nothing in doubt
                    self.missed[node_id] = str(error)
        return rows

    async def _ask(self, method: str, group_id: GroupId, *arguments: Any) -> Any:
        """Call a method at any member of a group that can reach its leader.

        Raises:
            GroupNotFoundError: all nodes have denied having the group.
            RaftError: the group is unavailable. It is not asked again.
        """
        if group_id in self._failures:
            raise self._failures[group_id]
        failure: RaftError = GroupNotFoundError(f"group {group_id} is on no node")
        if self.missed:
            failure = RaftError(f"group {group_id} is on no node that responds")
        for node_id in sorted(self._nodes, key=lambda each: each != self._homes.get(group_id)):
            try:
                result = await self._call(node_id, method, group_id, *arguments)
            except GroupNotFoundError:
                continue
            except NotAllowedError:
                raise
            except RaftError as error:
                failure = error
            else:
                self._homes[group_id] = node_id
                return result
        self._failures[group_id] = failure
        raise failure

    async def change(self, method: str, group_id: GroupId, *arguments: Any) -> Any:
        """Call a method once, at the member that has last responded for the group."""
        connection = await self._cluster.any_of([self._homes[group_id]])
        return await connection.call(method, group_id, *arguments)

    async def begin(self) -> None:
        """Collect the groups that are locked, or have undelivered messages or dead letters."""
        unsure, current = await self._collect(), set[GroupId]()
        for group_id in sorted(unsure):
            if len(self._failures) < _FAILURES_MAX:
                with suppress(RaftError):  # any read opens the group, and waits for its replay
                    await self._ask("channel-state", group_id, "")
                    current.add(group_id)
        if current:
            unsure = await self._collect() - current
        self.unread = {each: self._names[each] for each in unsure}

    async def _collect(self) -> set[GroupId]:
        """Read the leaders' rows, and return the groups whose leaders may not have reported."""
        self._rows, unsure = {}, set[GroupId]()
        for node_id, row in await self._list("pending-groups", following=lambda r: [r["group"]]):
            self._names[row["group"]] = row["name"]
            if row["leader"] == node_id:
                self._rows[row["group"]], self._homes[row["group"]] = row, node_id
            elif row["leader"] is None or row["leader"] in self.missed:
                unsure.add(row["group"])
        return unsure - self._rows.keys()

    # --- transactions -----------------------------------------------------------------------------

    async def transactions(self, wanted: str | None = None) -> list[Transaction]:
        """Return the transactions that are in doubt or stuck, or else only the `wanted` one."""
        locks = defaultdict[str, dict[GroupId, Report]](dict)
        for group_id, row in sorted(self._rows.items()):
            lock = row["lock"]
            if lock and lock["waits_for"] == "decision" and wanted in (None, lock["transaction"]):
                locks[lock["transaction"]][group_id] = lock
        found = [await self._examine(id, each, wanted is not None) for id, each in locks.items()]
        return [each for each in found if each is not None]

    async def _examine(
        self, id: str, locks: dict[GroupId, Report], is_wanted: bool
    ) -> Transaction | None:
        key, first = int(id, 16), next(iter(locks.values()))
        state, members, is_listed = "unknown", dict[GroupId, Member](), is_wanted
        for group_id, lock in locks.items():
            # NB: in this order. A decision that is no longer on its way has ended the lock.
            state, is_coming = await self._coordinator_state(first["group"], key, group_id)
            try:
                own, _ = await self._ask("transaction-state", group_id, key, group_id)
            except RaftError:
                self.unread[group_id] = self._names[group_id]
                continue
            if own is not None:
                members[group_id] = Member(group_id, self._names[group_id], own)
            is_listed |= own == "locked" and (lock["is_stuck"] or not is_coming)
        if not is_listed:
            return None
        for _, row in await self._list("find-transaction", key):
            # A lagging replica may still be locked, but any replica's decision is final.
            if row["state"] in DECISIONS and row["group"] != first["group"]:
                members.setdefault(row["group"], Member(**row))
            elif row["state"] in DECISIONS:
                state = row["state"]
        coordinator = Member(first["group"], first["name"], state)
        found = Transaction(id, coordinator, [members[each] for each in sorted(members)])
        return found if found.locked else None

    async def _coordinator_state(
        self, group_id: GroupId, key: int, participant: GroupId
    ) -> tuple[str, bool]:
        """Return the coordinator's state, and whether the participant will hear from it."""
        try:
            state, undelivered = await self._ask("transaction-state", group_id, key, participant)
        except GroupNotFoundError:
            return "absent", False
        except RaftError:
            return "unavailable", False
        if state in ("locked", "queued"):
            return "undecided", True
        return undelivered or state or "unknown", undelivered is not None

    # --- channels ---------------------------------------------------------------------------------

    async def channels(self, wanted: str | None = None) -> list[Channel]:
        """Return the channels that are stopped or stuck, or else only the `wanted` one."""
        ends = dict[tuple[GroupId, str], Any]()
        listed = await self._list("channel-ends", following=lambda row: [row[0], row[2]])
        for node_id, (group_id, name, end, value) in listed:
            ends[group_id, end], self._names[group_id], self._homes[group_id] = value, name, node_id
        found = list[Channel]()
        for (group_id, end), record in sorted(ends.items()):
            side, _, key = end.partition(" ")
            if side != "out" or wanted not in (None, _channel_id(group_id, key, record["birth"])):
                continue
            shown = self._rows.get(group_id, {}).get("channels", ())
            row: Report = next((each for each in shown if each["key"] == key), {})
            is_listed = bool(wanted or row.get("is_stuck") or row.get("is_stopped"))
            target = record["target"] if record["target_id"] is None else record["target_id"]
            accepted = ends.get((target, f"in {group_id} {record['birth']} {key}"), [0, 0])
            if is_listed or accepted not in (record["confirmed"], record["sent"]):
                channel = await self._compare(group_id, key, row.get("error"))
                if channel is not None and (is_listed or channel.is_stopped):
                    found.append(channel)
        return found

    async def _compare(self, group_id: GroupId, key: str, error: str | None) -> Channel | None:
        """Compare the two ends of a channel."""
        try:
            before = after = await self._ask("channel-state", group_id, key)
            accepted = before and await self._accepted(group_id, key, before)
            if accepted is not None:
                after = await self._ask("channel-state", group_id, key, *accepted)
        except RaftError:
            self.unread[group_id] = self._names[group_id]
            return None
        if after is None or any(after[each] != before[each] for each in ("birth", "confirmed")):
            return None  # it has made progress
        target = after["target"]
        return Channel(
            id=_channel_id(group_id, key, after["birth"]),
            group=group_id,
            name=self._names[group_id],
            target=target,
            target_name=target if isinstance(target, str) else self._names.get(target),
            key=key,
            birth=after["birth"],
            is_internal=after["is_internal"],
            sent=after["sent"][0],
            confirmed=after["confirmed"][0],
            accepted=None if accepted is None else accepted[0],
            is_stopped=accepted is not None and not after["has_sent"],
            error=error,
        )

    async def _accepted(self, source: GroupId, key: str, record: Report) -> Any:
        """Return the target's position, or None if the target is gone or unavailable."""
        target = record["target"] if record["target_id"] is None else record["target_id"]
        try:
            if isinstance(target, str):
                found = await self._call(self._cluster.first.node_id, "locate-group", target)
                if found["group"] is None:
                    return None
                target = found["group"]["id"]
            return await self._ask("accepted-position", target, source, record["birth"], key)
        except GroupNotFoundError:
            return None
        except RaftError:
            if isinstance(target, int):
                self.unread[target] = self._names.get(target)
            return None


def _channel_id(group_id: GroupId, key: str, birth: str) -> str:
    """The id includes the birth, so that a repeated command cannot end the channel's successor."""
    return blake2b(f"{group_id} {birth} {key}".encode(), digest_size=6).hexdigest()
