"""Formats pending timers, undelivered messages, dead letters and locks. Older nodes report less."""

from __future__ import annotations

from collections.abc import Iterator

from ._connect import Report
from ._output import counted, duration, label


def pending_lines(pending: Report | None) -> Iterator[str]:
    """Format what one group waits for."""
    if pending is None:
        return
    if (lock := pending["lock"]) is not None:
        yield (
            f"locked for {duration(lock['age'])} by transaction {lock['transaction']}, which waits"
            f" for the {lock['waits_for']} of {label(lock['group'], lock['name'])}"
            + (f": {lock['error']}" if lock["error"] else "")
        )
    for each in pending.get("unavailable", ()):
        yield (
            f"{label(each['group'], each['name'])} has been unavailable for"
            f" {duration(each['age'])}, so transactions with it are aborted"
        )
    if pending["queued"]:
        yield f"{counted(pending['queued'], 'call')} queued"
    for channel in pending["channels"]:
        what = "internal message" if channel["is_internal"] else "undelivered message"
        yield (
            f"{counted(channel['messages'], what)} to {label(channel['target'], channel['name'])},"
            f" the oldest for {duration(channel['age'])}"
            + ", STOPPED" * channel["is_stopped"]
            + (f": {channel['error']}" if channel["error"] else "")
        )
    if more := pending["messages"] - sum(each["messages"] for each in pending["channels"]):
        yield f"{counted(more, 'undelivered message')} in other channels"
    if pending["timers"]:
        yield counted(pending["timers"], "pending timer") + _overdue(pending)
    if pending.get("dead_letters") or pending.get("dropped"):
        yield describe_letters(pending)
    if pending["failed"]:
        yield f"{counted(pending['failed'], 'unhandled failure')}, the latest first:"
    for failure in reversed(pending["failures"]):
        text = f": {failure['text']}" if failure["text"] else ""
        yield f"  {failure['call']}: {failure['class_name']}{text}"


def describe_letters(pending: Report) -> str:
    dropped = f", and {pending['dropped']:,} dropped at the limit" if pending["dropped"] else ""
    return counted(pending["dead_letters"], "dead letter") + dropped


def _overdue(pending: Report) -> str:
    overdue = pending["overdue"]
    return f", the first overdue by {duration(overdue)}" if overdue >= 1 else ""


def pending_status_lines(pending: Report | None) -> Iterator[str]:
    """Format the totals of the groups that a node leads, each with the group to look at first."""
    if pending is None:
        return

    def example(key: str) -> str:
        found = next((row for row in pending["groups"] if row[key]), None)
        return "" if found is None else f"; see {label(found['group'], found['name'])}"

    if pending["timers"]:
        yield f"timers     {pending['timers']:,} pending{_overdue(pending)}"
    if pending["messages"]:
        oldest = f"the oldest for {duration(pending['age'])}"
        yield f"messages   {pending['messages']:,} undelivered, {oldest}{example('messages')}"
    if pending["locked"]:
        oldest = f"the longest for {duration(pending['lock_age'])}"
        yield f"locked     {counted(pending['locked'], 'group')}, {oldest}{example('lock')}"
    if pending["failed"]:
        yield f"failures   {pending['failed']:,} without a handler{example('failed')}"
    if pending.get("dead_letters") or pending.get("dropped"):
        yield f"letters    {describe_letters(pending)}{example('dead_letters')}"
    if pending.get("unavailable"):
        count = counted(pending["unavailable"], "unavailable participant")
        yield f"aborting   transactions with {count}{example('unavailable')}"
