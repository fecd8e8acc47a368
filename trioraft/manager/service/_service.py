"""Checks a client's rights, and dispatches its requests to `METHODS` or to a group.

Rights are assigned by the name in the client's certificate (`clients` of `open_manager`), and
default to ``read``. Without TLS, every client has all rights. `_access` has the checks.

Three methods outside the table serve clients that cannot reach every node. ``relay`` calls a method
on another node, where it arrives as ``relayed`` with the client's name, and both nodes check the
rights. ``ask`` is an `Ask` in the form of a method, so that it can be relayed.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import attrs
import trio

from ..._errors import (
    BusyError,
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    OutcomeUnknownError,
    UnknownMethodError,
    repr_of,
)
from ..._features import OWNERS_LEVEL
from ..._types import DIRECTORY, GroupKey, NodeId
from ...group import RaftGroup, driver_of, in_thread, is_long
from ...replicated import calls_of
from ...replicated.exchange import Handover
from ...sessions import (
    QueryWaiter,
    Waiter,
    check_entry,
    command_of,
    encode_open,
    is_batch,
    is_opening,
    with_owner,
)
from ...transport import Caller, Reply, SendPiece
from ...wire import Ask, RequestKind
from .._calling import Relay
from .._config import Right, Rights
from .._operations import Operations
from . import _plans, _reads
from ._access import Access, covers
from ._admitter import Admitter
from ._arguments import check_running, object_of, recreated_error, replica_of
from ._long_checks import LongChecks, WalkFunction, WalkNeeded
from ._methods import METHODS, Method

_REPORTS: Final = frozenset(
    {
        *("status", "groups", "nodes", "backup-keep", "forget-store"),
        *("pending-groups", "channel-ends", "find-transaction"),
    }
)
"""The methods that can be relayed although they are not about one group."""

_WHILE_FENCED: Final = frozenset(
    {"status", "nodes", "groups", "group", "group-rankings", "mark-ready"}
)
"""The methods with which an operator examines a fenced node, and lifts its fence."""

_STRICT_SECONDS: Final = 10.0
"""How long a client's request waits for a new group to become strict, before it is retried."""

_REQUEST_RIGHTS: Final[dict[RequestKind, Right]] = {
    RequestKind.SESSION: "command",
    RequestKind.QUERY: "query",
}
"""The group requests that clients may send, and the right that each requires."""


def _read_ask(arguments: Sequence[Any]) -> Ask:
    match arguments:
        case [int(group_id), int(incarnation), int(kind), bytes(payload)] if (
            kind in _REQUEST_RIGHTS
        ):
            return Ask(0, GroupKey(group_id, incarnation), RequestKind(kind), payload)
    raise ConfigError("'ask' takes a group id, an incarnation, a request code and a payload")


