"""A replicated object: a class whose methods are commands and queries of a group.

How a call of a command reaches the replicas: the caller's arguments are fitted to the body of the
version in use, packed, and proposed as a `Call`. Every replica unpacks them and runs exactly that
body. Its result or error goes back to the caller as bytes.

Rules:

- The version in use is state: an entry of the log raises it, and snapshots carry it.
- Checks come before the log: a call that is refused at the caller is in no log.
- A replica that cannot apply an entry, because its code is too old, stops its group on its node
  before anything is changed. With the newer code it goes on from that same entry.

The file has the class `Replicated` first, whose docstring is the contract for users. Then come the
versions, the checks of a class when it is defined, and what other parts of the library call: nodes,
clients and testing tools.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, ClassVar, Final, TypeVar, cast

from .._errors import BusyError, ConfigError, VersionError, WireError, check_flag, repr_of
from .._machine import ApplyContext, Codec, Digest, StateMachine, tells_of_the_process
from .._types import GroupId, Index, NodeId
from ..group import PrefixedView, refuse_generator
from ._limits import limits_at
from ._methods import (
    LIBRARY_PREFIX,
    TRIAL,
    UPGRADE,
    Body,
    Call,
    CallCodec,
    Calls,
    Command,
    Method,
    ObjectGroup,
    Query,
    Running,
)
from ._migrations import UPGRADE_BODY, Migrations, find_migrations
from ._results import encode_unknown
from ._state import (
    GONE,
    SortedDict,
    digest_attributes,
    freeze_attributes,
    from_records,
    pack_attributes,
    read_attributes,
    to_records,
    unpack,
    write_attributes,
)
from ._unknown import unknown_attributes
from ._upgrade import FORCE, check_code_versions, upgrade_to

_log = logging.getLogger("trioraft.node")

_SNAPSHOT_MARK: Final = "replicated object"
_SNAPSHOT_FORMAT: Final = 1
_QUOTA_FORMAT: Final = 2
"""Of a snapshot whose head ends with a quota. Objects without one keep writing format 1."""


class Replicated(StateMachine):
    """An object that is equal on all members of a group: derive from it, and mark methods with
    `command` and `query`.

    ``await counter.add(5)`` has the body of `add` run on every replica, in the order of the log,
    and returns what the body returned, on whichever member it is called. ``await counter.get()``
    has the body run on one replica. Both can be awaited once the object is in a group
    (`MultiRaftManager.add_group`).

    **Calls wait for a leader, and for room, as long as their caller does**, and repeat their
    requests by themselves: bring a `trio.fail_after`. Each command is applied exactly once, however
    often its request is repeated. A cancelled command may be applied all the same, once. Errors:

    - TypeError: the arguments do not fit; WireError: an argument is no plain value; VersionError:
      see below. Nothing is in the log.
    - BusyError: `GroupConfig.calls_max` calls wait on this node already. Nothing is in the log.
    - GroupStoppedError, NotLeaderError: this replica does not run, or was removed from the group.
      Nothing is in the log.
    - OutcomeUnknownError: the command may have been applied. This replica stopped or was removed,
      or the group has forgotten this object's calls, after an answer had been lost.
    - ResultError: the command was applied, once. Its result is no plain value, or was lost and is
      too large to be kept for a repeated request.
    - What the body raised, if its class is in `declared_errors`.
    - CommandFailedError: the body of a command raised any other error. It has the class and the
      text of that error.

    **Check before you change.** All replicas run the same body on the same state and raise alike,
    so an exception is a result, and what the body changed before it stays changed. Only an error
    that tells of this process, and not of the command, stops this replica (`group.failure` says
    why): a `MemoryError`, a `RecursionError`, an `ImportError`, an `OSError` with an `errno`,
    whether declared or not. The same holds if the body turned such an error into another exception.
    The replica runs the command again when the node starts. An `OSError` that reports a number out
    of range (``EOVERFLOW``, ``ERANGE`` or ``EDOM``) and names no file can only come from the
    arguments, as in `datetime.fromtimestamp`, so it is a result.

    Plain values are None, bool, int of 64 bits, float, str, bytes, and lists, tuples and dicts of
    them; no container is a key of a dict. An argument nests up to 56 containers deep, and an
    attribute or a result up to 62.

    **Bodies are deterministic.** They depend on the arguments and the attributes, and on nothing
    else: no clock, no randomness, no files, no globals that change, no order of a set. Pass such
    things as arguments. A body calls no command or query (put what they share into a plain method),
    and waits for nothing. `context` tells it where the command stands in the log, and the time.

    **The attributes are the state.** They are plain values, and only `__init__` and commands set
    them: `add_group` refuses an object that was changed since `__init__`. No list or dict is in two
    places of the state: keep it in one place, and its key in the other. As long as one is in two
    places, no snapshot can be taken.

    A snapshot copies what could change while the event loop waits: about 10 ms for 100,000 texts or
    numbers, several times that for as many lists. A class with more state than that keeps it in a
    `trioraft.objects.SortedDict`, which is copied at once. Or it has ``blocking = True``, which has
    everything run in worker threads, or `save` and `load` of its own. A class whose attributes are
    no plain values needs `save` and `load` of its own, too.

    **Versions.** While a program is upgraded node by node, the upgraded nodes must not do what the
    others cannot do yet, and they must understand what the log already has. So a command whose body
    or parameters change gets a version, and keeps its older bodies:

    .. code-block:: python

        @command(version=2)
        def add(self, amount: int, note: str = "") -> int: ...

        @add.version(1)
        def _add_1(self, amount: int) -> int: ...  # as it was

    `add_group` begins a group at version 1, and `create_group` at the newest version of all nodes.
    The group stays there until ``await counter.upgrade()``, which is called once all nodes run the
    new code.
    Until then a call runs the older body; a call that
    the older body cannot serve raises a `VersionError` at the caller. A member that has not heard
    of the upgrade may propose an older body for a moment longer, so older bodies must cope with the
    state that newer ones leave. A replica whose code is too old for an entry stops with a
    `VersionError` as the cause, and goes on when it is started with the newer code. Attributes that
    a version adds get their first value in `__init__`. To rename, convert or drop an attribute,
    write a `migration`.
    """

    __slots__ = ("_trioraft",)

    codec: ClassVar[Codec | None] = CallCodec()
    """:meta private:"""

    # NB: a call asks again until it has an answer. It would begin a long query anew for ever.
    _trioraft_is_patient: ClassVar[bool] = True

    _trioraft_has_levels: ClassVar[bool] = True

    _trioraft_methods: ClassVar[dict[str, Command[..., Any] | Query[..., Any]]] = {}
    _trioraft_newest: ClassVar[int] = 1
    _trioraft_migrations: ClassVar[Migrations] = Migrations([], {})
    _trioraft_taken: ClassVar[frozenset[str]] = frozenset()

    _trioraft: Calls

    # NB: this returns a `cls`, but the annotation `Self` would hide the parameters of `__init__`.
    def __new__(cls, *_: Any, **__: Any) -> Replicated:  # noqa: PYI034  # as above
        if getattr(cls.__init__, "noting", None) is not cls:
            _note_beginnings(cls)
        machine = super().__new__(cls)
        machine._trioraft = Calls(machine)
        return machine

    def __init_subclass__(cls, *, is_base: bool = False, **arguments: Any) -> None:
        """
        Args:
            is_base: a class of the library, which needs the names that it defines for itself.
        """
        super().__init_subclass__(**arguments)
        if is_base:
            own = {
                name
                for name, value in vars(cls).items()
                if not (name.startswith("__") or _is_of_library(value))
            }
            cls._trioraft_taken = frozenset(own - _OVERRIDABLE_OF_BASES)
        else:
            _check_names(cls)
            _check_shared(cls)
            _prefer_mixins(cls)
        _check_errors(cls)
        cls._trioraft_methods = _find_methods(cls)
        cls._trioraft_migrations = find_migrations(cls, commands_of(cls).values())
        versions = [each.newest for each in cls._trioraft_methods.values()]
        versions += [version for version, _ in cls._trioraft_migrations.steps]
        cls._trioraft_newest = max(versions, default=1)

    # --- what users call --------------------------------------------------------------------------

    @property
    def context(self) -> ApplyContext:
        """Where the command that runs stands in the log, and its time. `index` only ever rises, so
        it can serve as a fencing token. `time` is the same on all replicas and never goes back, so
        things can expire by it.

        Raises:
            RuntimeError: no command runs.
        """
        running = self._trioraft.running
        if running is None or running.context is None:
            raise RuntimeError(f"{type(self).__name__}.context is for the bodies of commands")
        return running.context

    @property
    def version_in_use(self) -> int:
        """The version in which this replica proposes commands, as far as it has heard. In a body,
        it is the version of the state, and equal on all replicas.
        """
        calls = self._trioraft
        return calls.migrating_from if calls.migrating_from and calls.running else calls.version

    async def upgrade(self, *, force: bool = False) -> int:
        """Raise the version in use to the newest one in this code, and return it.

        A replica with older code stops at the upgrade. So call this when **all** members run this
        code. Members that are up are asked, and for a member that is down its last announcement
        counts. A member of which neither is known is not checked.

        Args:
            force: upgrade even if a member is known to run older code, or an older trioraft keeps
                the group from running a migration safely.

        Raises:
            VersionError: members run older code; the text names them. Nothing is in the log.
            RuntimeError: the object is in no group, or the call is made inside a body.
            RaftError: as for any command.

        *Cancellation:* the version may be raised all the same. Calling again is harmless.
        """
        check_flag("force", force)
        return await upgrade_to(self, self._trioraft_newest, force=force)

    async def wait_change(self, after: Index) -> Index:
        """Wait until the group has an entry after the index `after`, and return the newest index
        that the caller's replica has applied. A query of the level ``stale`` shows that state from
        then on, or a later one.

        A method that follows the object asks in a loop, and begins with 0:

        .. code-block:: python

            shown = 0
            while True:
                shown = await self.wait_change(shown)
                ...  # a stale query, for what is new since the last one

        The index only says when to ask again: not each entry changes the object, and one answer may
        show many of them. What is new is for the state to say, in a form that is the same on all
        replicas, such as a number that counts the changes. Then nothing is missed or repeated when
        the leader changes, or when the caller goes on at another replica.

        Raises:
            ConfigError: `after` is no index.
            GroupStoppedError, NotLeaderError: this replica does not run, or was removed from the
                group.

        *Cancellation:* nothing is left behind.
        """
        group = self._trioraft.check("wait_change")
        group.home.check(f"{type(self).__name__}.wait_change")
        if type(after) is not int or after < 0:
            raise ConfigError(f"the index of an entry is a whole number, not {repr_of(after)}")
        return await group.wait_applied(after + 1)

    # --- what users may override ------------------------------------------------------------------

    def save(self) -> Iterable[Any]:
        """Return a view of the state as it is now, as `StateMachine.snapshot` does; by default, a
        view of all attributes.

        Raises:
            WireError: an attribute has a list or dict that is in the state twice; or, while the
                view is iterated, an attribute is no plain value. The text names the attribute.
        """
        return _to_records(self, _freeze(self))

    def load(self, records: Iterator[Any]) -> None:
        """Replace the state by what `save` yielded, as `StateMachine.restore` does. Attributes that
        did not exist then get the values that `__init__` gave them. An attribute that the class no
        longer sets is kept, and reported in the log and in status.

        Raises:
            WireError: these are no records of attributes, or none of the attributes is one that
                `__init__` sets.
        """
        initial = {name: unpack(value) for name, value in self._trioraft.initial.items()}
        found = from_records(records)
        # NB: it would seem to be empty, and take commands that the right class cannot apply.
        if initial and found and initial.keys().isdisjoint(found):
            raise WireError(
                f"this snapshot is of another class than {type(self).__name__}: it has the"
                f" attributes {', '.join(sorted(found))}, of which `__init__` sets none; give"
                " add_group the class that the group has, or have `__init__` set them, too"
            )
        attributes = {
            name: value for name, value in {**initial, **found}.items() if value is not GONE
        }
        write_attributes(self, attributes)
        calls = self._trioraft
        unknown = unknown_attributes(type(self), Replicated, initial, found)
        calls.unknown = [name for name in unknown if name in attributes]
        for warning in Replicated._trioraft_warnings(self):
            _log.warning("group %s: %s", "?" if calls.group is None else calls.group.id, warning)

    def digest(self) -> Digest | Callable[[], Digest] | None:
        """Return what the state is compared by, as `StateMachine.digest` does; by default, a digest
        of each attribute.

        A class with a `save` of its own is compared only if it overrides this method, too.
        """
        if type(self).save is not Replicated.save:
            return None
        return functools.partial(digest_attributes, _freeze(self), type(self).__name__)

    # --- the state machine ------------------------------------------------------------------------

    def apply(self, command: Call, context: ApplyContext) -> bytes:
        """:meta private:"""
        if command.name == UPGRADE:
            return _apply_upgrade(self, command, context)
        method = self._trioraft_methods.get(command.name)
        body = method.bodies.get(command.version) if isinstance(method, Command) else None
        if body is None or not body.takes(command.arguments):
            raise _unknown(self, command, method, body)
        return self._trioraft.run(body, command.arguments, context)

    def query(self, query: Any) -> bytes:
        """:meta private:"""
        match query:
            case [str(name), dict(arguments)]:
                method = self._trioraft_methods.get(name)
                if isinstance(method, Query) and method.body.takes(arguments):
                    version = method.in_use(self._trioraft.version)
                    if version is not None:
                        return self._trioraft.run(method.bodies[version], arguments, None)
                    return encode_unknown(
                        f"version {self._trioraft.version} is in use, and {method.body.name}()"
                        f" needs version {min(method.bodies)}: call upgrade() when all nodes run"
                        " this code"
                    )
                text = (
                    f"the replica that was asked has the code of version {self._trioraft_newest} of"
                    f" {type(self).__name__}"
                )
                return encode_unknown(
                    f"{text}, and that has no query {name}({', '.join(arguments)})"
                )
        raise TypeError(
            "the group of a replicated object is read by the methods of the object, not with"
            f" {type(query).__name__}"
        )

    def _trioraft_code(self, method: str, argument: Any) -> str:
        match argument:
            case Call(name, version):
                return f"version {version} of {type(self).__name__}.{name or 'upgrade'}()"
            case [str(name), dict()]:
                return f"{type(self).__name__}.{name}()"
        return super()._trioraft_code(method, argument)

    def _trioraft_alone(self, context: ApplyContext | None) -> AbstractContextManager[None]:
        """Stand in for what `apply` or `query` does around a body that has no group."""
        return contextlib.nullcontext()

    def _trioraft_saves_attributes(self) -> bool:
        """Whether the object's attributes are its state, as far as the library knows."""
        return type(self).save is Replicated.save

    def _trioraft_replaced(self) -> None:
        """Called when a snapshot or a migration has replaced the attributes."""

    def _trioraft_warnings(self) -> Sequence[str]:
        names = [name for name in self._trioraft.unknown if hasattr(self, name)]
        if not names:
            return ()
        text = (
            f"the snapshot has state that {type(self).__name__} no longer sets:"
            f" {repr_of(names)[1:-1]}. It is kept, but the code may not see it. Set it in"
            " `__init__` again, and rename or drop it with a @migration"
        )
        return [text]

    def _trioraft_upgrade_level(self, version: int) -> int:
        """Return the feature level below which an upgrade to `version` is unsafe."""
        return int(self._trioraft_migrates(version))  # code of level 0 runs no migrations

    def _trioraft_migrates(self, version: int) -> bool:
        """Whether an upgrade to `version` changes the state, and so may fail."""
        steps = self._trioraft_migrations.steps
        return any(self._trioraft.version < number <= version for number, _ in steps)

    def _trioraft_set_level(self, level: int) -> None:
        self._trioraft.level = level

    def _trioraft_is_local(self, error: BaseException) -> bool:
        """Whether an error of a command's body may have come up on this replica only."""
        return tells_of_the_process(error)

    def _trioraft_is_result(self, error: Exception) -> bool:
        """`apply` returns errors that are results, as bytes. Any error that it raises is none, even
        if its class is declared.
        """
        return False

    def snapshot(self) -> Iterable[Any]:
        """:meta private:"""
        refuse_generator(self, "save")
        mark = [_SNAPSHOT_MARK, _SNAPSHOT_FORMAT, self._trioraft.version]
        if self._trioraft.quota is not None:
            mark = [_SNAPSHOT_MARK, _QUOTA_FORMAT, self._trioraft.version, self._trioraft.quota]
        if (type(self).save, type(self).digest) != (Replicated.save, Replicated.digest):
            return PrefixedView([mark], self.save())
        # Copied once, for the records and the digests, because the event loop waits for the copy.
        frozen, name = _freeze(self), type(self).__name__
        return PrefixedView(
            [mark], _to_records(self, frozen), functools.partial(digest_attributes, frozen, name)
        )

    def restore(self, records: Iterator[Any]) -> None:
        """:meta private:"""
        match next(records, None):
            case [str(mark), int(form), int(version), *rest] if mark == _SNAPSHOT_MARK:
                pass
            case _:
                raise WireError(
                    f"this snapshot is none of a replicated object such as {type(self).__name__}"
                )
        if form not in {_SNAPSHOT_FORMAT, _QUOTA_FORMAT} or version > self._trioraft_newest:
            text = f"the snapshot is of version {version} of {type(self).__name__} (format {form})"
            raise VersionError(
                f"{text}, and the code of this node is at {self._trioraft_newest} (format"
                f" {_QUOTA_FORMAT})"
            )
        if [*map(type, rest)] != ([int] if form == _QUOTA_FORMAT else []):
            raise WireError(f"the head of this snapshot does not fit its format, {form}")
        self.load(records)
        self._trioraft.version = version
        self._trioraft.quota = rest[0] if rest else None
        self._trioraft_replaced()


