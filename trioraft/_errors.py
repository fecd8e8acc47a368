"""The exceptions that trioraft raises, and whether a failed request is safe to retry.

======================  ==================================================  ========================
error                   meaning                                             safe to retry?
======================  ==================================================  ========================
`NotLeaderError`        no leader was reachable for the duration of an      yes
                        election; not logged
`ReplicaDiffersError`   this replica may have diverged; not logged          yes, or on another node
`ProposalDroppedError`  the entry was overwritten or never appended         yes
`BusyError`             a queue is full, or a read timed out; not logged    yes, later
`EntryTooLargeError`    larger than the group's limit; not logged           no: split the command
`ChangeRefusedError`    a membership change was rejected; see `kind`        depends on `kind`
`TransferRefusedError`  a leadership transfer failed; see `kind`            yes
`SessionExpiredError`   the group no longer has the session                 only if idempotent
`OutcomeUnknownError`   may or may not be applied; see `reason`, `fate()`   only if idempotent, or
                        and `request_id`                                    in a session
`GroupStoppedError`     this replica has stopped; see `reason`              on another node
`VersionError`          code and log versions do not match; not logged      after `upgrade`
`CommandFailedError`    applied, but the method raised an exception         no: already applied
`QuotaExceededError`    the object is at its quota; nothing changed         after deleting data
`ResultError`           applied, but the result cannot be returned          no: already applied
`QueryFailedError`      the query raised an exception                       yes: it changes nothing
`NotAllowedError`       the caller lacks permission                         once it has permission
`PlacementError`        too few nodes can host the group; nothing created   after fixing the cause
======================  ==================================================  ========================

"Not logged" means that the request is in no replica's Raft log and will never be applied.

`INTERNAL_ERRORS` are subclasses by which the library tells cases apart. They are not exported.

The module also has helpers that format user objects safely for messages, and the validators that
every layer uses to raise `ConfigError`.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection
from operator import attrgetter
from typing import Any, Final, Literal, TypeAlias

import attrs

from ._types import EntryId, GroupId, Index, NodeId, Term

Fate = Literal["applied", "dropped", "unknown"]

TEXT_MAX: Final = 4096
"""Maximum length of a forwarded exception message, in characters, so that it fits in a frame."""


def truncate_text(text: str) -> str:
    """Truncate a string to `TEXT_MAX` and replace characters that UTF-8 cannot encode."""
    return text[:TEXT_MAX].encode(errors="replace").decode()


_CONTROLS: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(text: str) -> str:
    """Escape a string for a terminal or a log file.

    Control characters, line breaks, bidirectional overrides and lone surrogates become Python
    escapes. The function is idempotent. Use it for display only: results and JSON values keep the
    original text.
    """
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


def text_of(value: Any, make: Callable[[Any], str] = str) -> str:
    """Convert an exception or other user object to a string that is safe to send to another node.

    Use this instead of `str` for all user objects: their `__str__`, or `make`, may raise.
    """
    try:
        return truncate_text(make(value))
    except KeyboardInterrupt:
        raise  # addressed to the whole program
    except BaseException:  # noqa: ASYNC103, BLE001  # a broken message must not hide the error
        return "(its text cannot be made)"  # noqa: ASYNC104  # no checkpoint here


def repr_of(value: object) -> str:
    """Like `text_of`, but return the object's `repr`."""
    return text_of(value, repr)


def class_of(value: object) -> str:
    """Like `text_of`, but return the name of the object's class.

    One of `INTERNAL_ERRORS` goes by its public base class: the name is stored in results and log
    entries, which must be equal on replicas of different releases.
    """
    kind = type(value)
    is_internal = any(kind is each for each in INTERNAL_ERRORS)  # `in` would run a user's `__eq__`
    return text_of(kind.__base__ if is_internal else kind, attrgetter("__name__"))


def full_name(kind: type) -> str:
    """Like `text_of`, but return the module-qualified name of a class."""
    return text_of(kind, lambda kind: f"{kind.__module__}.{kind.__qualname__}")