class NodeService:
    """Implements `Service`: checks a client's rights and dispatches its requests."""

    def __init__(self, operations: Operations, clients: Mapping[str, Rights]) -> None:
        self._operations, self._parts = operations, operations.parts
        self._access = Access(operations.parts, clients)
        self._relay: Relay | None = None
        self._admitter = Admitter(self._parts, self._access)
        self._checks = LongChecks(self._parts.nursery, self._submit)

    def is_operator(self, client: str) -> bool:
        """Whether the client with this name may use the reserved connections."""
        return self._access.is_operator(client)

    def thread_for(self, data: bytes) -> Callable[[Callable[[], Any]], Awaitable[Any]] | None:
        """Return the function through which a connection decodes `data`, or None if it is short."""
        return in_thread if is_long(data) else None

    async def call(
        self, caller: Caller, method: str, arguments: Sequence[Any], send: SendPiece | None
    ) -> Any:
        """See `Service.call`."""
        if method not in _WHILE_FENCED:
            self._check_identity()
        if method == "join":  # the only method for nodes that are not admitted
            request = arguments[0] if arguments else None
            return await self._parts.join_requests.handle(caller, request)
        if caller.node_id is not None:
            self._parts.join_requests.check_member(caller.node_id)
        match method, arguments:
            case "relay", [int(node_id), str(method), *rest]:
                return await self._call_other(caller, node_id, method, rest, send)
            case "relayed", [str(name), str(method), *rest] if not method.startswith("relay"):
                if caller.name is not None:
                    raise NotAllowedError("only a node may call in the name of a client")
                caller, arguments = attrs.evolve(caller, name=name), rest
            case "relay" | "relayed", _:
                raise ConfigError(f"{method!r} does not take these arguments")
        if method == "ask":
            return await self._ask_and_wait(caller, _read_ask(arguments))
        found = self._permitted(caller, method, arguments)
        if found.is_stream is (send is None):
            right = "Connection.stream" if found.is_stream else "Connection.call"
            raise ConfigError(f"{method!r} must be called with {right}")
        if caller.name is not None and method in ("read", "wait") and len(arguments) > 1:
            question = _plans.own_question(caller.name, arguments[1])
            arguments = [arguments[0], question, *arguments[2:]]
        node = self._operations if found.takes_operations else self._parts
        given = [node, *((send,) if send else ()), *arguments]
        try:
            found.signature.bind(*given)
        except TypeError as error:
            raise ConfigError(f"{method!r} does not take these arguments: {error}") from None
        await trio.lowlevel.checkpoint()
        if found.of_group:
            self._check_group(arguments[0])
        if found.is_lookup and caller.name is not None:
            return await self._look_up(caller.name, partial(found.run, *given), arguments[0])
        result = found.run(*given)
        if method == "tail" and caller.name is not None and self._access.is_restricted(caller.name):
            return [_plans.without_other_groups(row, arguments[0]) for row in await result]
        return await result if inspect.isawaitable(result) else result

    def call_now(self, caller: Caller, method: str, arguments: Sequence[Any]) -> list[Any] | None:
        """Like `call`, for a read that need not wait. None means that `call` is needed."""
        if method != "read" or len(arguments) not in (3, 4):
            return None
        self._check_identity()
        if caller.node_id is not None:
            self._parts.join_requests.check_member(caller.node_id)
        self._permitted(caller, method, arguments)
        group_id, question, *rest = arguments
        if caller.name is not None:
            question = _plans.own_question(caller.name, question)
        return _reads.read_now(self._parts, group_id, question, *rest)

    def _check_identity(self) -> None:
        """Raise if this process is not the member that it claims to be."""
        self._parts.duplicates.check_own()
        self._parts.fence.check()

    def _permitted(self, caller: Caller, method: str, arguments: Sequence[Any]) -> Method:
        """Return a method, if it exists and the client may call it."""
        found = METHODS.get(method)
        if found is None:
            raise UnknownMethodError(
                f"node {self._parts.node_id} knows no method {method!r}: is its version older"
                " than that of the caller?",
                method,
            )
        if caller.name is not None:
            if found.is_for_nodes:
                raise NotAllowedError(f"only a node may call {method!r}")
            group_id = arguments[0] if found.of_group and arguments else None
            # An outcome is the result of the client's own command.
            is_own = method == "wait" and len(arguments) > 1 and _plans.is_for_outcome(arguments[1])
            right = "command" if is_own else found.right
            self._access.check(caller.name, repr(method), right, group_id)
        return found

    async def _call_other(
        self,
        caller: Caller,
        node_id: NodeId,
        method: str,
        arguments: Sequence[Any],
        send: SendPiece | None,
    ) -> Any:
        """Check a request as if it were for this node, and pass it on to another."""
        if self._relay is None:
            self._relay = Relay(self._parts, self)
        run = partial(self._relay.call, caller.name, node_id, method, arguments, send)
        if method == "ask":
            self._check_ask(caller, _read_ask(arguments))
            return await run()
        found = self._permitted(caller, method, arguments)
        is_about_group = arguments and (found.of_group or found.is_lookup)
        if found.is_for_nodes or not (method in _REPORTS or is_about_group):
            raise ConfigError(f"{method!r} cannot be relayed: connect to node {node_id}")
        if found.is_lookup and caller.name is not None:
            return await self._look_up(caller.name, run, arguments[0])
        return await run()

    async def _ask_and_wait(self, caller: Caller, request: Ask) -> Any:
        is_query = request.kind is RequestKind.QUERY
        waiter = (QueryWaiter if is_query else Waiter)(trio.current_time())
        self.ask(caller, request, waiter)
        try:
            return await waiter.wait()
        except trio.Cancelled:
            if isinstance(waiter, QueryWaiter) and waiter.on_leave is not None:
                waiter.on_leave()
            raise

    async def _look_up(self, client: str, run: Callable[[], Awaitable[Any]], target: Any) -> Any:
        """Run ``find-group`` or ``locate-group``, and hide groups that the client may not use."""
        allowed = self._access.check_lookup(client, target)
        if allowed is None:
            return await run()
        try:
            result = await run()
        except GroupNotFoundError:
            raise self._access.rejection(client) from None
        group = result.get("group", result)
        if group is not None and (group["id"] in allowed or covers(allowed, group["name"])):
            return result
        if result.get("is_current", True):
            raise self._access.rejection(client)
        return result | {"group": None}

    def ask(self, caller: Caller, request: Ask, reply: Reply) -> None:
        """See `Service.ask`."""
        self._checks.ask(caller, request, reply)

    def _submit(self, caller: Caller, request: Ask, reply: Reply, walk: WalkFunction) -> None:
        try:
            group, payload = self._find(caller, request, walk)
        except WalkNeeded:
            raise
        except Exception as error:  # noqa: BLE001  # the user's factory may raise anything
            reply.fail(error)
            return
        calls = calls_of(object_of(group))
        if calls.lacks_strictness and calls.replica.is_new and request.kind is RequestKind.SESSION:
            driver_of(group).start_soon(self._ask_when_strict, caller, request, reply, walk)
        else:
            driver_of(group).submit(request.kind, payload, reply)

    async def _ask_when_strict(
        self, caller: Caller, request: Ask, reply: Reply, walk: WalkFunction
    ) -> None:
        """Make a new group of a strict class strict, and then submit a client's request."""
        failure: Exception | None = BusyError("the new group is not strict yet: retry")
        try:
            group, _ = self._find(caller, request, walk)
            calls = calls_of(object_of(group))
            with trio.move_on_after(_STRICT_SECONDS):
                # This fails without a leader, so the client looks for one.
                await driver_of(group).requests.wait_barrier()
                await calls.caller.negotiator.begin_strict(calls.check("upgrade"))
                group, payload = self._find(caller, request, walk)
                driver_of(group).submit(request.kind, payload, reply)
                failure = None
        except OutcomeUnknownError:
            pass  # it concerns the node's own entry
        except Exception as error:  # noqa: BLE001  # it would stop the group
            failure = error
        finally:
            if failure is not None:
                reply.fail(failure)

    def _check_ask(self, caller: Caller, request: Ask) -> None:
        """Check that the client may send a request of this kind to its group."""
        key, kind = request.group, request.kind
        self._check_identity()
        if caller.node_id is not None:
            self._parts.join_requests.check_member(caller.node_id)
        right = _REQUEST_RIGHTS.get(kind)
        if right is None:
            raise ConfigError(f"a client cannot send a group a {kind.name} request")
        if caller.name is not None:
            # NB: a directory command can delete any group.
            needed: Right = "operate" if key.group_id == DIRECTORY else right
            self._access.check(caller.name, f"this {right}", needed, key.group_id)
            if kind is RequestKind.SESSION:
                check_entry(request.payload)
                if (command := command_of(request.payload)) is not None:
                    for needed, group_id in _plans.rights_for(command):
                        self._access.check(caller.name, "this transaction", needed, group_id)

    def _find(self, caller: Caller, request: Ask, walk: WalkFunction) -> tuple[RaftGroup, bytes]:
        """Validate a request, and return its group and the payload to submit."""
        self._check_ask(caller, request)
        key, kind, payload = request.group, request.kind, request.payload
        group = replica_of(self._parts, key.group_id)
        self._parts.duplicates.check_confirmed(group)
        machine = object_of(group)
        if group.key != key:
            raise recreated_error(self._parts, group, key)
        check_running(group)
        if kind is not RequestKind.SESSION:
            if calls_of(machine).checks_arguments:
                payload = self._admitter.query(group, payload, walk)
            if caller.name is not None:
                payload = _plans.own_encoded_question(caller.name, payload)
            return group, payload
        check_entry(payload)  # a client must not name an owner itself
        if is_opening(payload):
            # NB: use the group's own limit. A client's value could evict other clients' sessions,
            # or disable eviction.
            payload = encode_open(group.config.sessions_max)
        elif (command := command_of(payload)) is not None and is_batch(payload):
            payload = payload.removesuffix(command) + self._admitter.batch(group, command)
        elif command is not None:
            own = self._admitter.command(caller.name, group, command, walk)
            if caller.name is not None:
                own = _plans.own_command(caller.name, own)
            if own is not command:
                payload = payload.removesuffix(command) + own
            if (begun := _plans.key_begun_by(own)) is not None:
                # Already now, because the line may run before the client asks for the outcome.
                Handover.of(calls_of(machine)).expect_client(begun, driver_of(group).start_soon)
        if caller.name is not None and driver_of(group).leader_supports(OWNERS_LEVEL):
            payload = with_owner(caller.name, payload)
        return group, payload

    def _check_group(self, group_id: Any) -> None:
        if type(group_id) is not int:
            raise ConfigError(f"a group id must be an integer, not {repr_of(group_id)}")
        found = self._parts.storage.recovered.get(group_id)
        if found is None or found.tombstone is not None:
            raise GroupNotFoundError(
                f"group {group_id} is not on node {self._parts.node_id}: run `trioraft groups`"
                " to list its groups"
            )
