"""Checks messages and transactions across the groups of a test cluster.

A committed transaction takes effect at one moment in all its groups: when its coordinator decides.
That moment must lie within the call, and while each group is locked. `_verdict` then requires every
later query to reflect the transaction. Each group is linearizable with the transaction at that same
moment, so the whole history is strictly serializable.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, TypeAlias

from ..._types import GroupId, Index
from ...replicated import Call, CallCodec
from ...replicated.exchange import PREFIX
from ...replicated.values import is_finished, is_typed
from ...wire import decode_value, encode_value
from ._history import NEVER, History, Moment, comparable, describe, without_defaults
from ._trace import Trace

Commits: TypeAlias = dict[GroupId, list[tuple[Moment, Index]]]
"""For each group: when a transaction was decided, and the entry that ran its steps there."""


def check_transactions(
    histories: Mapping[GroupId, History], traces: Mapping[GroupId, Trace], live: set[GroupId]
) -> Commits:
    """Check that each transaction has committed in all its groups or in none, as its caller heard.

    Args:
        live: the groups that have not been deleted.

    Raises:
        PropertyViolation: a check failed.
    """
    commits: Commits = defaultdict(list)
    for coordinator, history in histories.items():
        for entry in history.exchanged.values():
            arguments = entry.call.arguments
            if entry.call.name != f"{PREFIX}begin" or not arguments["is_atomic"]:
                continue
            key, plan = arguments["key"], arguments["plan"]
            endings = {each: traces[each].endings.get(key) for each, _ in plan if each in traces}
            done = {each: end for each, end in endings.items() if end and end.is_committed}
            decided = done[coordinator].entry.moment if coordinator in done else None
            missing = [
                each
                for each in endings
                if each not in done and each in live and traces[each].locked_by != key
            ]
            if done and (decided is None or missing):
                history.violate(
                    "transactions are atomic",
                    f"this transaction has committed only in groups {[*done]}:\n"
                    f"{_show(plan, history)}",
                )
            for group_id, ending in done.items():
                if decided is None or ending.entry.moment < decided:
                    text = f"group {group_id} has committed before the coordinator decided"
                    history.violate("transactions are atomic", f"{text}:\n{_show(plan, history)}")
                commits[group_id].append((decided, ending.entry.context.index))
            asked = history.transactions.get(key)
            if asked is None or asked.ended == NEVER:
                continue
            is_committed, answers = decode_value(asked.answer)
            heard = {
                each: [*map(comparable, own)] for (each, _), own in zip(plan, answers, strict=False)
            }
            if is_committed != (decided is not None and decided < asked.ended) or any(
                heard.get(each) != ending.answers for each, ending in done.items()
            ):
                history.violate(
                    "results of transactions",
                    f"{asked.began} to {asked.ended}: the caller got a different outcome than the"
                    f" groups had:\n{_show(plan, history)}",
                    asked,
                )
    return commits


def _show(plan: list[Any], history: History) -> str:
    calls = ((group_id, CallCodec().decode(step)) for group_id, steps in plan for step in steps)
    return "\n".join(
        f"group {each}: {describe(call.name, call.arguments, history.secrets)}"
        for each, call in calls
    )


def check_messages(
    histories: Mapping[GroupId, History],
    traces: Mapping[GroupId, Trace],
    names: Mapping[GroupId, str],
    *,
    is_complete: bool,
) -> None:
    """Check that messages were applied at most once, and in order.

    Args:
        is_complete: no message is in flight, so each must have been applied, have failed, or wait
            for a full queue.

    Raises:
        PropertyViolation: a check failed.
    """
    for source, trace in traces.items():
        count = 0
        for target, theirs in traces.items():
            received = [call for sender, call in theirs.received if sender == source]
            sent = [each for each in trace.sent if each[0] in (target, names.get(target))]
            wrong = _first_unsent(sent, received, theirs.converts)
            if wrong is not None:
                shown = describe(wrong.name, wrong.arguments, histories[target].secrets)
                histories[target].violate(
                    "messages are applied once",
                    f"group {target} applied {shown} out of order,"
                    f" or more often than group {source} sent it. If its arguments differ between"
                    " replicas, trioraft.testing.check finds the cause",
                )
            count += len(received) - theirs.returned[source]
        if is_complete and (lost := len(trace.sent) - count - trace.failed - trace.unconfirmed) > 0:
            text = f"{lost} messages of group {source} were not applied, and did not fail either"
            histories[source].violate("messages are applied once", text)


def _first_unsent(
    sent: list[tuple[GroupId | str, bytes]], received: list[Call], converts: bool
) -> Call | None:
    """Return the first received call that is not among the remaining sent ones."""
    calls = [decode_value(deferred) for _, deferred in sent]
    if len({address for address, _ in sent}) > 1:
        # Messages to a group's name and to its id may overtake each other, so only count them.
        calls = sorted([name, [], {}] for name, *_ in calls)
        received = sorted(received, key=lambda call: call.name)
    remaining = iter(calls)
    for call in received:
        if not any(_fits(call, converts, *each) for each in remaining):
            return call
    return None


def _fits(
    call: Call, converts: bool, name: str, positional: list[Any], named: dict[str, Any]
) -> bool:
    """Whether a call is a deferred one, to which the target has added its defaults."""
    given = dict(zip(call.arguments, positional, strict=False)) | named
    if converts:  # only finished values are certain to arrive as they were sent
        given = {key: packed for key, packed in given.items() if is_finished(packed)}
    applied = {key: _untagged(call.arguments.get(key)) for key in given}
    given = {key: _untagged(packed) for key, packed in given.items()}
    return call.name == name and (
        encode_value(without_defaults(applied)) == encode_value(without_defaults(given))
    )


def _untagged(packed: Any) -> Any:
    """Drop the tag of a typed argument, which follows the feature level of each group."""
    return packed[1] if is_typed(packed) else packed
