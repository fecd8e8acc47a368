"""The pool of a client, which has to find out which nodes exist and how to reach them.

- Connections are kept by node id, at most one each, because an address may lead to any node.
- Dialling runs in the background. A node that is not connected is called through another one, so
  addresses that lead nowhere cost no time, and a direct connection is used as soon as it exists.
- The list of nodes comes from the connected nodes, which are polled. Seed addresses are never
  forgotten, since a name or a load balancer may lead to other nodes later.
- A node that loses contact with the majority is disconnected once. That makes its calls retry
  elsewhere, yet leaves groups usable that have a quorum on its side of a partition.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import attrs
import trio

from .._errors import (
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    RejectedError,
    TransportError,
    explain,
)
from .._types import NodeId
from ._connection import Connection
from ._contacts import Contact, RelayedLink
from ._pool import ConnectionPool, Link, in_batches

logger = logging.getLogger("trioraft.client")

_POLL_INTERVAL: Final = 2.0
"""Seconds between polls of one node, and of each node that has calls in flight."""

_IDLE_AFTER: Final = 20.0
"""Seconds without calls after which a client counts as idle."""

_IDLE_POLL_INTERVAL: Final = 10.0
"""Seconds between the polls of an idle client, of which a node may have thousands."""

_HEAD_START: Final = 0.05
"""Seconds that the first attempt to connect to a node gets before calls are relayed to it."""

_REDIAL_MIN: Final = 0.25
_REDIAL_MAX: Final = 8.0
"""Bounds of the backoff, in seconds, for an address that the client can do without."""

_ROUNDS: Final = 3
"""How often addresses that fail quickly are dialled, because each time may reach another node."""

_QUICK: Final = 1.0
"""Seconds within which a failure counts as quick."""

_TRANSIENT: Final = frozenset({"away", "timeout", "closed", "broken", "busy"})
"""Kinds of `TransportError` that a node can cause by not having started yet."""


@attrs.define(eq=False)
class _Dial:
    """An attempt to connect to an address."""

    relay_at: float
    """When callers stop waiting for it, if they can be relayed."""
    backoff: float
    retry_at: float = math.inf
    """When the address may be dialled again. Infinite until the attempt is over."""
    error: Exception | None = None

    @property
    def is_over(self) -> bool:
        return self.retry_at < math.inf


class ClientPool(ConnectionPool):
    """Follows the cluster's nodes, and reaches each of them directly or through another."""

    def __init__(self, addresses: list[str], dial: Callable[[str], Any], **limits: Any) -> None:
        super().__init__(dial, **limits)
        self._seeds = addresses
        self._clock = trio.lowlevel.current_clock()
        self._nodes: dict[NodeId, str] = {}
        self._ids: dict[str, NodeId] = {}
        """The nodes by their own addresses, as other nodes spell them."""
        self._contacts: dict[NodeId, Contact] = {}
        self._leads_to: dict[str, NodeId] = {}
        """The node that responded last at each address."""
        self._dials: dict[str, _Dial] = {}
        self._changed = trio.Event()
        """Set and replaced when an attempt to connect is over."""
        self._stranded: set[trio.CancelScope] = set()
        """Calls on nodes that are cut off, to be retried once there is a better node."""

    # --- the list of nodes ------------------------------------------------------------------------

    async def _maintain(self) -> None:
        used_at = polled_at = trio.current_time()
        while True:
            await trio.sleep(_POLL_INTERVAL)
            contacts, now = self._ranked(), trio.current_time()
            if not contacts or any(each.is_used or each.is_cut_off for each in contacts):
                used_at = now
            if now >= used_at + _IDLE_AFTER and now < polled_at + _IDLE_POLL_INTERVAL:
                continue
            polled_at = now
            oldest = min(contacts, key=lambda each: each.polled_at, default=None)
            for contact in contacts:
                if contact is oldest or contact.connection.is_waiting:
                    self._poll_soon(contact)
            if all(each.is_cut_off for each in contacts):
                self._dial_more(self._nodes.values())

    def _poll_soon(self, contact: Contact) -> None:
        if not contact.is_polling:
            contact.is_polling = True
            self.start_soon(partial(self._poll, contact))

    async def _poll(self, contact: Contact) -> None:
        was_cut_off = contact.is_cut_off
        try:
            await contact.poll()
        except RaftError as error:  # a lost connection is noticed where it is kept
            if isinstance(error, TransportError) and error.kind in ("fenced", "is-duplicate"):
                contact.scope.cancel()  # it takes the place of the real node with its id
        contact.is_polling = False
        if contact.is_cut_off and not was_cut_off:
            logger.info("node %d is cut off from the others", contact.connection.node_id)
            contact.scope.cancel()
        self._update()

    def _update(self) -> None:
        """Rebuild the list of nodes. Nodes that are cut off may not know of recent changes, so
        they cannot remove any.
        """
        contacts = [each for each in self._ranked() if each.nodes or each.live]
        informed = [each for each in contacts if not each.is_cut_off]
        if informed:
            self._nodes, self._ids = {}, {}
            for scope in self._stranded:
                scope.cancel()
        for contact in sorted(informed or contacts, key=lambda each: each.polled_at):
            self.learn(contact.nodes)
        for book in (self._dials, self._leads_to):
            for address in book.keys() - self._ids.keys() - {*self._seeds}:
                del book[address]

    def learn(self, nodes: Mapping[NodeId, str]) -> None:
        for node_id, address in nodes.items():
            if address:
                self._nodes[node_id], self._ids[address] = address, node_id

    async def addresses_of(self, node_ids: Collection[NodeId]) -> dict[NodeId, str]:
        if not self._nodes.keys() >= {*node_ids}:  # they may have joined since the last poll
            with trio.move_on_after(self.reach_timeout), suppress(RaftError):
                self.learn(await self.call_any("nodes"))
        return {node_id: self._nodes.get(node_id, "") for node_id in node_ids}

    def candidates(self, first: Iterable[str]) -> Iterator[list[str]]:
        contacts = self._ranked()
        connected = [self._nodes.get(each.connection.node_id, each.address) for each in contacts]
        seeds = () if contacts else self._seeds
        return in_batches([*seeds, *first, *connected, *self._nodes.values()])

    def report_failure(self) -> None:
        for contact in self._ranked():
            if trio.current_time() >= contact.polled_at + _REDIAL_MIN:
                self._poll_soon(contact)
        # Another connection helps only if it can lead to a node that is out of reach now. A node
        # that knows no others may be one that is waiting to be admitted.
        informed = [
            each.live for each in self._ranked() if len(each.nodes) > 1 and not each.is_cut_off
        ]
        if not informed or self._nodes.keys() - {*self._connections}.union(*informed):
            self._dial_more(())

    # --- connections ------------------------------------------------------------------------------

    @property
    def _connections(self) -> dict[NodeId, Connection]:
        return {node_id: each.connection for node_id, each in self._contacts.items()}

    def _ranked(self) -> list[Contact]:
        """Return the open connections, starting with the node that hears from the most others."""
        contacts = filter(_is_open, self._contacts.values())
        return sorted(contacts, key=lambda each: (each.is_cut_off, -len(each.live)))

    def _contact_at(self, address: str) -> Contact | None:
        contact = self._contacts.get(self._ids.get(address) or self._leads_to.get(address, 0))
        return contact if contact is not None and _is_open(contact) else None

    def is_connected(self, address: str) -> bool:
        return self._contact_at(address) is not None

    def _gateway_to(self, address: str) -> Contact | None:
        """Return the best node to relay calls, or None if there is none or `address` is a seed."""
        if (node_id := self._ids.get(address)) is None:
            return None
        able = (each for each in self._ranked() if each.live)
        return max(able, key=lambda each: node_id in each.live, default=None)

    async def connection(self, address: str) -> Link:
        if not self._is_running.is_set():
            await self._is_running.wait()
        dial = None
        while (contact := self._contact_at(address)) is None:
            gateway = self._gateway_to(address)
            if dial is None or self.has_ended:
                dial = self._dial_soon(address, is_needed=gateway is None)
            if gateway is not None and (dial.is_over or trio.current_time() >= dial.relay_at):
                return RelayedLink(gateway.connection, self._ids[address])
            if dial.is_over:
                raise dial.error or TransportError("away", None, f"{address} leads to another node")
            with trio.move_on_at(math.inf if gateway is None else dial.relay_at):
                await self._changed.wait()
        return contact.connection

    async def direct(self, address: str, *, is_patient: bool = True) -> Link | None:
        if not self.is_connected(address):
            dial = self._dial_soon(address, is_needed=False)
            while is_patient and not dial.is_over and trio.current_time() < dial.relay_at:
                with trio.move_on_at(dial.relay_at):
                    await self._changed.wait()
        contact = self._contact_at(address)
        if contact is None or (contact.is_cut_off and not self._ranked()[0].is_cut_off):
            return None
        return contact.connection

    def _dial_more(self, addresses: Iterable[str], *, is_needed: bool = False) -> dict[str, _Dial]:
        """Dial the seeds and `addresses`, except for nodes that are connected."""
        return {
            address: self._dial_soon(address, is_needed=is_needed)
            for address in dict.fromkeys([*self._seeds, *addresses])
            if address not in self._ids or not self.is_connected(address)
        }

    def _dial_soon(self, address: str, *, is_needed: bool) -> _Dial:
        """Return the current attempt to connect, or start one.

        Args:
            is_needed: the caller has no alternative, so the backoff does not apply.
        """
        now, last = trio.current_time(), self._dials.get(address)
        if self.has_ended:
            return _Dial(
                now, 0, now, TransportError("closed", None, "the `connect` block has exited")
            )
        if last is None:
            dial = _Dial(now + _HEAD_START, _REDIAL_MIN)
        elif last.is_over and (is_needed or now >= last.retry_at):
            most = _REDIAL_MAX if address in self._ids else _POLL_INTERVAL
            dial = _Dial(now, min(2 * last.backoff, most))
        else:
            return last
        self._dials[address] = dial
        self.start_soon(partial(self._hold, address, dial))
        return dial

    async def _hold(self, address: str, dial: _Dial) -> None:
        """Connect, and keep the connection open unless its node already has one."""
        contact, node_id = None, 0
        try:
            async with self._dial(address) as connection:
                contact, node_id = Contact(connection, address), connection.node_id
                await contact.poll()
                self._leads_to[address] = node_id
                if node_id in self._contacts and _is_open(self._contacts[node_id]):
                    return
                self._contacts[node_id] = contact
                self._dials.pop(address, None)
                self._update()
                self._finish(dial)
                with contact.scope:
                    await connection.ended.wait()
        except Exception as error:  # noqa: BLE001  # it is raised in the tasks that wait
            dial.error = error
        finally:
            if contact is not None and self._contacts.get(node_id) is contact:
                del self._contacts[node_id]
            self._finish(dial)

    def _finish(self, dial: _Dial) -> None:
        dial.retry_at = trio.current_time() + dial.backoff
        self._changed.set()
        self._changed = trio.Event()

    # --- calls to any node ------------------------------------------------------------------------

    async def _reach(self, is_good: Callable[[Contact], bool]) -> list[Exception]:
        """Dial until there is a good connection. If there is a poor one, only try briefly.

        Returns: the errors of the addresses.
        """
        dials = dict[str, _Dial]()
        for _ in range(_ROUNDS):
            if any(map(is_good, self._ranked())):
                break
            started = trio.current_time()
            dials = self._dial_more(self._nodes.values(), is_needed=True)
            with trio.CancelScope() as scope:
                while not all(each.is_over for each in dials.values()):
                    if self._ranked():
                        scope.deadline = started + _REDIAL_MIN
                    await self._changed.wait()
                    if any(map(is_good, self._ranked())):
                        return []
            is_slow = scope.cancelled_caught or trio.current_time() > started + _QUICK
            if is_slow or not any(_is_transient(each.error) for each in dials.values()):
                break
        return [each.error for each in dials.values() if each.error is not None]

    async def discover(self) -> bool:
        """Connect to the first seed node that responds, and fetch the addresses of all nodes.

        Returns: False if no node has responded, but the cluster may still be starting.
        """
        await self._is_running.wait()
        errors = await self._reach(lambda _: True)
        if self._ranked():
            return True
        if self.is_starting and all(map(_is_transient, errors)):
            return False
        for error in errors:
            if not isinstance(error, TransportError):
                raise error
        raise _unreachable(errors)

    async def inherit(self, parent: ClientPool) -> None:
        """Start from what a pool knew before a fork, because its seeds may all be gone by now."""
        await self._is_running.wait()
        self.learn(parent._nodes)
        left = parent.starting_until - parent._clock.current_time()
        self.starting_until = trio.current_time() + left

    async def call_any(self, method: str, *arguments: Any, is_idempotent: bool = True) -> Any:
        """Call a method of the group directory on the best reachable node.

        Raises:
            TransportError: no node is reachable. One that accepts connections, but is too slow or
                too busy to serve them, is retried for `patience`.
            NotLeaderError: there was no response within `patience`.
            OutcomeUnknownError: a request that is not idempotent was sent, but got no response.
        """
        failures = dict[Contact, Exception]()
        is_sent, overload = False, list[Exception]()
        timeout = max(self.patience, self.starting_until - trio.current_time())
        with trio.move_on_after(timeout):
            while True:
                errors = await self._reach(lambda each: not (each.is_cut_off or each in failures))
                untried = [each for each in self._ranked() if each not in failures]
                if not untried or len(failures) >= _ROUNDS + len(self._nodes):
                    for error in failures.values():
                        if isinstance(error, GroupStoppedError):
                            raise error
                    errors = [*failures.values(), *errors]
                    is_dropped = untried and all(map(_is_transient, failures.values()))
                    if not (is_dropped or any(map(_is_overload, errors))):
                        raise _unreachable(errors)
                    overload = errors
                    failures.clear()
                    await trio.sleep(_QUICK)
                    continue
                contact, is_sent, overload = untried[0], True, []
                with trio.CancelScope() as scope:
                    if contact.is_cut_off and is_idempotent:
                        self._stranded.add(scope)
                    try:
                        return await contact.connection.call(method, *arguments)
                    except (TransportError, OutcomeUnknownError, GroupStoppedError) as error:
                        if not (is_idempotent or isinstance(error, TransportError)):
                            raise
                        failures[contact], is_sent = error, False
                    finally:
                        self._stranded.discard(scope)
        if overload:
            raise _unreachable(overload)
        text = f"the group directory did not respond within {timeout:.3g} s"
        if is_sent and not is_idempotent:
            raise OutcomeUnknownError(text, advice="the request may still take effect")
        raise NotLeaderError(None, text)


def _is_open(contact: Contact) -> bool:
    return not (contact.connection.has_ended or contact.scope.cancel_called)


def _is_transient(error: Exception | None) -> bool:
    if isinstance(error, TransportError):
        return error.kind in _TRANSIENT
    return error is None or isinstance(error, OutcomeUnknownError)  # the connection closed


def _is_overload(error: Exception) -> bool:
    return isinstance(error, TransportError) and error.kind in ("timeout", "busy")


def _unreachable(errors: Collection[Exception]) -> TransportError:
    text = "; ".join(dict.fromkeys(map(explain, errors))) or "the connections were lost"
    is_rejected = any(isinstance(error, RejectedError) for error in errors)
    kind = RejectedError if is_rejected else TransportError
    return kind("away", None, f"no node can be reached: {text}")
