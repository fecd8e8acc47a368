"""Lets a named group finish its transactions and messages before it is deleted.

A coordinator that is deleted before it has delivered its decision would leave the other groups
locked. Waiting for an idle moment is not enough, so the ``drain`` entry also keeps the group out of
new transactions for a while. A group without an exchange is neither opened nor written to.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from .._errors import GroupStoppedError, RaftError
from .._types import GroupId
from ..client import PlacedGroup
from ..group import driver_of
from ..replicated import Replicated, calls_of
from ._calling import Relay
from ._parts import NodeParts
from .courier import Replica

DRAIN_TIMEOUT: Final = 15.0
"""Seconds. This outlasts the timeout of a transaction whose participant is unavailable."""

_PAUSE_MIN: Final = 0.01
_PAUSE_MAX: Final = 0.5
_REPORT_SECONDS: Final = 1.0

_log = logging.getLogger("trioraft.node")


async def drain_named(
    parts: NodeParts, relay: Relay, find: Callable[[str], Awaitable[PlacedGroup]], name: str
) -> None:
    """Drain a group through one of its nodes. Errors are ignored, so that a broken group can still
    be deleted.
    """
    if type(name) is not str:
        return  # the deletion reports it
    with trio.move_on_after(DRAIN_TIMEOUT), suppress(RaftError):
        group = await find(name)
        hosting, me = parts.hosting, parts.node_id
        is_usable = hosting.key_of(group.id) and hosting.failure_of(group.id) is None
        if is_usable and me in hosting.members_of(group.id) and await drain(parts, group.id):
            return
        # A replica that lags may lack the group's first message or transaction.
        for node_id in sorted({*group.nodes} - {me}):
            with suppress(RaftError):
                if await relay.call(None, node_id, "drain", [group.id], None):
                    return


async def drain(parts: NodeParts, group_id: GroupId) -> bool:
    """Wait up to `DRAIN_TIMEOUT` until a group has no lock and no undelivered message.

    Returns:
        False at once if the local replica's log has no exchange, or the replica has stopped.
    """
    if not parts.hosting.resumption.may_have_work(group_id):
        return False
    group = parts.replicas.get(group_id)
    if not isinstance(group.machine, Replicated):
        return False
    state, replica, pause = calls_of(group.machine).state, Replica(driver_of(group)), _PAUSE_MIN
    try:
        with trio.move_on_after(DRAIN_TIMEOUT):
            while True:
                try:
                    await replica.catch_up()
                    if state.exchange is None or await replica.propose(
                        "drain", seconds=DRAIN_TIMEOUT
                    ):
                        break
                except GroupStoppedError:
                    return False
                except RaftError:
                    pass  # there may be a leader at the next attempt
                await trio.sleep(pause)
                pause = min(2 * pause, _PAUSE_MAX)
    finally:
        # Shielded, because the caller's timeout ends first.
        with trio.move_on_after(_REPORT_SECONDS, shield=True), suppress(RaftError):
            await _report_unfinished(parts, replica)
    return True


async def _report_unfinished(parts: NodeParts, replica: Replica) -> None:
    messages, letters = await replica.inspect(
        lambda exchange: (exchange.channels.backlog, len(exchange.letters))
    )
    if messages or letters:
        _log.warning(
            "group %r is being deleted with %d undelivered messages and %d dead letters",
            *(parts.directory.name_of(replica.id) or replica.id, messages, letters),
        )
