"""Diagnoses why a group is unavailable or degraded, from one replica's point of view.

`find_trouble` classifies the problem, and is cheap enough to run on thousands of groups. `explain`
describes it in one sentence with a remedy, reusing the messages of the errors that callers get.
`find_warnings` lists what an operator should fix in a group that still works.

A follower of a live leader reports no problem with the group as a whole, because a leader without a
quorum steps down within an election timeout. Each problem is reported by the leader or by the
affected replica.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from .._errors import StateMachineError, explain as explain_error, name_nodes
from .._types import Millis
from ..core import (
    Role,
    age_of,
    receiving_learners,
    why_behind,
    why_not_changed,
    why_not_committed,
    why_not_promoted,
)
from ._components import pending_of
from ._leadership import why_not_applied

if TYPE_CHECKING:
    from ._components import Components

QUOTA_WARNING_PERCENT: Final = 80


class Trouble(enum.Enum):
    """A kind of problem. The values are stable, for use in alerts and programs."""

    STOPPED = "stopped"
    """This replica has stopped."""
    NO_MEMBER = "no-member"
    """This replica is waiting to join the group, or was removed from it."""
    DIFFERS = "differs"
    """This replica has diverged from the majority, so it serves no requests."""
    NO_LEADER = "no-leader"
    """No leader is reachable."""
    DISK = "disk"
    """This replica is the leader, and its disk is full or stalled."""
    NOT_COMMITTED = "not-committed"
    """This replica is the leader, and cannot replicate an entry to a majority."""
    MACHINE = "machine"
    """The local state machine is hung or too slow."""
    LOCKED = "locked"
    """A transaction has locked the object, and is stuck."""

    # The group remains available with these.
    MEMBER_BEHIND = "member-behind"
    MEMBER_DIFFERS = "member-differs"
    CHANGE_WAITS = "change-waits"
    TWO_GROUPS = "two-groups"
    SNAPSHOT = "snapshot"

    # Warnings (`find_warnings`). The group remains available with these too.
    STATE = "state"
    """The state cannot be serialized, or a query has changed it."""
    QUOTA = "quota"
    """The state uses at least `QUOTA_WARNING_PERCENT` of its quota."""
    DELIVERY = "delivery"
    """A channel to another group has stopped or is stuck."""
    BACKLOG = "backlog"
    """The backlog of messages or timers is full, or a timer is long overdue."""
    MISSING_COMMAND = "missing-command"
    """A timer, a message or a dead letter names a command that this node's code lacks."""
    DEAD_LETTERS = "dead-letters"
    """Timers or messages have failed, and wait for an operator."""
    WARNING = "warning"
    """Any other warning."""

    @property
    def is_bearable(self) -> bool:
        """Whether the group remains available."""
        return self in _AVAILABLE

    @property
    def is_warning(self) -> bool:
        """Whether `find_warnings` reports this kind."""
        return self in _WARNINGS


_WARNINGS = {
    Trouble.STATE,
    Trouble.QUOTA,
    Trouble.DELIVERY,
    Trouble.BACKLOG,
    Trouble.MISSING_COMMAND,
    Trouble.DEAD_LETTERS,
    Trouble.WARNING,
}
_AVAILABLE = {
    *_WARNINGS,
    Trouble.MEMBER_BEHIND,
    Trouble.MEMBER_DIFFERS,
    Trouble.CHANGE_WAITS,
    Trouble.TWO_GROUPS,
    Trouble.SNAPSHOT,
}