def _to_records(machine: Replicated, frozen: dict[str, Any]) -> Iterator[Any]:
    may_split = limits_at(machine._trioraft.level).splits_records
    return to_records(frozen, type(machine).__name__, may_split=may_split)


def _freeze(machine: Replicated) -> dict[str, Any]:
    """Copy the attributes as they are now, with `GONE` for those that have been deleted."""
    attributes = read_attributes(machine, Replicated)
    deleted = dict.fromkeys(sorted(machine._trioraft.initial.keys() - attributes.keys()), GONE)
    return freeze_attributes(attributes, type(machine).__name__) | deleted


# --- versions -------------------------------------------------------------------------------------


def _apply_upgrade(machine: Replicated, call: Call, context: ApplyContext) -> bytes:
    """Run the migrations and raise the version in use, if the code of this node can follow.

    Raises:
        VersionError: the code is too old, so the group must stop on this node.
    """
    version, newest = call.version, machine._trioraft_newest
    if version > newest:
        text = f"the group was upgraded to version {version} of {type(machine).__name__}"
        raise VersionError(
            f"{text}, and the code of this node is at version {newest}: start it with the newer"
            " code"
        )
    arguments = {"version": version, "is_trial": TRIAL in call.arguments}
    return machine._trioraft.run(UPGRADE_BODY, arguments, context)


