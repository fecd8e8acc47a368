"""The contract of a replicated state machine, which is what a user of the library writes."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple, Protocol, TypeAlias

from ._types import GroupId, Index, NodeId, Term


class ApplyContext(NamedTuple):
    """Where a command stands in the log, and its time. All fields but `node_id` are equal on all
    replicas, so `node_id` must never get into the state.
    """

    group_id: GroupId
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used here
    term: Term
    node_id: NodeId
    time: float = 0.0
    """When the leader took the command, in seconds since 1970, as `time.time()` counts them. Use it
    in place of a clock, to let things expire: it is the same on all replicas, also after a restart,
    and never less than that of the command before.

    It is as right as the clock of the leader's node. If that clock is ahead, so is this time, at
    once and on all replicas. It does not go back: it then runs a tenth slower until it is right.
    """


Digest: TypeAlias = bytes | Mapping[str, bytes]
"""What a state is compared by with the states of the other replicas: one value for all of it, or
several by name.
"""


class Codec(Protocol):
    """Maps commands of an application's own types to bytes."""

    def encode(self, command: Any) -> bytes:
        """Turn a command into bytes, on the node that proposes it. An exception refuses the
        proposal.
        """

    def decode(self, payload: bytes) -> Any:
        """Turn bytes back into the command, on every replica. An exception stops the group, so this
        must decode everything that `encode` has ever made.
        """


class StateMachine:
    """State that is equal on all replicas, because each applies the same commands in the same
    order.

    `apply` must be deterministic: no clock but `ApplyContext.time`, no randomness, no input from
    outside. It runs inline on the event loop, so it must be quick. A machine with `blocking = True`
    runs in a worker thread instead, a batch at a time, and cannot slow down other groups.
    """

    blocking: ClassVar[bool] = False
    """True: `apply` may block (files, a database), so it runs in a worker thread."""

    codec: ClassVar[Codec | None] = None
    """Turns commands into bytes and back. None: CBOR, for all values that CBOR can carry."""

    declared_errors: ClassVar[tuple[type[Exception], ...]] = ()
    """Exceptions that are *results*: every replica raises them alike, and the caller who proposed
    the command gets them. Any other exception stops this replica.

    An exception that tells of this process stops this replica even if it is declared: a
    `MemoryError`, a `RecursionError`, an `ImportError`, an `OSError` with an `errno`. The other
    replicas may have carried the command out. An `OSError` that reports a number out of range
    (``EOVERFLOW``, ``ERANGE`` or ``EDOM``) and names no file can only come from the arguments, so
    it can be declared.
    """

    def apply(self, command: Any, context: ApplyContext) -> Any:
        """Apply one command and return its result (any CBOR value), which goes to the caller who
        proposed it.

        Called once per entry, in the order of the log. After a restart, a machine in memory gets
        the newest snapshot (`restore`) and then the commands behind it again. A durable machine
        gets the commands behind its `stored_index`.
        """
        raise NotImplementedError

    def query(self, query: Any) -> Any:
        """Answer a query from the state as it is, and change nothing. For `RaftGroup.read`.

        Runs where `apply` runs, between two commands: inline on the event loop, or in a worker
        thread if `blocking`. (See `query_stored` for another way.) An exception stops nothing.
        `declared_errors` reach the caller as they are; of any other exception, a `QueryFailedError`
        tells class and text. Between nodes, query and answer travel as CBOR values.
        """
        raise NotImplementedError

    def snapshot(self) -> Iterable[Any]:
        """Return a view of the whole state as it is now, at once. The view must not change while
        the machine goes on to apply commands.

        The view yields records: any CBOR values, each much smaller than the state, because one
        record is handled in one piece. The view is iterated once, later, in worker threads (not
        always the same one), and closed if it has a `close`. Copy what `apply` changes, or use
        structures that share (a copied dict of immutable values will do); a durable machine opens a
        read transaction. This method itself must not be a generator function: its body would not
        run before the first record is pulled.

        Called where `apply` is called, between two commands. A machine that does not define it is
        never snapshotted: its log grows for ever. An exception, here or while the view is iterated,
        stops nothing: it is reported, and the snapshot is tried again later.
        """
        raise NotImplementedError

    def restore(self, records: Iterator[Any]) -> None:
        """Replace the whole state by what `snapshot` yielded, on this replica or on another.

        Called in a worker thread, at the start or when the replica has fallen too far behind. No
        command is applied meanwhile. A durable machine stores the new state and its index
        (`stored_index`) in one transaction, which ends here, or in `store_state` if it has that.
        `records` may raise any exception at any point, also one that is no `Exception` when the
        group stops, and the old state must then be as it was.

        An exception of this method stops the group.
        """
        raise NotImplementedError

    def digest(self) -> Digest | Callable[[], Digest] | None:
        """Return what the present state is compared by with the states of the other replicas. Equal
        states must give equal bytes.

        With a digest, a group notices that its replicas differ, and a replica that differs from the
        majority gets the majority's state. A machine that does not define this method is not
        compared, nor is one that returns None.

        The bytes may be of any length: they are hashed before they travel. Several values by name
        (of a table, or a shard) tell more when they differ, and are compared only where both
        replicas have the name. Where digesting takes long, copy what `apply` changes, as `snapshot`
        does, and return a function that makes the digest of the copy. That function is called once,
        later, in a worker thread.

        Called from time to time where `apply` is called, between two commands. The calls take about
        a hundredth of the time. An exception stops nothing, and is reported.
        """
        raise NotImplementedError

    def stored_index(self) -> Index:
        """Return the index up to which the machine has stored its state durably by itself. Called
        at the start. 0: the state is in memory, or nothing is stored yet.

        Commands up to this index will not come again, and every later one will. So the index is
        written in the same transaction as the effects of the commands. There are two ways:

        - The machine ends its transactions in `store_state`, which gets the index. Then the group
          has sessions.
        - The machine has no `store_state`, and ends a transaction in each `apply`, where it writes
          `ApplyContext.index`. Then the group has no sessions.

        The log is kept for what is not stored. So the machine may lose its last transactions in a
        power cut, but never a part of one.
        """
        return 0

    def store_state(self, index: Index, sessions: Sequence[bytes], *, replace: bool) -> None:
        """End a transaction: store the effects of all calls of `apply` since the last call of this
        method, or the state that `restore` got, together with `index` and `sessions`.

        For machines that store their state by themselves. Needs `blocking`. Called in the thread of
        `apply`, after each batch of commands and after `restore`. No caller has the result of a
        command before that command is stored.

        Args:
            index: what `stored_index` returns at the next start.
            sessions: further records of what the group knows of its clients. Keep them in order,
                behind those of earlier calls.
            replace: delete the records of earlier calls first.

        An exception stops the group on this node, and the next start goes on from what was stored
        last. But if this method or `apply` raises a `StorageError` of the kind ``full`` or
        ``busy``, the group waits: the machine returns to what it stored last, and gets the commands
        since then again, each second, until it can store them.
        """
        raise NotImplementedError

    def stored_sessions(self) -> Iterable[bytes]:
        """Return the records that `store_state` got, in order. Called in the thread of `apply`."""
        raise NotImplementedError

    def query_stored(self, query: Any) -> tuple[Any, Index]:
        """Answer a query from what is stored, and return the answer with the index that it shows.
        That is the index of the last call of `store_state` that had ended when this method was
        called, or a later one.

        For machines that have `store_state` and can read beside it. It takes the place of `query`,
        and runs in several worker threads at once, also while commands are applied. So queries that
        take long hold up no command.
        """
        raise NotImplementedError

    _trioraft_is_patient: ClassVar[bool] = False
    """Whether callers wait for an answer for as long as a query runs, and not for `forward_timeout`
    at most.
    """

    _trioraft_has_levels: ClassVar[bool] = False
    """Whether the library takes part in applying commands, so that the group needs a feature level
    (`trioraft._features`). The log of any other group holds only what its application put there.
    """

    def _trioraft_set_level(self, level: int) -> None:
        """Follow the rules of a feature level from the next command on. Called where `apply` or
        `restore` is called.
        """

    def _trioraft_code(self, method: str, argument: Any) -> str:
        """Return the name, for messages, of the code that runs for a command, a query or a
        snapshot.
        """
        return f"{type(self).__name__}.{method}()"

    def _trioraft_usage(self) -> tuple[int, int] | None:
        """Return the logical bytes in use and the quota; None if there is no quota. Called on the
        event loop at any time, so it must not block.
        """
        return None

    def _trioraft_warnings(self) -> Sequence[str]:
        """Return what status should report about this replica's state, one sentence each. Called
        like `_trioraft_usage`.
        """
        return ()

    def _trioraft_is_result(self, error: Exception) -> bool:
        """Whether all replicas raise `error`, which `apply` raised, alike."""
        return isinstance(error, self.declared_errors) and not tells_of_the_process(error)