def explain(error: BaseException) -> str:
    """Format an exception as ``Class: message``. The class is omitted for a `RaftError`."""
    text = text_of(error)
    if isinstance(error, RaftError):
        return text
    return f"{class_of(error)}: {text}" if text else class_of(error)


def name_nodes(nodes: Collection[NodeId]) -> str:
    """Format node ids as ``node 2`` or ``nodes 2, 3``."""
    return f"node{'s' * (len(nodes) != 1)} {', '.join(map(str, sorted(nodes)))}"


class RaftError(Exception):
    """Base class of all trioraft exceptions."""


class InvariantError(RaftError):
    """A safety check failed, which indicates a bug or corrupt state. The group stops.

    These checks also run under ``python -O``.
    """


class ConfigError(RaftError, ValueError):
    """A setting or argument is invalid, or two settings conflict. The message names the field and
    its allowed range.
    """


class NotLeaderError(RaftError):
    """No leader accepted the request. It was not logged and is safe to retry.

    `leader` is the id of the last known leader, or None.
    """

    def __init__(self, leader: NodeId | None, reason: str | None = None) -> None:
        self.leader = leader
        if reason is None:
            reason = (
                f"not the leader; the leader is node {leader}"
                if leader is not None
                else "not the leader, and no leader is known yet"
            )
        super().__init__(reason)


class ReplicaDiffersError(NotLeaderError):
    """The replica's state has diverged from the majority's. The request was not logged.

    The replica rejects all requests until it has been repaired, which takes as long as a snapshot
    transfer. Retry later, or use another node.
    """

    def __init__(self, text: str) -> None:
        super().__init__(None, text)


class ChangeRefusedError(RaftError):
    """A membership change was rejected. If it was partly carried out, the message says how far.

    `kind` is a stable reason code:

    ==========================  ====================================================================
    kind                        reason
    ==========================  ====================================================================
    ``already_joint``           the configuration is already joint
    ``change_pending``          another change is in progress; retry when it has finished
    ``joint_in_progress``       the previous change has not left its joint configuration yet
    ``learner_behind``          a new voter has not caught up; retry when it has
    ``learner_silent``          a new voter does not respond; check that its node is running and
                                has called `add_group`
    ``mismatch``                a new voter hosts a different group with the same id; the message
                                says how each was bootstrapped and how to fix it
    ``needs_joint``             more than one voter changes, which requires joint consensus
    ``no_voters_to_join_from``  a configuration without voters cannot become joint
    ``node_too_old``            a node does not support the group's feature level or class version
    ``not_joint``               there is no joint configuration to leave
    ``removes_all_voters``      the group would have no voters left
    ``stale_expect``            the current configuration is not the expected one; read it again
                                and retry
    ``term_not_begun``          the leader has not committed an entry in its term yet; retry
    ``unknown_node``            the leader has no address for a node; call `set_address`
    ==========================  ====================================================================
    """

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        super().__init__(text)


class TransferRefusedError(RaftError):
    """A leadership transfer failed. The group keeps its current leader.

    `kind` is a stable reason code:

    ============  =======================================================================
    kind          reason
    ============  =======================================================================
    ``leads``     the target is already the leader
    ``no_voter``  the target is not a voter, or stopped being one during the transfer
    ``pending``   another transfer is in progress
    ``silent``    the target's node is not live
    ``timeout``   the target did not catch up and win within an election timeout
    ============  =======================================================================
    """

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        super().__init__(text)


class SessionExpiredError(RaftError):
    """The group no longer has the session, or has discarded the result of a command that the client
    already acknowledged.

    This attempt was not applied, but an earlier attempt of the same command may have been.
    """

    def __init__(self, session_id: int, sequence: int | None = None) -> None:
        self.session_id, self.sequence = session_id, sequence
        if sequence is None:
            super().__init__(f"session {session_id} has expired, or never was: open a new one")
        else:
            super().__init__(
                f"command {sequence} of session {session_id} is long past: what became of it is"
                " forgotten"
            )