def _unknown(
    machine: Replicated, command: Call, method: Method[..., Any] | None, body: Body | None
) -> VersionError:
    """Say why the group must stop on this node: this replica cannot do what the other replicas do
    at this entry.
    """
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


# --- what a class must be -------------------------------------------------------------------------

_OVERRIDABLE: Final = {"blocking", "declared_errors", "save", "load", "digest"}
_OVERRIDABLE_OF_BASES: Final = {"declared_errors", "digest", "schema"}
_RESERVED: Final = {
    name for base in (StateMachine, Replicated) for name in vars(base) if not name.startswith("__")
} - _OVERRIDABLE


def _check_names(cls: type[Replicated]) -> None:
    """Refuse a class that takes a name of the library's, or makes a command of a method that the
    library calls.
    """
    own = vars(cls).keys() - {"_trioraft_methods", "_trioraft_newest", "_trioraft_migrations"}
    taken = sorted((_RESERVED | cls._trioraft_taken) & own)
    if taken:
        text = (
            "a snapshot is made of what `save` returns, and `load` takes it back"
            if {"snapshot", "restore"} & set(taken)
            else "rename it"
        )
        raise TypeError(
            f"{cls.__name__}.{taken[0]} is a name that Replicated needs for itself: {text}"
        )
    for name in sorted(_OVERRIDABLE & vars(cls).keys()):
        if isinstance(vars(cls)[name], Method):
            raise TypeError(
                f"{cls.__name__}.{name} is what the library calls on each replica, and no command"
                " or query: rename it"
            )