_SQLITE_REFUSALS: Final = frozenset({1, 4, 18, 19, 20, 23, 25})
"""Codes with which SQLite refuses a statement, equally on all replicas: ERROR, ABORT, TOOBIG,
CONSTRAINT, MISMATCH, AUTH, RANGE. All others tell of the file, the disk, or the memory.
"""


_OUT_OF_RANGE: Final = frozenset({errno.EOVERFLOW, errno.ERANGE, errno.EDOM})
"""How the C library rejects a number, as in `datetime.fromtimestamp`. Disks, networks and exhausted
resources have other codes. ``EINVAL`` is left out, because file systems and sockets report it too.
"""


def tells_of_the_process(error: BaseException) -> bool:
    """Whether an error of a command may have come up on this replica only.

    An `OSError` that a command raises by itself has no `errno`; an `OSError` of the operating
    system has one, and is local unless it reports a number out of range and names no file. An error
    of SQLite has a code: only some codes tell of the statement.
    """
    if isinstance(error, OSError):
        if not isinstance(error.errno, int):
            return False  # `OSError("no such user", name)` puts its first argument there
        return error.errno not in _OUT_OF_RANGE or error.filename is not None
    # Not `getattr`, which would run the `__getattr__` of a user's exception class.
    if isinstance(code := vars(error).get("sqlite_errorcode"), int):
        return code & 0xFF not in _SQLITE_REFUSALS
    # NB: a generator that is closed may raise another error, whose context is a `GeneratorExit`.
    return isinstance(error, MemoryError | RecursionError | ImportError) or not isinstance(
        error, Exception | GeneratorExit
    )