def find_trouble(replica: Components, now: Millis) -> Trouble | None:
    """Return the most severe problem that this replica knows of, or None."""
    core, timeout = replica.core, replica.core.timing.election_timeout
    if replica.leadership.has_stopped:
        return Trouble.STOPPED
    if core.is_out:
        return Trouble.NO_MEMBER
    if replica.applier.halted is not None:
        return Trouble.DIFFERS
    if replica.leadership.believed is None:
        return Trouble.NO_LEADER
    if core.role is Role.LEADER:
        if not core.has_space or not core.is_own_disk_moving(now):
            return Trouble.DISK
        # After a restart, entries not known to be committed may exist only on disk.
        index = max(core.commit_index, core.log.evicted_index) + 1
        if index <= core.log.last_index and age_of(core, index, now) >= timeout:
            return Trouble.NOT_COMMITTED
    # A slow snapshot restore is not a problem on a follower.
    is_needed = core.role is Role.LEADER or not replica.applier.is_restoring
    if is_needed and replica.backlog.delay * 1000 >= timeout:
        return Trouble.MACHINE
    return Trouble.LOCKED if _why_locked(replica) else _find_degradation(replica, now)


def _why_locked(replica: Components) -> str | None:
    watch = pending_of(replica)
    return None if watch is None else watch.why_locked()


def _find_degradation(replica: Components, now: Millis) -> Trouble | None:
    core, agreement = replica.core, replica.agreement_if_created
    if agreement is not None and (agreement.astray or agreement.disagreement is not None):
        return Trouble.MEMBER_DIFFERS
    if any(core.mismatch_with(node_id, now) is not None for node_id in core.mismatches):
        return Trouble.TWO_GROUPS
    if _why_too_old(replica) is not None:
        return Trouble.MEMBER_BEHIND
    if why_not_changed(core, now) is not None:
        return Trouble.CHANGE_WAITS
    if why_behind(core, now) is not None:
        return Trouble.MEMBER_BEHIND
    if replica.taker.failure is not None:
        return Trouble.SNAPSHOT
    return next((kind for kind, _ in find_warnings(replica)), None)


def find_warnings(replica: Components) -> Iterator[tuple[Trouble, str]]:
    """Yield the kind and message of each warning, most severe first. Cheap."""
    if replica.leadership.has_stopped:
        return
    machine, check = replica.machine, replica.state_check
    if check is not None and check.failure is not None:
        text = (
            f"{check.failure}; snapshots and backups of the group fail until a command replaces"
            " that value"
        )
        yield Trouble.STATE, text
    if check is not None and (check.changed_by or check.changed_near):
        code = check.changed_by or f"{check.changed_near}, or other code outside of a command,"
        text = (
            f"{code} changed the state on node {replica.core.me.node_id}, but a query must not: the"
            " change is not replicated. Make it a command or remove the change, and restart the"
            " node"
        )
        yield Trouble.STATE, text
    if (usage := machine._trioraft_usage()) is not None:
        used, limit = usage
        if 100 * used >= QUOTA_WARNING_PERCENT * limit:
            share = f" ({100 * used // limit} %)" if limit else ""
            text = (
                f"the state uses {used:,} of the {limit:,} bytes of its quota{share}, and writes"
                " that exceed the quota are rejected: store less, or raise it with `trioraft quota`"
            )
            yield Trouble.QUOTA, text
    if (watch := pending_of(replica)) is not None:
        yield from ((Trouble.DELIVERY, text) for text in watch.delivery_problems())
        yield from ((Trouble.BACKLOG, text) for text in watch.backlog_problems())
        yield from ((Trouble.MISSING_COMMAND, text) for text in watch.command_problems())
    for text in machine._trioraft_warnings():
        yield Trouble.WARNING, text
    if watch is not None:  # last, because they may stay for long, and a status shows only the first
        yield from ((Trouble.DEAD_LETTERS, text) for text in watch.letter_problems())


def _why_too_old(replica: Components) -> str | None:
    levels = replica.requests.levels
    rejection = None if levels is None else levels.rejection(replica.core.configuration.members())
    return _why_code_too_old(replica) if rejection is None else str(rejection)


def _why_code_too_old(replica: Components) -> str | None:
    """On the leader, name the live members whose application code cannot apply the log."""
    core, now = replica.core, replica.host.now()
    if core.role is not Role.LEADER:
        return None
    older = replica.host.with_older_code(replica.id, core.configuration.members())
    older = sorted(each for each in older if now < core.live_until(each))
    if not older:
        return None
    return (
        f"the code on {name_nodes(older)} lacks the version that the group uses, so the replica"
        " stops: deploy the new code there and restart"
    )


