"""`Replicated`, the base class of replicated objects.

The class docstring is the contract for users, and the package docstring traces a call. After the
class come the handling of upgrade entries, and the recording of the initial state.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, ClassVar, Self

from .._errors import ConfigError, VersionError, WireError, check_flag, repr_of
from .._features import CACHES_LEVEL, EXCHANGE_LEVEL, MIGRATIONS_LEVEL, STRICT_LEVEL, TYPED_LEVEL
from .._machine import ApplyContext, Codec, Digest, StateMachine, is_process_local_error
from .._types import Index
from ..group import (
    HostedObject,
    LocalQuestion,
    Postponed,
    PrefixedView,
    is_large,
    refuse_generator,
)
from ..sessions import BATCH
from ._batches import answer_batch
from ._body import Body
from ._by_name import PREPARE, prepare
from ._bytecode import exchange_users
from ._caches import at_level, drop_caches, records_at_level
from ._calls import Calls
from ._checking import PREFIX, records_fields
from ._classes import check_class, check_stored, find_methods, is_of_library
from ._context import CommandContext
from ._fields import FieldTable
from ._journal import view_of
from ._methods import (
    QUERY_STEP,
    TRIAL,
    UPGRADE,
    Call,
    CallCodec,
    Command,
    Method,
    Query,
    fields_in_code,
)
from ._migrations import FIELDS_BODY, UPGRADE_BODY, Migrations, find_migrations
from ._negotiation import upgrade_to
from ._results import encode_locked, encode_unknown
from ._snapshot_header import IS_NEW, header_of, read_header
from ._state import (
    GONE,
    StartedDigests,
    digest_attributes,
    from_records,
    library_attributes,
    pack_attributes,
    read_attributes,
    to_records,
    unpack_attributes,
    write_attributes,
)
from ._strict import (
    STRICT_BODY,
    STRICT_CALL,
    begin_journal,
    check_can_be_strict,
    is_keyword_of_user,
    set_keyword,
)
from ._unknown import unknown_attributes
from ._walks import Walker
from .exchange import Exchange, answer_query, apply_entry
from .values import BELOW_LEVEL_6, SEPARATING, UNCHANGING, Annotations, Copier, freeze_attributes

_log = logging.getLogger("trioraft.node")


class Replicated(StateMachine):
    """Base class for an object that is replicated on all members of a group. Mark its methods with
    `command` and `query`.

    ``await counter.add(5)`` runs the body of `add` on every replica, in log order, and returns its
    result. ``await counter.get()`` runs on one replica. Both work on any member, once the object
    has been passed to `MultiRaftManager.add_group`.

    **Calls have no timeout.** They wait for a leader and for capacity, and retry automatically, so
    wrap them in `trio.fail_after`. Each command is applied exactly once, however often it is
    retried. A cancelled command may still be applied, at most once.

    These errors mean that nothing was written to the log:

    - TypeError: the arguments do not match the signature.
    - WireError: an argument is not serializable, and does not fit its annotation either.
    - VersionError: the version, fields or feature level in use do not support the call.
    - BusyError: `GroupConfig.calls_max` calls are already waiting on this node.
    - GroupStoppedError, NotLeaderError: this replica has stopped, or was removed from the group.

    After these, the command was or may have been applied:

    - OutcomeUnknownError: a response was lost, and then this replica stopped or was removed, or the
      session expired.
    - ResultError: the command was applied, but its result is not serializable, or was lost and was
      too large to cache for a retry.
    - An exception from the body, if its class is in `declared_errors`.
    - CommandFailedError: the body raised any other exception. Includes its class name and message.

    **Write** ``class Shop(Replicated, strict=True)``. A command that raises then has no effect, and
    arguments must match their annotations, or be their plain forms. A command copies each value of
    a top-level dict, and each other attribute, when it first uses it. An existing group becomes
    strict at `upgrade`. In a group that is not strict, earlier changes by the body stay.

    All replicas raise the same exception, so it is a result. Only process-local errors stop the
    replica (see `group.failure`): `MemoryError`, `RecursionError`, `ImportError`, and `OSError`
    with an `errno`. That holds even if they are declared, or if the body converts them to another
    exception. The replica retries the command when the node restarts. An `OSError` with
    ``EOVERFLOW``, ``ERANGE`` or ``EDOM`` and no file name is a result, because only arguments can
    cause it, as in `datetime.fromtimestamp`. So is an error by which the standard library reports a
    bad argument, such as an unknown name of a time zone. A node patches ``zoneinfo`` in its process
    so that a very deep name is unknown too, and cannot overflow the stack.

    **Serializable values** are None, bool, 64-bit int, float, str, bytes, and lists, tuples and
    dicts of those. Dict keys cannot be containers. Arguments may nest 56 levels deep, and
    attributes and results 62.

    **Other types are converted by their annotations**: dataclasses, attrs classes, pydantic models,
    named tuples, enums, the `datetime` types, `Decimal`, `UUID`, sets, containers and unions of
    these, and classes passed to `register_type`. Annotate parameters, results, and attributes in
    the class body. Only a strict class converts a serializable value by its annotation. A new
    field needs a constant default, and commands can set it only after `upgrade`.

    **Method bodies must be deterministic.** They may depend only on their arguments and the
    attributes: no clocks, randomness, files, mutable globals or set iteration order. Pass such
    inputs as arguments. A body must not wait, and cannot call a command or query; put shared code
    in a regular method. `context` provides the command's log index and timestamp.

    **The attributes are the state.** They must be serializable or annotated, and only `__init__`
    and commands may change them: `add_group` rejects an object that was modified after `__init__`.
    A list, dict, set or mutable record must not be referenced twice in the state, or snapshots
    fail. Store it once, and refer to it by key.

    **Large values pause only their group**, because the library copies and encodes them in a worker
    thread. The bodies of a strict class may then run in that thread too. Other bodies always run on
    the event loop, unless the class sets ``blocking = True``. Outside strict groups, a snapshot or
    a transaction copies all mutable parts of the state, and attributes of unsupported types need a
    custom `save` and `load`.

    **Versions.** During a rolling upgrade, new code must not propose what old code cannot apply,
    and must still understand the existing log. So when a command's body or parameters change, give
    it a new version and keep the old body:

    .. code-block:: python

        @command(version=2)
        def add(self, amount: int, note: str = "") -> int: ...

        @add.version(1)
        def _add_1(self, amount: int) -> int: ...  # unchanged

    `add_group` starts a group at version 1, and `create_group` at the newest version that all nodes
    support. Once all nodes run the new code, call ``await counter.upgrade()``. Until then, calls
    use the old body, and those that it cannot serve raise `VersionError`. A lagging member may
    briefly propose the old version after the upgrade, so old bodies must tolerate the state that
    new ones produce. A replica whose code is too old for an entry stops with a `VersionError` as
    the cause, and resumes when restarted with the new code. Initialize new attributes in
    `__init__`. To rename, convert or drop one, write a `migration`.
    """

    __slots__ = ("_trioraft",)

    codec: ClassVar[Codec | None] = CallCodec()
    """:meta private:"""

    # NB: calls retry until they succeed, so a timeout would restart a long query forever.
    _trioraft_waits_for_queries: ClassVar[bool] = True

    _trioraft_methods: ClassVar[dict[str, Command[..., Any] | Query[..., Any]]] = {}
    _trioraft_is_strict: ClassVar[bool] = False
    _trioraft_newest: ClassVar[int] = 1
    _trioraft_migrations: ClassVar[Migrations] = Migrations([], {})
    _trioraft_taken: ClassVar[frozenset[str]] = frozenset()
    _trioraft_annotations: ClassVar[Annotations]
    _trioraft_fields: ClassVar[FieldTable]

    _trioraft: Calls

    if TYPE_CHECKING:
        # `list` is invariant, so this lets ``blocking.pyi`` tell a class from its subclasses.
        def _trioraft_exactly(self) -> list[Self]: ...

    def __new__(cls, *_: Any, **__: Any) -> Self:
        if getattr(cls.__init__, "noting", None) is not cls:
            _record_initial_state(cls)
        machine = super().__new__(cls)
        machine._trioraft = Calls(machine)
        return machine

    def __init_subclass__(
        cls, *, strict: bool | None = None, is_base: bool = False, **arguments: Any
    ) -> None:
        """
        Args:
            strict: commands are all or nothing. Subclasses inherit it.
            is_base: the class belongs to the library, and reserves the names that it defines.
        """
        if strict is not None and is_keyword_of_user(cls, Replicated):
            arguments["strict"], strict = strict, None
        super().__init_subclass__(**arguments)
        check_class(cls, Replicated, is_base=is_base)
        cls._trioraft_annotations = Annotations(cls)
        cls._trioraft_methods = find_methods(cls)
        cls._trioraft_migrations = find_migrations(cls, commands_of(cls).values())
        versions = [each.newest for each in cls._trioraft_methods.values()]
        versions += [version for version, _ in cls._trioraft_migrations.steps]
        cls._trioraft_newest = max(versions, default=1)
        check_stored(cls)
        if not is_base:
            set_keyword(cls, strict)

    # --- public API -------------------------------------------------------------------------------

    @property
    def context(self) -> CommandContext:
        """The log position and timestamp of the running command.

        `index` is unique and increases with each command, so it can serve as a fencing token. In a
        group that is strict, or once was a plain map, set or counter, it need not be a log index.
        `time` is equal on all replicas and never decreases, so it can drive expiry.

        Raises:
            RuntimeError: accessed outside a command body.
        """
        replica = self._trioraft.replica
        running = replica.running
        if running is None or running.context is None:
            raise RuntimeError(f"{type(self).__name__}.context is for the bodies of commands")
        context = tuple.__new__(CommandContext, running.context)
        context._replica = replica
        return context

    @property
    def version_in_use(self) -> int:
        """The version that this replica uses for new commands; it may lag behind the group. Inside
        a method body, it is the version of the state, and equal on all replicas.
        """
        calls = self._trioraft
        return (
            calls.replica.migrating_from
            if calls.replica.migrating_from and calls.replica.running
            else calls.state.version
        )

    async def upgrade(self, *, force: bool = False) -> int:
        """Upgrade the group to the newest version in this code, and return that version.

        A replica with older code stops at the upgrade, so call this only when **all** members run
        the new code. Live members are asked for their version. For a member that is down, its last
        announcement is used, and without one it is not checked.

        This also puts new fields of argument classes and new enum members into use. They need no
        new version, but without one, the members' code is not checked. If the class is strict, it
        makes the group strict, for good.

        Args:
            force: upgrade even if a member is known to run older code, or runs a trioraft release
                that cannot migrate safely.

        Raises:
            VersionError: the members named in the message run older code. Nothing was written to
                the log. Or the group's feature level is too low for a strict group.
            CommandFailedError: a migration failed, or the state has a value that a strict group
                cannot hold.
            RuntimeError: the object is not in a group, or the caller is a method body.
            RaftError: as for any command.

        *Cancellation:* the upgrade may still happen. The call is idempotent.
        """
        check_flag("force", force)
        version = await upgrade_to(self, self._trioraft_newest, force=force)
        if own := fields_in_code(type(self)):
            calls, group = self._trioraft, self._trioraft.check("upgrade")
            if calls.state.level < TYPED_LEVEL:
                await group.retry(group.read_barrier)
            if calls.state.level >= TYPED_LEVEL:  # below it, no fields are recorded yet
                await calls.caller.negotiator.send_fields(group, own, extend=True)
        if self._trioraft.lacks_strictness:
            await self._trioraft.caller.negotiator.make_strict(self._trioraft.check("upgrade"))
        return version

    async def wait_change(self, after: Index) -> Index:
        """Wait until an entry after index `after` is applied, and return the applied index.

        Every entry wakes every caller. A query that raises `NotYet` is cheaper if many wait.

        From then on, the caller's ``stale`` queries see that state or a later one. To follow an
        object, call it in a loop, starting with 0:

        .. code-block:: python

            shown = 0
            while True:
                shown = await self.wait_change(shown)
                ...  # a stale query for what has changed

        Treat the index only as a wake-up signal: some entries change nothing, and one wake-up may
        cover many entries. Track what is new in the replicated state, for example with a change
        counter. Then nothing is missed or repeated when the leader changes or the caller switches
        replicas.

        Raises:
            ConfigError: `after` is not a valid index.
            GroupStoppedError, NotLeaderError: this replica has stopped, or was removed from the
                group.

        *Cancellation:* has no side effects.
        """
        group = self._trioraft.check("wait_change")
        group.loop_guard.check(f"{type(self).__name__}.wait_change")
        if type(after) is not int or after < 0:
            raise ConfigError(f"a log index must be a non-negative integer, not {repr_of(after)}")
        return await group.wait_applied(after + 1)

    # --- hooks for subclasses ---------------------------------------------------------------------

    def save(self) -> Iterable[Any]:
        """Return a point-in-time view of the state, like `StateMachine.snapshot`. The default
        covers all attributes.

        Raises:
            WireError: a list or dict is referenced twice; or, during iteration, an attribute is not
                serializable. The message names the attribute.
        """
        return _to_records(self, _freeze(self))

    def load(self, records: Iterator[Any]) -> None:
        """Replace the state with the records from `save`, like `StateMachine.restore`.

        Attributes that are missing from the snapshot get their values from `__init__`. An attribute
        that the class no longer sets is kept, and reported in the log and in the status.

        Raises:
            WireError: the records are malformed, or have no attribute in common with `__init__`.
        """
        initial = unpack_attributes(self._trioraft.replica.initial, type(self))
        found = from_records(records, type(self))
        if found.pop(IS_NEW, None) is GONE:
            self._trioraft.replica.has_history = False
        # NB: otherwise the object would look empty, and accept commands that the correct class
        # cannot apply.
        if initial and found and initial.keys().isdisjoint(found):
            raise WireError(
                f"this snapshot is not from a {type(self).__name__}: `__init__` sets none of its"
                f" attributes ({', '.join(sorted(found))}). Start the node with the group's"
                " original class, or set them in `__init__`"
            )
        attributes = {
            name: value for name, value in {**initial, **found}.items() if value is not GONE
        }
        write_attributes(self, attributes)
        calls = self._trioraft
        unknown = unknown_attributes(type(self), Replicated, initial, found)
        calls.replica.unknown = [name for name in unknown if name in attributes]
        for warning in _unknown_warning(self):
            _log.warning("group %s: %s", "?" if calls.group is None else calls.group.id, warning)

    def digest(self) -> Digest | Callable[[], Digest] | None:
        """Return the digests by which replicas are compared, like `StateMachine.digest`. The
        default is one digest per attribute.

        If you override `save`, replicas are compared only if you override this method too.
        """
        if type(self).save is not Replicated.save:
            return None
        return functools.partial(_digest, type(self), _freeze(self), _freeze_exchange(self))

    # --- the state machine ------------------------------------------------------------------------

    def apply(self, command: Call, context: ApplyContext) -> bytes:
        """:meta private:"""
        replica, (name, version, arguments) = self._trioraft.replica, command
        state, method = replica.state, self._trioraft_methods.get(name)
        if state.level < CACHES_LEVEL and not BELOW_LEVEL_6.get():
            return at_level(self, Replicated.apply, self, command, context)
        if (numbers := state.numbers).is_used:
            group_id, index, term, node_id, time = context
            numbers.entry = index
            if not name.startswith(PREFIX):  # the exchange numbers the calls that it runs
                number = numbers.entry + numbers.lead + numbers.place
                context = tuple.__new__(ApplyContext, (group_id, number, term, node_id, time))
        # The common case avoids the cost of another call.
        if state.exchange is None and isinstance(method, Command):
            body = method.bodies.get(version)
            if body is not None and body.takes(arguments):
                replica.applied_name = name
                return replica.run(body, arguments, context)
        if method is None and replica.may_postpone and Walker(self).is_long(command):
            raise Postponed
        if name.startswith(PREFIX):
            return apply_entry(self, command, context)
        if state.exchange is not None and (refusal := state.exchange.refusal(command)) is not None:
            return refusal
        return self._trioraft_apply(command, context)

    def _trioraft_apply(
        self, command: Call, context: ApplyContext, may_query: bool = False
    ) -> bytes:
        """Run a call whose turn has come. A step of a transaction may be a query."""
        if command.name == UPGRADE:
            return _apply_upgrade(self, command, context)
        method = self._trioraft_methods.get(command.name)
        body = method.bodies.get(command.version) if isinstance(method, Command) else None
        if may_query and command.version == QUERY_STEP and isinstance(method, Query):
            if (version := method.in_use(self._trioraft.state.version)) is None:
                return encode_unknown(f"{method.body.name}() is not in use yet: call upgrade()")
            body = method.bodies[version]
        if body is None or not body.takes(command.arguments):
            raise _unknown(self, command, method, body)
        self._trioraft.replica.applied_name = command.name
        return self._trioraft.replica.run(body, command.arguments, context)

    def query(self, query: Any) -> Any:
        """:meta private:"""
        match query:
            case [name, arguments] if isinstance(name, str) and isinstance(arguments, dict):
                for value in arguments.values():
                    if (
                        type(value) not in UNCHANGING
                        and self._trioraft.replica.may_postpone
                        and is_large([value])
                    ):
                        raise Postponed
                method, exchange = self._trioraft_methods.get(name), self._trioraft.state.exchange
                if not isinstance(method, Query):
                    if name == BATCH:
                        return answer_batch(self, arguments)
                    if name == PREPARE:
                        return prepare(self, arguments)
                    if name.startswith(PREFIX):
                        return answer_query(self, name, arguments)
                elif (
                    exchange
                    and method.level != "stale"
                    and (lock := exchange.transactions.locked())
                ):
                    return encode_locked(lock.first)
                return self._trioraft_query(name, arguments, type(query) is LocalQuestion)
        raise TypeError(
            "read the group of a replicated object through the object's query methods, not with"
            f" {type(query).__name__}"
        )

    def _trioraft_query(self, name: str, arguments: dict[str, Any], is_local: bool = False) -> Any:
        """Run a query, even if a transaction has locked the object."""
        state, replica = self._trioraft.state, self._trioraft.replica
        method = self._trioraft_methods.get(name)
        if isinstance(method, Query) and method.body.takes(arguments):
            version = method.in_use(state.version)
            if version is not None:
                return replica.run(method.bodies[version], arguments, None, is_local)
            return encode_unknown(
                f"version {state.version} is in use, and {method.body.name}()"
                f" needs version {min(method.bodies)}: call upgrade() when all nodes run"
                " this code"
            )
        text = (
            f"the replica that was asked has the code of version {self._trioraft_newest} of"
            f" {type(self).__name__}"
        )
        return encode_unknown(f"{text}, and that has no query {name}({', '.join(arguments)})")

    def _trioraft_code(self, method: str, argument: Any) -> str:
        match argument:
            case Call(name) if name.startswith(PREFIX):
                return f"the entry {name}, or a call of {type(self).__name__} that it ran"
            case Call(name, version):
                return f"version {version} of {type(self).__name__}.{name or 'upgrade'}()"
            case [str(name), {"name": str(inner)}] if name == f"{PREFIX}after":
                return f"{type(self).__name__}.{inner}()"
            case [str(name), dict()]:
                return f"{type(self).__name__}.{name}()"
        return super()._trioraft_code(method, argument)

    def _trioraft_alone(self, context: ApplyContext | None) -> AbstractContextManager[None]:
        """Return the context that `apply` or `query` would set up, for a body run without a
        group.
        """
        return contextlib.nullcontext()

    def _trioraft_saves_attributes(self) -> bool:
        """Whether the state is in the attributes, which is assumed unless `save` is overridden."""
        return type(self).save is Replicated.save

    def _trioraft_hosted(self) -> HostedObject:
        return self._trioraft.replica

    def _trioraft_replaced(self) -> None:
        """Called when a snapshot or a migration has replaced the attributes."""

    def _trioraft_warnings(self) -> Sequence[str]:
        calls, warnings = self._trioraft, [*_unknown_warning(self)]
        if calls.lacks_strictness and not calls.replica.is_new:
            warnings.append(
                f"{type(self).__name__} is strict, but the group is not, so a command that raises"
                " keeps its changes: once all nodes run this code, call upgrade() or run"
                " `trioraft upgrade`"
            )
        return tuple(warnings)

    def _trioraft_detach_views(self) -> None:
        if self._trioraft.state.is_strict:  # its views share the stored values
            with contextlib.suppress(WireError):  # the view reports it
                copies = at_level(self, freeze_attributes, read_attributes(self), "", SEPARATING)
                write_attributes(self, copies)

    def _trioraft_has_exchange(self) -> bool:
        return self._trioraft.state.exchange is not None

    def _trioraft_upgrade_level(self, version: int) -> int:
        """Return the feature level below which an upgrade to `version` is unsafe."""
        steps = self._trioraft_migrations.steps
        due = {
            function
            for number, function in steps
            if self._trioraft.state.version < number <= version
        }
        if due and due & exchange_users(type(self)):
            return EXCHANGE_LEVEL
        return MIGRATIONS_LEVEL if self._trioraft_migrates(version) else 0

    def _trioraft_migrates(self, version: int) -> bool:
        """Whether an upgrade to `version` changes the state, and so may fail."""
        steps = self._trioraft_migrations.steps
        return any(self._trioraft.state.version < number <= version for number, _ in steps)

    def _trioraft_set_level(self, level: int) -> None:
        self._trioraft.state.level = level
        if level >= CACHES_LEVEL and self._trioraft.has_stored_caches:
            drop_caches(self)

    def _trioraft_is_local(self, error: BaseException) -> bool:
        """Whether an exception from a command body may be specific to this replica."""
        return is_process_local_error(error)

    def _trioraft_is_result(self, error: Exception) -> bool:
        """Return False: `apply` encodes the exceptions that are results, so any that it raises is
        fatal, even if declared.
        """
        return False

    def snapshot(self) -> Iterable[Any]:
        """:meta private:"""
        refuse_generator(self, "save")
        head: Iterable[Any] = [header_of(self._trioraft.state)]
        if exchanged := _freeze_exchange(self):
            head = itertools.chain(head, Exchange.records(exchanged))
        if self._trioraft.lacks_strictness and self._trioraft.replica.is_new:
            head = itertools.chain(head, _to_records(self, {IS_NEW: GONE}))
        if (type(self).save, type(self).digest) != (Replicated.save, Replicated.digest):
            return PrefixedView(head, self.save())
        # Records and digests share one copy, because copying pauses the group.
        frozen = _freeze(self)
        kind, started = type(self), StartedDigests()
        digest = functools.partial(_digest, kind, frozen, exchanged, started)
        encoded = _to_records(self, frozen, started)
        return PrefixedView(head, _to_records(self, frozen), digest, encoded)

    def restore(self, records: Iterator[Any]) -> None:
        """:meta private:"""
        state, replica = self._trioraft.state, self._trioraft.replica
        header = read_header(next(records, None), type(self))
        if header.is_strict:
            check_can_be_strict(self)
        exchange = Exchange(self) if header.has_exchange else None
        replica.has_history = True
        if exchange is not None:
            exchange.load(records)
        at_level(self, self.load, records)
        if header.is_strict:
            begin_journal(self)
        else:  # a repair may go back to an earlier state
            replica.journal, state.is_strict = None, False
        state.exchange = exchange
        state.fields = header.fields
        state.version = header.version
        state.quota = header.quota
        state.numbers = header.numbers
        self._trioraft_replaced()


def commands_of(kind: type[Replicated]) -> dict[str, Command[..., Any]]:
    """Return the commands of a class by name, except those marked by `of_library`."""
    return {
        name: method
        for name, method in kind._trioraft_methods.items()
        if isinstance(method, Command) and not is_of_library(method)
    }


def _unknown_warning(machine: Replicated) -> Iterator[str]:
    if names := [name for name in machine._trioraft.replica.unknown if hasattr(machine, name)]:
        yield (
            f"the snapshot has state that {type(machine).__name__} no longer sets:"
            f" {repr_of(names)[1:-1]}. It is kept, but the code may not see it. Set it in"
            " `__init__` again, and rename or drop it with a @migration"
        )


def _to_records(
    machine: Replicated, frozen: dict[str, Any], started: StartedDigests | None = None
) -> Iterator[Any]:
    level = machine._trioraft.state.level
    return records_at_level(level, to_records(frozen, type(machine), level, started))


def _digest(
    kind: type,
    frozen: dict[str, Any],
    exchanged: dict[str, Any],
    started: StartedDigests | None = None,
) -> dict[str, bytes]:
    state = frozen | Exchange.comparable(exchanged) if exchanged else frozen
    return digest_attributes(state, kind.__name__, kind, started)


def _freeze_exchange(machine: Replicated) -> dict[str, Any]:
    exchange = machine._trioraft.state.exchange
    return {} if exchange is None else exchange.freeze()


def _freeze(machine: Replicated) -> dict[str, Any]:
    """Copy the current attributes, marking deleted ones with `GONE`."""
    attributes = read_attributes(machine, Replicated)
    deleted = dict.fromkeys(
        sorted(machine._trioraft.replica.initial.keys() - attributes.keys()), GONE
    )
    if machine._trioraft.state.is_strict:
        return view_of(attributes) | deleted
    kind, copier = type(machine), Copier.for_view()
    shared = library_attributes(kind)
    return at_level(machine, freeze_attributes, attributes, kind.__name__, copier, shared) | deleted


# --- versions -------------------------------------------------------------------------------------


def _apply_upgrade(machine: Replicated, call: Call, context: ApplyContext) -> bytes:
    """Run the migrations, and raise the version in use.

    Raises:
        VersionError: this node's code is too old, so the replica must stop.
    """
    version, newest = call.version, machine._trioraft_newest
    if records_fields(machine, call):
        return machine._trioraft.replica.run(FIELDS_BODY, call.arguments, context)
    if call == STRICT_CALL and machine._trioraft.state.level >= STRICT_LEVEL:
        check_can_be_strict(machine)
        return machine._trioraft.replica.run(STRICT_BODY, call.arguments, context)
    if version > newest:
        text = f"the group was upgraded to version {version} of {type(machine).__name__}"
        raise VersionError(
            f"{text}, and the code of this node is at version {newest}: start it with the newer"
            " code"
        )
    machine._trioraft.replica.notify(
        context.index, None
    )  # the state and the bodies of queries may change
    arguments = {"version": version, "is_trial": TRIAL in call.arguments}
    return machine._trioraft.replica.run(UPGRADE_BODY, arguments, context)


def _unknown(
    machine: Replicated, command: Call, method: Method[..., Any] | None, body: Body | None
) -> VersionError:
    """Build the error that stops this replica at a command that its code cannot apply."""
    asked = (
        f"the log has version {command.version} of"
        f" {type(machine).__name__}.{command.name}({', '.join(command.arguments)})"
    )
    if body is not None:
        return VersionError(
            f"{asked}, and the code of this node has version {command.version} with other"
            f" parameters: {body}"
        )
    known = (
        f"version {', '.join(map(str, sorted(method.bodies)))}"
        if isinstance(method, Command)
        else "no such command"
    )
    return VersionError(
        f"{asked}, and the code of this node, which is at version {machine._trioraft_newest}, has"
        f" {known} of it"
    )


# --- the initial state ----------------------------------------------------------------------------


def _record_initial_state(cls: type[Replicated]) -> None:
    """Wrap `__init__` so that it records the initial state, which `check_replicated` compares.

    This runs at the first instantiation, because `attrs.define` and `dataclass` add `__init__` only
    after the class is created.
    """
    init = cls.__init__

    @functools.wraps(init)
    def init_and_record(machine: Replicated, *args: Any, **kwargs: Any) -> None:
        init(machine, *args, **kwargs)
        if type(machine) is cls and machine._trioraft_saves_attributes():
            with contextlib.suppress(WireError):  # `check_replicated` raises it later
                machine._trioraft.replica.initial = pack_state(machine)

    init_and_record.noting = cls  # type: ignore[attr-defined]  # a function takes any attribute
    cls.__init__ = init_and_record  # type: ignore[method-assign, assignment]  # on purpose


def pack_state(machine: Replicated) -> dict[str, Any]:
    """Pack the attributes of an object.

    Raises:
        WireError: an attribute cannot be snapshotted. The message names it.
    """
    frozen = freeze_attributes(read_attributes(machine, Replicated), type(machine).__name__)
    return pack_attributes(frozen, type(machine))
