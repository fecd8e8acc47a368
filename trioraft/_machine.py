"""The interface that a custom replicated state machine implements."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple, Protocol, TypeAlias

from ._bad_arguments import is_of_an_argument
from ._types import GroupId, Index, NodeId, Term


class ApplyContext(NamedTuple):
    """The log position and timestamp of the command being applied.

    All fields except `node_id` are identical on every replica. Never let `node_id` affect the
    state.
    """

    group_id: GroupId
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used here
    term: Term
    node_id: NodeId
    time: float = 0.0
    """When the leader appended the command, in seconds since the Unix epoch. Use it instead of
    `time.time()`, for example for expiry: it is identical on every replica and on replay, and it
    never decreases.

    It follows the median of the voters' clocks. If a majority of them jumps ahead, so does this
    time. It does not jump back afterwards, but runs 10% slow until it is correct again.
    """


Digest: TypeAlias = bytes | Mapping[str, bytes]
"""A fingerprint for comparing state across replicas: one value, or several named parts."""


class Codec(Protocol):
    """Converts an application's commands to and from bytes."""

    def encode(self, command: Any) -> bytes:
        """Serialize a command on the proposing node. An exception rejects the proposal."""

    def decode(self, payload: bytes) -> Any:
        """Deserialize a command on every replica.

        An exception stops the group, so this must accept everything that `encode` has ever
        produced.
        """