def _check_shared(cls: type[Replicated]) -> None:
    """Refuse a list or dict of the class, which looks like state. No snapshot would have it, and
    all groups of the process would share it.
    """
    for name, value in vars(cls).items():
        is_known = (
            name.startswith(("__", "_trioraft"))  # `slots=True` copies a whole class
            or name in _OVERRIDABLE_OF_BASES
        )
        is_like_state = isinstance(value, list | dict | set | SortedDict) and not is_known
        if is_like_state and not _is_constant(cls, name):
            raise TypeError(
                f"{cls.__name__}.{name} belongs to the class, and is no part of the state: set it"
                " in `__init__`, or write its name in capitals if it never changes"
            )


def _is_constant(cls: type[Replicated], name: str) -> bool:
    """Whether an attribute is meant to belong to the class: its name is in capitals, or it is
    annotated as `ClassVar` or `Final`.
    """
    private = f"_{cls.__name__.lstrip('_')}__"  # Python puts this before names such as `__PRICES`
    if name.removeprefix(private).isupper():
        return True
    try:
        hint = inspect.get_annotations(cls).get(name)
    except NameError:  # from Python 3.14 on: one of them names what is defined later
        return True
    return re.search(r"\b(ClassVar|Final)\b", str(hint)) is not None


def _check_errors(cls: type[Replicated]) -> None:
    """Refuse declared errors that could not be told from the library's errors, or from each
    other.
    """
    for error in cls.declared_errors:
        if issubclass(VersionError, error):
            raise TypeError(
                f"{cls.__name__}.declared_errors: declare errors of your own, and not"
                f" {error.__name__}"
            )
    names = [error.__name__ for error in cls.declared_errors]
    if len(set(names)) < len(names):
        raise TypeError(
            f"{cls.__name__}.declared_errors: two classes of one name could not be told apart:"
            f" {', '.join(sorted(names))}"
        )