class ProposalDroppedError(RaftError):
    """The proposal was not committed and never will be. It is safe to retry."""


class BusyError(RaftError):
    """A queue or window is full, or a read timed out. The request was not logged: back off and
    retry.
    """


class TransactionAbortedError(RaftError):
    """A transaction was given up, for example because one of its groups was unavailable. None of
    its steps took effect, so it is safe to retry.
    """


class ConditionFailedError(RaftError):
    """The condition of a step with `Step.or_abort` did not hold, so no step of the transaction took
    effect. The same steps would fail again: read the key, and decide anew.

    `key` has the version `found`, and not `expected`. A missing key has version 0. `expected` is
    None if any version of an existing key would have done.
    """

    def __init__(self, key: str, expected: int | None, found: int) -> None:
        self.key, self.expected, self.found = key, expected, found
        state = f"has version {found}" if found else "does not exist"
        wanted = f"version {expected}" if expected else "it to exist"
        if found and expected == 0:
            wanted = "version 0, that of a missing key"
        super().__init__(
            f"key {repr_of(key)} {state}, and a step expected {wanted}. Nothing was changed: read"
            " the key again before a retry"
        )


class NotAllowedError(RaftError):
    """A client lacks the permission for this request, so nothing was done. The message names the
    required permission.
    """


class OutcomeUnknownError(RaftError):
    """The proposal was submitted, but no result arrived. It may or may not be applied, now or
    later.

    `reason` says why there is no result. `index` and `term` identify the log entry, if known.
    `request_id` identifies the request, if it has an id:

    - (session id, sequence number) for a command in a client session. The command can be retried
      safely under the same id.
    - (incarnation of this node's process, request number) for a request that was forwarded to the
      leader. Such a request is never resent.
    """

    _fate: Callable[[], Awaitable[Fate]] | None = None  # None if raised in another process

    def __init__(
        self,
        reason: str,
        index: Index | None = None,
        term: Term | None = None,
        *,
        request_id: tuple[int, int] | None = None,
        fate: Callable[[], Awaitable[Fate]] | None = None,
        advice: str = "the proposal may or may not be applied",
    ) -> None:
        self.reason, self.index, self.term, self.request_id = reason, index, term, request_id
        self._fate = fate
        at = f" (entry {EntryId(term, index)})" if index is not None and term is not None else ""
        super().__init__(f"{reason}{at}: {advice}")

    async def fate(self) -> Fate:
        """Wait until this node can determine the outcome of the proposal.

        Returns ``"applied"`` or ``"dropped"``, or immediately ``"unknown"`` if the outcome can no
        longer be determined. Cancelling the wait does not affect the proposal.
        """
        return "unknown" if self._fate is None else await self._fate()


class GroupStoppedError(RaftError):
    """This replica has stopped. `reason` is the exception that stopped it, or None after a clean
    shutdown.
    """

    def __init__(
        self, group_id: GroupId, reason: BaseException | None = None, fate: str = ""
    ) -> None:
        """
        Args:
            fate: the outcome of the request, if known; appended to the message.
        """
        self.group_id, self.reason = group_id, reason
        super().__init__(
            f"group {group_id} has stopped"
            + (f": {explain(reason)}" if reason is not None else "")
            + (fate and f"; {fate}")
        )


class GroupNotFoundError(RaftError):
    """This node does not host the group. Call `add_group` first, or use another node."""


class GroupExistsError(RaftError):
    """The group already exists on this node with different members or a different incarnation, or
    it was removed and has a tombstone. The message says which.
    """


class PlacementError(RaftError):
    """Too few nodes can host a group, or it does not start or cannot move. The message says why."""


class EntryTooLargeError(RaftError):
    """The command is larger than `entry_bytes_max`. It was not logged."""