class StateMachine:
    """Base class for replicated state. Every replica applies the same commands in the same order.

    `apply` must be deterministic: no randomness, no external input, and no clock except
    `ApplyContext.time`. By default it runs on the event loop, so it must be fast. With `blocking =
    True`, batches of commands run in a worker thread and do not delay other groups.
    """

    blocking: ClassVar[bool] = False
    """Set to True if `apply` may block on I/O. It then runs in a worker thread."""

    codec: ClassVar[Codec | None] = None
    """Serializes commands. The default, None, uses CBOR."""

    declared_errors: ClassVar[tuple[type[Exception], ...]] = ()
    """Exception types that count as *results*. Every replica must raise them identically, and the
    proposer receives them. Any other exception from `apply` stops this replica.

    Errors that depend on the local process stop the replica even if they are declared, because the
    other replicas may have applied the command: `MemoryError`, `RecursionError`, `ImportError`, and
    an `OSError` with an `errno`. An `OSError` for an out-of-range number (``EOVERFLOW``, ``ERANGE``
    or ``EDOM``) without a file name depends only on the arguments, so it can be declared. So
    can the error of `zoneinfo.ZoneInfo` for a bad key, except on a host that cannot read its time
    zone database.
    """

    def apply(self, command: Any, context: ApplyContext) -> Any:
        """Apply one command and return its result (any CBOR value) to the proposer.

        Called once per entry, in log order. After a restart, an in-memory state machine is restored
        from the latest snapshot and then replays the commands after it. A durable state machine
        replays the commands after its `stored_index`.
        """
        raise NotImplementedError

    def query(self, query: Any) -> Any:
        """Run a read-only query against the current state, for `RaftGroup.read`.

        Runs between two commands in the same place as `apply`: on the event loop, or in a worker
        thread if `blocking` is set. See `query_stored` for concurrent queries. Queries and results
        are encoded as CBOR when they cross nodes.

        An exception does not stop the replica. The caller receives `declared_errors` unchanged, and
        any other exception as a `QueryFailedError`.
        """
        raise NotImplementedError

    def snapshot(self) -> Iterable[Any]:
        """Return a point-in-time view of the whole state, quickly.

        The view is an iterable of records. A record is any CBOR value and is processed in one
        piece, so keep it much smaller than the state. The view is iterated once, later, in worker
        threads (not always the same one), and then closed if it has a `close` method.

        Later commands must not change the view. Copy whatever `apply` mutates (a shallow copy of a
        dict of immutable values is enough), or open a read transaction. This method must not be a
        generator function, because its body would not run until the first record is requested.

        Called between two commands, in the same place as `apply`. If it is not overridden, the log
        is never compacted and grows without bound. An exception here or during iteration does not
        stop the replica: it is reported, and the snapshot is retried later.
        """
        raise NotImplementedError

    def restore(self, records: Iterator[Any]) -> None:
        """Replace the whole state with the records of a snapshot, which may come from another
        replica.

        Called in a worker thread, at startup or when the replica has fallen too far behind. No
        commands are applied meanwhile. A durable state machine must store the new state and its
        index (`stored_index`) in one transaction, and commit it here or, if it defines one, in
        `store_state`.

        Iterating `records` may raise at any point, including a `BaseException` when the group
        stops. The old state must then remain intact.

        An exception from this method stops the group.
        """
        raise NotImplementedError

    def digest(self) -> Digest | Callable[[], Digest] | None:
        """Return a fingerprint of the current state. Equal states must produce equal bytes.

        The group compares digests to detect diverged replicas, and repairs them with the majority's
        state. Replicas are not compared if this method is not overridden or returns None.

        The bytes may have any length, because they are hashed before they are sent. Named parts
        (one per table or shard, say) show where replicas differ; a part is compared only if both
        replicas have it. If the digest is expensive, copy what `apply` mutates, as in `snapshot`,
        and return a function that digests the copy. That function is called once, later, in a
        worker thread.

        Called periodically between two commands, in the same place as `apply`, and paced to take
        about 1% of the time. An exception is reported and does not stop the replica.
        """
        raise NotImplementedError

    def stored_index(self) -> Index:
        """Return the last index that the state machine has stored durably, or 0 if its state is in
        memory or nothing is stored yet. Called at startup.

        Exactly the commands after this index are replayed, so write the index in the same
        transaction as the commands' effects. There are two ways to do that:

        - Commit in `store_state`, which receives the index. The group then supports sessions.
        - Omit `store_state`, and commit in every `apply`, storing `ApplyContext.index`. The group
          then does not support sessions.

        The log is retained for everything that is not stored yet. A power failure may therefore
        lose the latest transactions, but must never leave one partly applied.
        """
        return 0

    def store_state(self, index: Index, sessions: Sequence[bytes], *, replace: bool) -> None:
        """Commit one transaction with `index`, `sessions` and all changes made by `apply` or
        `restore` since the previous call.

        For durable state machines; requires `blocking`. Called in the same thread as `apply`, after
        each batch of commands and after `restore`. A caller receives a command's result only after
        the command has been stored.

        Args:
            index: the value for `stored_index` to return after a restart.
            sessions: opaque client session records. Append them, in order, to those of earlier
                calls.
            replace: delete the records of earlier calls first.

        An exception stops the group on this node, and a restart resumes from the last stored state.
        However, if this method or `apply` raises a `StorageError` of kind ``full`` or ``busy``, the
        group waits instead: the state machine must roll back to its last stored state, and the
        commands since then are retried every second until they can be stored.
        """
        raise NotImplementedError

    def stored_sessions(self) -> Iterable[bytes]:
        """Return the session records passed to `store_state`, in order. Called in the same thread
        as `apply`.
        """
        raise NotImplementedError

    def query_stored(self, query: Any) -> tuple[Any, Index]:
        """Run a query against the stored state, and return its result and the index that it
        reflects.

        The index must be at least that of the last `store_state` call that finished before this
        method was called.

        For state machines that define `store_state` and support concurrent readers. It replaces
        `query`, and runs in several worker threads at once and concurrently with `apply`, so slow
        queries do not delay commands.
        """
        raise NotImplementedError

    _trioraft_waits_for_queries: ClassVar[bool] = False
    """Whether callers wait as long as a query is running, instead of at most `forward_timeout`."""

    def _trioraft_hosted(self) -> object:
        """Return a replicated object's `group.HostedObject`, which this module cannot import.

        Only then does library code take part in applying commands, so that the group needs a
        feature level (`trioraft._features`). Other groups log only their application's commands.
        """
        return None

    def _trioraft_set_level(self, level: int) -> None:
        """Use a feature level from the next command on. Called in the same place as `apply` or
        `restore`.
        """

    def _trioraft_code(self, method: str, argument: Any) -> str:
        """Return the name of the code that handles a command, query or snapshot, for messages."""
        return f"{type(self).__name__}.{method}()"

    def _trioraft_usage(self) -> tuple[int, int] | None:
        """Return the logical bytes in use and the quota, or None without a quota. May be called on
        the event loop at any time, so it must not block.
        """
        return None

    def _trioraft_warnings(self) -> Sequence[str]:
        """Return one-sentence warnings for this replica's status. Called like `_trioraft_usage`."""
        return ()

    def _trioraft_detach_views(self) -> None:
        """Keep existing results of `snapshot` as they are, even if a query changes the state."""

    def _trioraft_has_exchange(self) -> bool:
        """Whether it has used timers, messages or transactions. Called like `_trioraft_usage`."""
        return False

    def _trioraft_is_result(self, error: Exception) -> bool:
        """Whether `error`, raised by `apply`, is deterministic and so counts as a result."""
        if not isinstance(error, self.declared_errors) or is_process_local_error(error):
            return False
        # The application decides what its own conversions mean, but it cannot see those of the
        # standard library.
        return not any(
            _is_of_a_local_kind(each) and is_of_an_argument(each) is False
            for each in chain_of(error)
        )