def _find_methods(cls: type[Replicated]) -> dict[str, Command[..., Any] | Query[..., Any]]:
    """The commands and queries of a class, by name, inherited ones included."""
    methods: dict[str, Command[..., Any] | Query[..., Any]] = {}
    for base in reversed(cls.__mro__):
        for name, value in vars(base).items():
            if _is_of_library(value):
                methods[value.name] = value
                methods.pop(name, None)
            elif isinstance(value, Command | Query):
                if value.name != name:
                    raise TypeError(
                        f"{cls.__name__}.{name}: a command or query goes by the name of its"
                        f" function, {value.name}"
                    )
                methods[name] = value
            else:
                methods.pop(name, None)
    return methods


def _prefer_mixins(cls: type[Replicated]) -> None:
    """Keep the methods that the library added to a released class from hiding those of a user's
    class that follows it among the bases.
    """
    ours = [base for base in cls.__mro__ if "_trioraft_taken" in vars(base)]
    for base in ours[:-1]:  # the last one is `Replicated`
        for name in vars(base).keys() - vars(base)["_trioraft_taken"] - _OVERRIDABLE_OF_BASES:
            first, *later = (each for each in cls.__mro__ if name in vars(each))
            if not name.startswith("_") and first is base and later and later[0] not in ours:
                setattr(cls, name, vars(later[0])[name])