class QuotaExceededError(RaftError):
    """The command would have exceeded the object's quota, so it changed nothing.

    Reads and deletes still work. Delete data, or raise the quota with ``set_quota``.
    """


class StateMachineError(RaftError):
    """The state machine raised an exception while applying entry `index`, which stopped this
    replica.

    The original exception is the ``__cause__``. The command is applied again when the node
    restarts.
    """

    def __init__(self, group_id: GroupId, index: Index, code: str, error: BaseException) -> None:
        """
        Args:
            code: the name of the method that raised `error`.
        """
        self.group_id, self.index = group_id, index
        super().__init__(f"{code} failed at index {index} of group {group_id}: {explain(error)}")


class QueryFailedError(RaftError):
    """A query raised an exception that the state machine does not declare. No state changed.

    `class_name` and `text` describe the original exception. If the query ran on this node, that
    exception is the ``__cause__``. Otherwise the traceback is in the log output of the node that
    ran it.
    """

    def __init__(self, code: str, class_name: str, text: str) -> None:
        self.code, self.class_name, self.text = code, class_name, text
        super().__init__(printable(f"{code} raised {class_name}" + (f": {text}" if text else "")))


class VersionError(RaftError):
    """The version of a replicated object's code does not match its group's log. The message names
    both versions.

    - Raised by a call: the group has not been upgraded to this method, or to this version of it.
      The call was not logged.
    - As the reason why a group stopped: the log contains entries that this node's code does not
      support. No data is lost; restart the node with the newer code.
    """


class CommandFailedError(RaftError):
    """A command method of a replicated object raised an exception that its class does not declare.

    The exception is the command's result on every replica. The group keeps running. In a strict
    group, a transaction or a database, the command is undone. Otherwise, changes that the method
    made before it raised stay, and the message says so.

    `class_name` and `text` describe the original exception; the leader logs its traceback. Control
    characters are escaped in this error's message but not in `text`. `index` is the command's
    `context.index`.
    """

    def __init__(
        self, method: str, class_name: str, text: str, *, group_id: GroupId, index: Index
    ) -> None:
        self.method, self.class_name, self.text = method, class_name, text
        self.group_id, self.index = group_id, index
        message = f"{method}() raised {class_name} at index {index} of group {group_id}"
        super().__init__(printable(message + (f": {text}" if text else "")))


class ResultError(RaftError):
    """The command was applied (or the query ran), but its result cannot be returned: it is not
    serializable, or it was lost in transit and is not cached.
    """


class SnapshotError(RaftError):
    """Taking or restoring a snapshot failed. The group keeps running after a failure to take one,
    and stops after a failure to restore one.
    """


class WireError(RaftError):
    """The input is not a valid frame, message or value, or a value cannot be encoded as CBOR.
    Decoders raise no other exception.
    """


class TransportError(RaftError):
    """A peer is unreachable or is not the expected node. `kind` is a stable reason code."""

    def __init__(self, kind: str, peer: NodeId | None, text: str) -> None:
        self.kind, self.peer = kind, peer
        super().__init__(text)


REPLACE_REPLICA: Final = (
    "replace this replica once the group is working without it; until then, keep its files, which"
    " may be the last copy"
)
"""Advice for a replica with corrupt or missing files. Always use it in full: an operator reads it
in a hurry, and may have lost the other replicas too.
"""


class StorageError(RaftError):
    """A disk operation failed, or stored data is invalid. `kind` is a stable reason code, and
    `path` is the affected file.
    """

    def __init__(self, kind: str, path: str, text: str) -> None:
        self.kind, self.path = kind, path
        super().__init__(f"{path}: {text}")


class CorruptSnapshotError(StorageError):
    """The snapshot file `path` is corrupt or holds foreign data at `offset`. The file is left
    untouched, and no data is served from it.
    """

    def __init__(self, path: str, offset: int, text: str) -> None:
        self.offset = offset
        super().__init__("corrupt", path, f"corrupt at offset {offset}: {text}")