def _why_no_snapshot(replica: Components) -> str | None:
    """On the leader, describe a member that lags through a fault of the leader's own file."""
    sender, me = replica.sender_if_created, replica.core.me.node_id
    if sender is None or (text := sender.why_delayed()) is None:
        return None
    if (failure := replica.taker.failure) is not None:
        return (
            f"{text}, and a new one failed ({explain_error(failure)}): correct that, or choose"
            " another leader with `trioraft transfer`"
        )
    return f"{text}. It is replaced automatically: check the disk of node {me}"


def _why_change_waits(replica: Components, now: Millis) -> str:
    core = replica.core
    stall = (
        replica.why_learner_stopped() or _why_no_snapshot(replica) or why_not_promoted(core, now)
    )
    if not stall and (nodes := receiving_learners(core)):
        return f"a membership change is waiting for the snapshot transfer to {name_nodes(nodes)}"
    return f"a membership change is stalled: {stall or why_not_changed(core, now)}"


def explain(replica: Components, trouble: Trouble, now: Millis) -> str:
    """Return one sentence that describes a problem and its remedy."""
    core, agreement = replica.core, replica.agreement_if_created
    text: str | None = None
    match trouble:
        case Trouble.STOPPED:
            text = _why_stopped(replica)
        case Trouble.NO_LEADER | Trouble.NOT_COMMITTED | Trouble.MEMBER_BEHIND if (
            replica.stopped_members
        ):
            text = replica.why_members_stopped()
        case Trouble.DIFFERS:
            text = str(replica.applier.halted)
        case Trouble.NO_MEMBER | Trouble.NO_LEADER:
            text = replica.patience.why_no_leader()
        case Trouble.NOT_COMMITTED if cause := _why_no_snapshot(replica):
            text = cause
        case Trouble.DISK | Trouble.NOT_COMMITTED:
            text = why_not_committed(core, core.commit_index + 1, now)
        case Trouble.MACHINE if replica.applier.is_restoring:
            text = (
                f"the state machine of node {core.me.node_id} has been restoring a snapshot for"
                f" {replica.applier.stalled:.1f} s: the group resumes when that is done"
            )
        case Trouble.MACHINE if replica.applier.stalled * 1000 >= core.timing.election_timeout:
            text = (
                f"{why_not_applied(core, replica.applier)}, for {replica.applier.stalled:.1f} s:"
                " find out what is blocking it"
            )
        case Trouble.MACHINE:
            text = f"{replica.backlog.describe()}: reduce the request rate"
        case Trouble.MEMBER_DIFFERS if agreement is not None:
            text = agreement.describe()
        case Trouble.TWO_GROUPS:
            found_texts = (core.mismatch_with(node_id, now) for node_id in core.mismatches)
            text = next(filter(None, found_texts), None)
        case Trouble.CHANGE_WAITS:
            text = _why_change_waits(replica, now)
        case Trouble.MEMBER_BEHIND:
            text = _why_too_old(replica) or _why_no_snapshot(replica) or why_behind(core, now)
        case Trouble.SNAPSHOT if replica.taker.failure is not None:
            text = (
                "a snapshot failed, so the log is not compacted:"
                f" {explain_error(replica.taker.failure)}"
            )
        case _:
            found_kinds = ((Trouble.LOCKED, _why_locked(replica)), *find_warnings(replica))
            text = next((text for kind, text in found_kinds if kind is trouble), None)
    return text or "it has just recovered"


def _why_stopped(replica: Components) -> str:
    if replica.failure is None:
        return (
            "it has stopped because this node is shutting down or has removed it: use another node"
        )
    text = f"{replica.stopped_error()}; remove the cause, and restart the node"
    if isinstance(replica.failure, StateMachineError):
        return (
            f"{text}. The entry stays in the log: if other replicas stopped at it too, fix the"
            " code on all nodes"
        )
    return text