def _is_of_library(value: object) -> bool:
    """Whether an attribute of a class is a method that is marked by `of_library`."""
    return isinstance(value, Method) and value.feature_level > 0


def _note_beginnings(cls: type[Replicated]) -> None:
    """Have `__init__` note the state in which it leaves an object of exactly this class:
    `_check_fresh` compares with that state.

    Call this at the first object, because `attrs.define` and `dataclass` make an `__init__` only
    after the class exists.
    """
    init = cls.__init__

    @functools.wraps(init)
    def init_and_note(machine: Replicated, *args: Any, **kwargs: Any) -> None:
        init(machine, *args, **kwargs)
        if type(machine) is cls and machine._trioraft_saves_attributes():
            with contextlib.suppress(WireError):  # `check_replicated` raises it later
                machine._trioraft.initial = _pack_state(machine)

    init_and_note.noting = cls  # type: ignore[attr-defined]  # a function takes any attribute
    cls.__init__ = init_and_note  # type: ignore[method-assign, assignment]  # on purpose


# --- what the node and clients call ---------------------------------------------------------------


def check_replicated(group_id: GroupId, machine: StateMachine) -> None:
    """Refuse an object that cannot be the machine of a group, before the group exists. Machines
    that are no `Replicated` pass.

    Raises:
        ConfigError: the object is in a group already, was changed since `__init__`, or has an
            attribute that no snapshot could hold.
    """
    if not isinstance(machine, Replicated):
        return
    if machine._trioraft.group is not None:
        text = (
            f"the {type(machine).__name__} of group {group_id} is in group"
            f" {machine._trioraft.group.id} already, or was"
        )
        raise ConfigError(
            f"{text}: a group needs an object of its own, and a new one each time it is opened"
        )
    if machine._trioraft._machine is not machine:
        raise ConfigError(
            f"the {type(machine).__name__} of group {group_id} is a shallow copy of another object:"
            " make a new one"
        )
    if machine._trioraft_saves_attributes():
        try:
            state = _pack_state(machine)
        except WireError as error:
            raise ConfigError(
                f"group {group_id}: {error}; or give {type(machine).__name__} a `save` and a `load`"
                " of its own"
            ) from None
        _check_fresh(group_id, machine, state)