class CorruptLogError(StorageError):
    """The file `path` is corrupt at `offset`. It is left untouched, and none of it is served."""

    def __init__(self, path: str, offset: int, text: str) -> None:
        self.offset = offset
        super().__init__("corrupt", path, f"corrupt at offset {offset}: {text}")


class UnknownMethodError(ConfigError):
    """A node does not have the client protocol's `method`, usually because it is older."""

    def __init__(self, text: str, method: str = "") -> None:
        self.method = method
        super().__init__(text)


class NotReplicatedError(ConfigError):
    """Clients cannot call a group, because its state machine is not a `Replicated` subclass."""


class FeatureLevelError(VersionError):
    """A call needs a feature level that its group has not reached. It was not logged."""


class RejectedError(TransportError):
    """One side of a handshake rejected the other, so a node does listen at the address."""


class UnsupportedTypeError(WireError):
    """A value is not serializable because of its type, so an annotation may make it so."""


class LostResultError(ResultError):
    """A command's response was lost, and its retry found no cached result."""


INTERNAL_ERRORS: Final[tuple[type[RaftError], ...]] = (
    LostResultError,
    UnknownMethodError,
    NotReplicatedError,
    FeatureLevelError,
    RejectedError,
    UnsupportedTypeError,
)
"""NB: released nodes and clients recognize these cases by their texts; see `wire._call`."""


Check: TypeAlias = Callable[[Any, "attrs.Attribute[Any]", Any], None]
"""An `attrs` validator for a setting. It raises a `ConfigError` that names the field, the allowed
values and the actual value.
"""


def whole(low: int, high: int, unit: str = "") -> Check:
    """Return a validator for an integer from `low` to `high`, inclusive.

    Args:
        unit: inserted into the message, for example ``" of bytes"``.
    """

    def check(_instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
        check_whole(attribute.name, value, low, high, unit)

    return check


def seconds(low: float, high: float) -> Check:
    """Return a validator for a duration from `low` to `high` seconds, inclusive."""

    def check(_instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
        check_seconds(attribute.name, value, low, high)

    return check


def check_kind(name: str, value: object, kind: type) -> None:
    """Raise `ConfigError` unless the argument `name` is None or an instance of `kind`."""
    if not isinstance(value, kind | None):
        raise ConfigError(f"`{name}` must be a {kind.__name__}, not {repr_of(value)}")


def check_flag(name: str, value: object) -> None:
    """Raise `ConfigError` if the boolean argument `name` is a string: ``"false"`` is truthy."""
    if isinstance(value, str | bytes):
        raise ConfigError(f"`{name}` must be True or False, not the string {repr_of(value)}")


def check_whole(name: str, value: Any, low: int, high: int, unit: str = "") -> None:
    """Raise `ConfigError` unless the argument `name` is an integer from `low` to `high`."""
    if type(value) is not int or not low <= value <= high:
        raise ConfigError(
            f"{name} must be a whole number{unit} from {low} to {high}, not {repr_of(value)}"
        )


def check_seconds(name: str, value: Any, low: float, high: float) -> None:
    """Raise `ConfigError` unless the argument `name` is a number from `low` to `high`."""
    # NB: the negated comparison also rejects NaN.
    if type(value) not in (int, float) or not low <= value <= high:
        raise ConfigError(
            f"{name} must be a number of seconds from {low:.12g} to {high:.12g}, not"
            f" {repr_of(value)}"
        )


def checked_node(value: Any) -> int:
    """Return a node id supplied by a user or a peer, or raise `ConfigError` if it is invalid."""
    if type(value) is not int or not 1 <= value < 1 << 32:
        raise ConfigError(f"a node id is a whole number from 1 to 2**32 - 1, not {repr_of(value)}")
    return value


def truth(_instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    """Validate that a field is True or False."""
    if type(value) is not bool:
        raise ConfigError(f"{attribute.name} must be True or False, not {repr_of(value)}")
