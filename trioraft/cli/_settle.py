"""``trioraft in-doubt`` lists the transactions and channels that need an operator, and ``trioraft
settle`` resolves one. `_doubts` finds them.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable, Iterator
from typing import Final

import attrs

from .._errors import ConfigError
from ._client import bounded
from ._connect import Report, open_nodes
from ._doubts import DECISIONS, Channel, ExchangeInspector, Member, Transaction
from ._output import EXIT_OK, EXIT_PROBLEM, RefusedError, counted, finish, label, listed, print_line

_STATES: Final = {
    "locked": "is locked, and waits for the decision",
    "queued": "has not voted",
    "committed": "has committed",
    "aborted": "has aborted",
    "undecided": "is running, and has not decided yet",
    "unknown": "has no record of it",
    "absent": "does not exist",
    "unavailable": "is unavailable, and may have decided",
}

_OPPOSITE: Final = {"commit": "aborted", "abort": "committed"}


def _labels(members: Iterable[Member]) -> str:
    return listed([label(each.group, each.name) for each in members])


# --- transactions ---------------------------------------------------------------------------------


def _transaction_objection(found: Transaction, action: str) -> str | None:
    """Return why a choice needs ``--force``, or None if it does not."""
    if others := found.deciders(_OPPOSITE[action]):
        return f"{_labels(others)} {_OPPOSITE[action]} it, so it would take effect only in part"
    if found.coordinator.state == "undecided":
        return "the coordinator is running and may decide otherwise: wait for it"
    is_decided = any(map(found.deciders, DECISIONS))
    if found.coordinator.state == "unavailable" and not is_decided:
        return "the coordinator may have decided otherwise: restore its majority, or recover it"
    return None


def _transaction_risk(found: Transaction, action: str) -> str:
    is_lost = found.coordinator.state not in (*DECISIONS, "undecided")
    if action == "abort":
        risk = "discards the steps of the locked groups"
        if not found.deciders("aborted"):
            risk += ". The caller, or a group that no longer remembers, may have seen a commit"
    else:
        risk = "runs the steps of the locked groups"
        if is_lost:
            risk += ". The coordinator's own steps may be lost: check its data, and repeat them"
        if not found.deciders("committed"):
            risk += ". Groups that had not voted never run theirs"
    return risk


def _transaction_lines(found: Transaction) -> Iterator[str]:
    yield f"transaction {found.id}"
    coordinator = found.coordinator
    yield f"  {_labels([coordinator])}, the coordinator, {_STATES[coordinator.state]}"
    for each in found.participants:
        yield f"  {_labels([each])} {_STATES[each.state]}"


# --- channels -------------------------------------------------------------------------------------


def _channel_objection(found: Channel) -> str | None:
    if found.is_stopped:
        return None
    return "the channel has not stopped, and delivers each message once when the target is ready"


def _maybe_applied(found: Channel) -> int:
    """Return how many of the waiting messages the target may have applied."""
    last = min(found.sent, found.accepted or 0) if found.is_stopped else found.sent
    return max(0, last - found.confirmed)


def _channel_risk(found: Channel, action: str) -> str:
    if found.sent == found.confirmed:
        return "lets later messages start a new channel"
    doubtful = _maybe_applied(found)
    if action == "resend":
        risk = "sends the waiting messages again"
        if not doubtful:
            return f"{risk}. The target has applied none of them"
        what = "applied twice, with the steps of their transactions"
        return f"{risk}. Up to {doubtful:,} may be {what if found.is_internal else 'applied twice'}"
    if found.is_internal:
        return (
            "drops the waiting votes, decisions and failure reports. Groups may stay locked, and"
            " error handlers may never run"
        )
    risk = "drops the waiting messages, and runs their error handlers"
    return risk + f". Up to {doubtful:,} may have been applied nevertheless" * bool(doubtful)


def _channel_lines(found: Channel) -> Iterator[str]:
    source, target = label(found.group, found.name), label(found.target, found.target_name)
    kind = "internal channel" if found.is_internal else "channel"
    state = "has stopped" if found.is_stopped else "is waiting"
    waiting = counted(found.sent - found.confirmed, "waiting message")
    yield f"{kind} {found.id} from {source} to {target} {state}, with {waiting}"
    if found.accepted is None or not found.is_stopped:
        yield f"  {found.error or 'the target has not accepted the next message'}"
    elif found.accepted < found.confirmed:
        lost = counted(found.confirmed - found.accepted, "message")
        yield f"  {target} has lost {lost} that it had confirmed, and {source} has no copy"
    else:
        yield f"  {target} has accepted messages that {source} no longer remembers sending"


# --- the commands ---------------------------------------------------------------------------------


def _choices(found: Transaction | Channel) -> dict[str, Report]:
    """Return the ``risk`` of each action, and the ``objection`` that ``--force`` overrides."""
    if isinstance(found, Channel):
        return {
            action: {"risk": _channel_risk(found, action), "objection": _channel_objection(found)}
            for action in ("resend", "fail")
        }
    return {
        action: {
            "risk": _transaction_risk(found, action),
            "objection": _transaction_objection(found, action),
        }
        for action in _OPPOSITE
    }


def _document(found: Transaction | Channel) -> Report:
    fields = attrs.asdict(found, filter=lambda field, _: field.name not in ("key", "birth"))
    return fields | {"choices": _choices(found)}


def _lines(found: Transaction | Channel, only: str | None = None) -> Iterator[str]:
    yield from _channel_lines(found) if isinstance(found, Channel) else _transaction_lines(found)
    for action, choice in _choices(found).items():
        if only in (None, action):
            yield f"  trioraft settle {found.id} {action}"
            yield f"    {choice['risk']}"
            if choice["objection"]:
                yield f"    needs --force: {choice['objection']}"


async def list_doubts(options: Namespace) -> int:
    async with open_nodes(options) as cluster:
        inspector = ExchangeInspector(cluster, options.timeout)
        await inspector.begin()
        transactions, channels = await inspector.transactions(), await inspector.channels()
    found: list[Transaction | Channel] = [*transactions, *channels]
    document = {
        "transactions": [*map(_document, transactions)],
        "channels": [*map(_document, channels)],
        **inspector.gaps(),
    }
    lines = [line for each in found for line in _lines(each)] or [
        "nothing is in doubt" + " in the groups that were examined" * (not inspector.is_complete)
    ]
    code = EXIT_OK if inspector.is_complete and not found else EXIT_PROBLEM
    return finish(options, document, [*lines, *inspector.gap_lines()], code)


async def settle(options: Namespace) -> int:
    action, is_transaction = options.action, options.action in _OPPOSITE
    async with open_nodes(options) as cluster:
        inspector = ExchangeInspector(cluster, options.timeout)
        await inspector.begin()
        matches = await (inspector.transactions if is_transaction else inspector.channels)(
            options.id
        )
        if not matches:
            kind = "transaction" if is_transaction else "channel"
            raise ConfigError(
                f"no {kind} with the id {options.id!r} is in doubt: run `trioraft in-doubt`"
            )
        found = matches[0]
        if not options.json:
            for line in (*_lines(found, action), *inspector.gap_lines()):
                print_line(line)
        choice = _choices(found)[action]
        if choice["objection"] and not options.force:
            raise RefusedError(f"nothing was changed: {choice['objection']} (see --force)")
        if not options.yes:
            raise RefusedError(f"nothing was changed: pass --yes. This {choice['risk']}")
        if isinstance(found, Channel):
            result, text = await _close(inspector, found, action, options.timeout)
        else:
            result, text = await _decide(inspector, found, action, options.timeout)
    return finish(options, {"id": found.id, "action": action, **result, **inspector.gaps()}, [text])


async def _decide(
    inspector: ExchangeInspector, found: Transaction, action: str, seconds: float
) -> tuple[Report, str]:
    settled = list[Member]()
    for each in found.locked:
        with bounded(seconds, is_write=True):
            if await inspector.change("settle", each.group, int(found.id, 16), action == "commit"):
                settled.append(each)
    done = "committed" if action == "commit" else "aborted"
    text = f"{done} in {_labels(settled)}" if settled else "nothing was changed"
    if others := [each for each in found.locked if each not in settled]:
        text += f"; the lock of {_labels(others)} had ended already"
    return {"groups": [each.group for each in settled]}, text


async def _close(
    inspector: ExchangeInspector, found: Channel, action: str, seconds: float
) -> tuple[Report, str]:
    with bounded(seconds, is_write=True):
        count = await inspector.change(
            "close-channel", found.group, found.key, found.birth, action == "resend"
        )
    done = "queued again" if action == "resend" else "failed"
    return {"messages": count}, f"the channel is closed, with {counted(count, 'message')} {done}"