def _pack_state(machine: Replicated) -> dict[str, Any]:
    """Pack the attributes of an object.

    Raises:
        WireError: an attribute could be in no snapshot; the text names it.
    """
    name = type(machine).__name__
    return pack_attributes(freeze_attributes(read_attributes(machine, Replicated), name), name)


def _check_fresh(group_id: GroupId, machine: Replicated, state: dict[str, Any]) -> None:
    """Refuse an object that was changed since `__init__`. The replicas of a group must begin with
    equal states, and the log would not tell the other replicas of a change here.
    """
    initial = machine._trioraft.initial
    if state == initial:
        return
    # NB: the values are compared in lists, because there a NaN equals itself.
    changed = next(
        name
        for name in sorted({**initial, **state})
        if [state.get(name, GONE)] != [initial.get(name, GONE)]
    )
    raise ConfigError(
        f"group {group_id}: attribute {changed!r} of {type(machine).__name__} is not as `__init__`"
        " left it: a group needs a fresh object. Pass what all members begin with to `__init__`,"
        " or have a command set it"
    )


def join_group(machine: StateMachine, group: ObjectGroup) -> None:
    """Tell a replicated object which group its calls go to. Any other machine is left as it is."""
    if isinstance(machine, Replicated):
        machine._trioraft.group = group


