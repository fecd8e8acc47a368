"""The errors that trioraft raises: what happened, and whether the same request can safely be made
again.

======================  ==================================================  ========================
error                   what happened                                       safe to retry?
======================  ==================================================  ========================
`NotLeaderError`        no leader could be asked for as long as an          yes
                        election takes; in no log
`ReplicaDiffersError`   this replica's state is in doubt; in no log         yes, or elsewhere
`ProposalDroppedError`  the entry was replaced or never made it; in no log  yes
`BusyError`             no room, or a read that took too long; in no log    yes, later
`EntryTooLargeError`    over the limit of the group; in no log              never: split it
`ChangeRefusedError`    the membership stays; see `kind`                    see `kind`
`TransferRefusedError`  the leader stays; see `kind`                        yes
`SessionExpiredError`   the log has forgotten the session                   only if idempotent
`OutcomeUnknownError`   may be applied, or may not; see `reason`, `fate()`  only if idempotent, or
                        and `request_id`                                    in a session
`GroupStoppedError`     this replica stopped; see `reason`                  elsewhere
`VersionError`          code and log are of different versions; in no log   after `upgrade`
`CommandFailedError`    applied, and the command's body raised              never: it is done
`QuotaExceededError`    the object is at its quota; nothing was changed     after deleting data
`ResultError`           applied, and the result cannot be told              never: it is done
`QueryFailedError`      the code that answers a query raised                yes: it changes nothing
`NotAllowedError`       the caller has no right to do this                  after it got the right
`PlacementError`        too few nodes can take the group; nothing was made  after the text's step
======================  ==================================================  ========================

The parts, in this order: texts of exceptions in a form that can travel, the errors, and the checks
of node ids and of configuration fields (`checked_node`, `whole`, `seconds`, `truth`), which raise
`ConfigError` on all floors.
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
"""Characters of an exception's text that are passed on. A longer text could make an answer too
large for its frame.
"""


def cut_text(text: str) -> str:
    """Return a text in a form that can travel: of limited length, and without characters that UTF-8
    cannot encode, which would raise an error of their own.
    """
    return text[:TEXT_MAX].encode(errors="replace").decode()


_CONTROLS: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(text: str) -> str:
    """Return a text for a terminal or a log. Control characters, line breaks, bidirectional
    overrides and lone surrogates become Python escapes. Escaping twice changes nothing more.

    For display only: results and JSON values keep their text.
    """
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


def text_of(value: Any, make: Callable[[Any], str] = str) -> str:
    """Return the text of an exception, or of any object of users' code, in a form that can travel.
    To be used for all of them, because their `__str__` may raise. So may a `make`.
    """
    try:
        return cut_text(make(value))
    except KeyboardInterrupt:
        raise  # meant for the whole program
    except BaseException:  # noqa: ASYNC103, BLE001  # a broken message must not hide the error
        return "(its text cannot be made)"  # noqa: ASYNC104  # nothing here can be cancelled


def repr_of(value: object) -> str:
    """Return the `repr` of any object of users' code, as `text_of` does."""
    return text_of(value, repr)


def class_of(value: object) -> str:
    """Return the name of the class of any object of users' code, as `text_of` does."""
    return text_of(type(value), attrgetter("__name__"))


def full_name(kind: type) -> str:
    """Return the name of a class of users' code with that of its module, as `text_of` does."""
    return text_of(kind, lambda kind: f"{kind.__module__}.{kind.__qualname__}")


def explain(error: BaseException) -> str:
    """Return an exception as the end of a message: its class and text. The texts of trioraft's own
    errors need no class.
    """
    text = text_of(error)
    if isinstance(error, RaftError):
        return text
    return f"{class_of(error)}: {text}" if text else class_of(error)


def name_nodes(nodes: Collection[NodeId]) -> str:
    """Return ``node 2`` or ``nodes 2, 3``, for a message."""
    return f"node{'s' * (len(nodes) != 1)} {', '.join(map(str, sorted(nodes)))}"


class RaftError(Exception):
    """Base of all errors that trioraft raises on purpose."""