_SQLITE_STATEMENT_ERRORS: Final = frozenset({1, 4, 18, 19, 20, 23, 25})
"""SQLite result codes that depend only on the statement: ERROR, ABORT, TOOBIG, CONSTRAINT,
MISMATCH, AUTH, RANGE. All other codes depend on the file, the disk or memory.
"""


_OUT_OF_RANGE: Final = frozenset({errno.EOVERFLOW, errno.ERANGE, errno.EDOM})
"""How the C library rejects a number, as in `datetime.fromtimestamp`. Disks, networks and exhausted
resources have other codes. ``EINVAL`` is left out, because file systems and sockets report it too.
"""


def chain_of(error: BaseException, skip: BaseException | None = None) -> Iterator[BaseException]:
    """Yield an exception with its causes, contexts and group members, up to `skip`."""
    seen = {id(skip)}
    todo: list[BaseException | None] = [error]
    while todo:
        one = todo.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        yield one
        todo += (one.__cause__, one.__context__)
        if isinstance(one, BaseExceptionGroup):
            todo += one.exceptions


def is_process_local_error(error: BaseException) -> bool:
    """Whether a command's error may be specific to this process, and so not occur on other
    replicas.

    An `OSError` raised by application code has no `errno`. One from the operating system does, and
    is local unless it reports an out-of-range number without a file name. A SQLite error is local
    unless its code depends only on the statement. `_bad_arguments` lists the exceptions.
    """
    return _is_of_a_local_kind(error) and not is_of_an_argument(error)


def _is_of_a_local_kind(error: BaseException) -> bool:
    if isinstance(error, OSError):
        if not isinstance(error.errno, int):
            return False  # `OSError("no such user", name)` stores its first argument there
        return error.errno not in _OUT_OF_RANGE or error.filename is not None
    # Not `getattr`, which would run the `__getattr__` of a user's exception class.
    if isinstance(code := vars(error).get("sqlite_errorcode"), int):
        return code & 0xFF not in _SQLITE_STATEMENT_ERRORS
    # NB: a generator that is closed may raise another error, whose context is a `GeneratorExit`.
    return isinstance(error, MemoryError | RecursionError | ImportError) or not isinstance(
        error, Exception | GeneratorExit
    )