T = TypeVar("T", bound=Replicated)


def make_stub(kind: type[T]) -> T:
    """Return an object that has no state, and only calls the methods of its group: for a program
    that is no member. `join_group` tells it the group.
    """
    stub = cast("T", kind.__new__(kind))
    stub._trioraft.version = stub._trioraft.level = 0
    return stub


def calls_of(machine: Replicated) -> Calls:
    """Return the way between an object and its group. It is no public attribute of the object,
    because those belong to the user.
    """
    return machine._trioraft


def newest_version(kind: type[Replicated]) -> int:
    """Return the highest version that a class has."""
    return kind._trioraft_newest


def library_method(machine: Replicated, name: str) -> Callable[..., Any] | None:
    """Return a method that is marked by `of_library`, even if a subclass has reused its name. None:
    the class has no such method.
    """
    method = machine._trioraft_methods.get(LIBRARY_PREFIX + name)
    return None if method is None else method.__get__(machine)


def commands_of(kind: type[Replicated]) -> dict[str, Command[..., Any]]:
    """Return the commands of a class by name, except those marked by `of_library`."""
    return {
        name: method
        for name, method in kind._trioraft_methods.items()
        if isinstance(method, Command) and not _is_of_library(method)
    }


def run_alone(
    machine: Replicated, body: Body, arguments: dict[str, Any], context: ApplyContext | None
) -> Any:
    """Run a body on an object that is in no group, and return its result. What it raises comes out
    as it is.

    Args:
        arguments: packed.
        context: None: the body is a query's.
    """
    calls = machine._trioraft
    calls._running = Running(threading.get_ident(), body.name, context)
    try:
        with machine._trioraft_alone(context):
            return body.run(machine, arguments)
    finally:
        calls._running = None


def check_call(
    machine: Replicated, command: bytes, announced: Callable[[], Mapping[NodeId, int | None]] = dict
) -> str | None:
    """Check a command of a program that is no member, before it gets into the log. A member checks
    its commands where they are called. Return the name of the command if it is for operators only.

    Args:
        announced: returns the code versions of the members.

    Raises:
        VersionError: the code of this node does not know the command. Each replica would stop at
            it.
        BusyError: the command came in a version that is not in use, as far as this replica knows.
        WireError: this is no command of a replicated object, or an argument nests too deep.
        ConfigError: a built-in object does not take this argument.
    """
    call = CallCodec().decode(command)
    if call.name == UPGRADE:
        if call.version > machine._trioraft_newest:
            text = f"the code of this node is at version {machine._trioraft_newest}"
            raise VersionError(f"{text}, so the group cannot go to version {call.version}")
        if call.version > machine.version_in_use and not call.arguments.get(FORCE):
            check_code_versions(type(machine).__name__, call.version, announced())
        return "upgrade"
    method = machine._trioraft_methods.get(call.name)
    body = method.bodies.get(call.version) if isinstance(method, Command) else None
    if body is None or not body.takes(call.arguments):
        asked = f"{type(machine).__name__}.{call.name}({', '.join(map(str, call.arguments))})"
        raise VersionError(
            f"{asked} in version {call.version} is not known to the node that was asked: is the"
            " class there another one, or older? Nothing is in the log"
        )
    body.check_packed(call.arguments)
    if call.version > machine.version_in_use:
        raise BusyError(
            f"version {call.version} of {type(machine).__name__} is not in use yet, as far as the"
            " node that was asked knows"
        )
    level = machine._trioraft_methods[call.name].feature_level
    if level > machine._trioraft.level:
        raise BusyError(f"feature level {level} is not in use yet on the node that was asked")
    return call.name.removeprefix(LIBRARY_PREFIX) if level else None