class InvariantError(RaftError):
    """A check that guards safety failed: there is a bug, or the state is damaged. The group stops.
    The checks are also made under ``python -O``.
    """


class ConfigError(RaftError, ValueError):
    """A configuration value is out of range, or two values contradict each other. The text names
    the field and the range.
    """


class NotLeaderError(RaftError):
    """No leader took the request. The proposal is in no log. `leader` is the node that leads as far
    as is known, or None.
    """

    def __init__(self, leader: NodeId | None, reason: str | None = None) -> None:
        self.leader = leader
        if reason is None:
            reason = (
                f"not the leader; ask node {leader}"
                if leader is not None
                else "not the leader, and none is known yet"
            )
        super().__init__(reason)


class ReplicaDiffersError(NotLeaderError):
    """The state of the replica that was asked differs from the state of the majority. The replica
    answers no request until it has taken over the majority's state. The request is in no log.

    Ask again later: that takes as long as a snapshot does. Other nodes answer meanwhile.
    """

    def __init__(self, text: str) -> None:
        super().__init__(None, text)


class ChangeRefusedError(RaftError):
    """The membership was not changed, or not further than the text says. `kind` is a short, stable
    name.

    ==========================  ====================================================================
    kind                        why
    ==========================  ====================================================================
    ``already_joint``           a joint configuration cannot be entered from another
    ``change_pending``          another change is under way: ask again when it is through
    ``joint_in_progress``       the change before has yet to leave its joint configuration
    ``learner_behind``          a node that shall vote has not caught up: ask again when it has
    ``learner_silent``          a node that shall vote does not answer: is its node up, and was
                                `add_group` called there?
    ``mismatch``                a node that shall vote has another group of the same name: the text
                                says how both were begun, and the way out
    ``needs_joint``             more than one voter changes: a direct step could make two leaders
    ``no_voters_to_join_from``  a configuration without voters has no outgoing half
    ``node_too_old``            a node lacks the group's feature level, or its version of the class
    ``not_joint``               there is no joint configuration to leave
    ``removes_all_voters``      the group would have no voter left
    ``stale_expect``            the configuration is not the one that was expected: look at it, and
                                ask again
    ``term_not_begun``          the leader has not committed an entry of its own term yet: ask again
    ``unknown_node``            the leader knows no address of a node: set it by `set_address`
    ==========================  ====================================================================
    """

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        super().__init__(text)


class TransferRefusedError(RaftError):
    """Leadership was not handed over, and the group goes on as before. `kind` is a short, stable
    name.

    ============  =======================================================================
    kind          why
    ============  =======================================================================
    ``leads``     the target leads already
    ``no_voter``  the target is a learner, no member, or was removed or demoted meanwhile
    ``pending``   a transfer to another node is under way
    ``silent``    the target's node is not live
    ``timeout``   the target did not catch up, or did not win, within an election timeout
    ============  =======================================================================
    """

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        super().__init__(text)


class SessionExpiredError(RaftError):
    """The log has forgotten the session, or its answer to a command that the client had
    acknowledged. An earlier attempt of the command may have been applied. The attempt that raises
    this error has not been applied.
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
    """The proposal is in no log and never will be, so it is safe to propose it again."""


class BusyError(RaftError):
    """A queue or a window is full, or a read has waited too long. The request is in no log: slow
    down, then try again.
    """


class NotAllowedError(RaftError):
    """A caller that is no node has no right to do this. Nothing has happened. The text says which
    right it needs.
    """


class OutcomeUnknownError(RaftError):
    """The proposal was handed over, and its answer did not come. It may be applied or not, now or
    later. `reason` says why the answer is missing.

    `index` and `term` name the entry where they are known. `request_id` names the request where it
    has a name:

    - (id of the session, sequence) for a command of a client's session. The command may be sent
      again under that name.
    - (incarnation of this node's process, number) for a request that was passed on to the leader's
      node. It is never sent again.
    """

    _fate: Callable[[], Awaitable[Fate]] | None = None  # an error from another process has none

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
        """Wait until it is known what became of the proposal, as far as this node can tell.

        Returns ``"applied"`` or ``"dropped"``. Returns ``"unknown"`` at once if nothing is left
        that could tell.
        """
        return "unknown" if self._fate is None else await self._fate()


class GroupStoppedError(RaftError):
    """This replica no longer runs. `reason` is the error that stopped it, or None after an orderly
    stop.
    """

    def __init__(
        self, group_id: GroupId, reason: BaseException | None = None, fate: str = ""
    ) -> None:
        """
        Args:
            fate: what became of the request, where that is known.
        """
        self.group_id, self.reason = group_id, reason
        super().__init__(
            f"group {group_id} has stopped"
            + (f": {explain(reason)}" if reason is not None else "")
            + (fate and f"; {fate}")
        )


class GroupNotFoundError(RaftError):
    """This node hosts no such group. Call `add_group` first, or ask another node."""


class GroupExistsError(RaftError):
    """The group exists here with other members or in another incarnation, or its tombstone is in
    the way. The text says which.
    """


class PlacementError(RaftError):
    """The cluster has too few nodes that can take a group. Nothing was changed. The text says for
    each node why it cannot.
    """


class EntryTooLargeError(RaftError):
    """A command is larger than `entry_bytes_max`. It is in no log."""


class QuotaExceededError(RaftError):
    """A command would have made an object larger than its quota, and changed nothing. Reads and
    deletes still work. Delete data, or raise the quota with ``set_quota``.
    """


class StateMachineError(RaftError):
    """The state machine failed while it applied `index`, so this replica has stopped. The machine's
    exception is the cause of this one.

    The command is applied again when the node starts.
    """

    def __init__(self, group_id: GroupId, index: Index, code: str, error: BaseException) -> None:
        """
        Args:
            code: the name of the code that raised `error`.
        """
        self.group_id, self.index = group_id, index
        super().__init__(f"{code} failed at index {index} of group {group_id}: {explain(error)}")


class QueryFailedError(RaftError):
    """The code that answers a query raised an exception that the machine does not declare. No state
    has changed.

    `class_name` and `text` are those of the exception. If this node answered the query, the
    exception is the cause of this one. If another node did, its log has the traceback.
    """

    def __init__(self, code: str, class_name: str, text: str) -> None:
        self.code, self.class_name, self.text = code, class_name, text
        super().__init__(printable(f"{code} raised {class_name}" + (f": {text}" if text else "")))


class VersionError(RaftError):
    """A replicated object's code and its group's log are of different versions. The text names
    both.

    - Raised to a caller: the method is not in use yet, or not in this form. The call is in no log.
    - As the reason why a group stopped: the log has entries that this node's code does not know. No
      data is lost: start the node with the newer code.
    """


class CommandFailedError(RaftError):
    """The body of a replicated object's command raised an exception that the class does not
    declare. That is the command's result, on all replicas alike: the command is applied, the group
    goes on, and what the body had changed before stays changed.

    `class_name` and `text` are those of the exception. Its traceback is in the log of the node that
    led the group. In the message of this error, control characters are escaped; `text` keeps them.
    """

    def __init__(
        self, method: str, class_name: str, text: str, *, group_id: GroupId, index: Index
    ) -> None:
        self.method, self.class_name, self.text = method, class_name, text
        self.group_id, self.index = group_id, index
        message = f"{method}() raised {class_name} at index {index} of group {group_id}"
        super().__init__(printable(message + (f": {text}" if text else "")))


class ResultError(RaftError):
    """A command was applied (or a query answered), and its result cannot be returned: it is no
    plain value, or it was lost on the way and is not kept.
    """


class SnapshotError(RaftError):
    """A snapshot could not be taken, and the group goes on without it; or the machine could not be
    restored from one, and the group has stopped.
    """


class WireError(RaftError):
    """Bytes are no valid frame, message or value; or CBOR cannot carry a value. No other exception
    leaves a decoder.
    """


class TransportError(RaftError):
    """A peer cannot be reached, or is not the node that it should be. `kind` is a short, stable
    name.
    """

    def __init__(self, kind: str, peer: NodeId | None, text: str) -> None:
        self.kind, self.peer = kind, peer
        super().__init__(text)


REPLACE_REPLICA: Final = (
    "replace this replica, once the group goes on without it: until then, keep its files, which may"
    " be the last copy"
)
"""What to do about a replica whose files are damaged or missing. No message may say less: operators
read it in a hurry, and may have lost the other replicas as well.
"""


class StorageError(RaftError):
    """The disk, or what is on it, is not as it must be. `kind` is a short, stable name; `path`
    names the file.
    """

    def __init__(self, kind: str, path: str, text: str) -> None:
        self.kind, self.path = kind, path
        super().__init__(f"{path}: {text}")


class CorruptSnapshotError(StorageError):
    """There are damaged or foreign bytes at `offset` of the snapshot `path`. The file is kept as it
    is, and no data is served from it.
    """

    def __init__(self, path: str, offset: int, text: str) -> None:
        self.offset = offset
        super().__init__("corrupt", path, f"damaged at offset {offset}: {text}")


class CorruptLogError(StorageError):
    """There are damaged bytes at `offset` of `path`. The file is kept as it is, and no data is
    served from it.
    """

    def __init__(self, path: str, offset: int, text: str) -> None:
        self.offset = offset
        super().__init__("corrupt", path, f"damaged at offset {offset}: {text}")


Check: TypeAlias = Callable[[Any, "attrs.Attribute[Any]", Any], None]
"""A validator of `attrs` for a configuration field. It raises `ConfigError`, which names the field,
what the field takes, and what it got.
"""


def whole(low: int, high: int, unit: str = "") -> Check:
    """Return the check that a field is a whole number from `low` to `high`.

    Args:
        unit: what is counted, for the message: ``" of bytes"``.
    """

    def check(_instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
        check_whole(attribute.name, value, low, high, unit)

    return check


def seconds(low: float, high: float) -> Check:
    """Return the check that a field is a number of seconds from `low` to `high`."""

    def check(_instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
        check_seconds(attribute.name, value, low, high)

    return check


def check_kind(name: str, value: object, kind: type) -> None:
    """Check that an argument is of a class, or None.

    Raises:
        ConfigError: it is not. The text names the argument and the class.
    """
    if not isinstance(value, kind | None):
        raise ConfigError(f"`{name}` must be a {kind.__name__}, not {repr_of(value)}")


def check_flag(name: str, value: object) -> None:
    """Check that a boolean argument is not a string: ``"false"`` would count as true.

    Raises:
        ConfigError: it is a string. The text names the argument.
    """
    if isinstance(value, str | bytes):
        raise ConfigError(f"`{name}` must be True or False, not the string {repr_of(value)}")


def check_whole(name: str, value: Any, low: int, high: int, unit: str = "") -> None:
    """Check that an argument is a whole number from `low` to `high`.

    Raises:
        ConfigError: it is not. The text names the argument and the range.
    """
    if type(value) is not int or not low <= value <= high:
        raise ConfigError(
            f"{name} must be a whole number{unit} from {low} to {high}, not {repr_of(value)}"
        )


def check_seconds(name: str, value: Any, low: float, high: float) -> None:
    """Check that an argument is a number of seconds from `low` to `high`.

    Raises:
        ConfigError: as `check_whole`.
    """
    # NB: the comparison is written so that it refuses NaN, which compares as false with everything.
    if type(value) not in (int, float) or not low <= value <= high:
        raise ConfigError(
            f"{name} must be a number of seconds from {low:.12g} to {high:.12g}, not"
            f" {repr_of(value)}"
        )


def checked_node(value: Any) -> int:
    """Return a node id that a user or another node has given.

    Raises:
        ConfigError: it is impossible.
    """
    if type(value) is not int or not 1 <= value < 1 << 32:
        raise ConfigError(f"a node id is a whole number from 1 to 2**32 - 1, not {repr_of(value)}")
    return value


def truth(_instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    """Check that a field is True or False."""
    if type(value) is not bool:
        raise ConfigError(f"{attribute.name} must be True or False, not {repr_of(value)}")
