"""Messages for a node whose release knows neither finished arguments nor return addresses.

During a rolling upgrade, a group at feature level 5 may send to one that still has such a node. It
would log finished arguments as they are, and the message would fail. So the messages of such a
group go to a method that only newer nodes have, and are packed again for the others.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ..._errors import UnknownMethodError, VersionError, WireError
from ..._features import FINISHED_LEVEL, LETTERS_LEVEL
from ..._types import GroupId
from ...client import Route
from ...replicated import Body, Command, Replicated, is_finished
from ...replicated.exchange import USER, Channel, ReturnAddress
from ...wire import decode_value, encode_value


async def call_deliver(
    route: Route, channel: Channel, level: int, place: list[Any], rows: list[list[Any]]
) -> Any:
    """Call `deliver` on the target's node, for a source at the given feature level.

    Raises:
        VersionError: the first message has to wait until that node is upgraded.
    """
    target = route.key.group_id, route.key.incarnation, place
    if channel.kind == USER and level >= LETTERS_LEVEL:
        try:
            return await route.connection.call("deliver-returnable", *target, rows)
        except UnknownMethodError:
            rows = [*_readable(channel.target, rows)]
    return await route.connection.call("deliver", *target, rows)


def _readable(target: GroupId | str, rows: list[list[Any]]) -> Iterator[list[Any]]:
    """Yield the leading messages that an older node can read."""
    for position, (number, mark, payload) in enumerate(rows):
        kind, call, handler = decode_value(payload)
        try:  # an error handler is decoded only by the sender
            message = [kind, _repack(call), handler or ReturnAddress(target, call).encode()]
        except VersionError:
            if position:
                return
            raise
        yield [number, mark, encode_value(message)]


def _repack(deferred: bytes) -> bytes:
    """Return a deferred call in the encoding of the level below.

    A message does not name the class of its target. The sender's program has imported that class,
    though, so it is among those whose command packs these arguments in exactly this way.
    """
    name, positional, named = decode_value(deferred)
    if not any(map(is_finished, [*positional, *named.values()])):
        return deferred
    found, reason = set[bytes](), "no class in this process has that command"
    for body in _bodies(Replicated, name):
        given = dict(zip(body.names, positional, strict=False)) | named
        if len(given) != len(positional) + len(named) or not _has_packed(body, given):
            continue
        try:
            older = body.for_level(given, FINISHED_LEVEL - 1)
        except WireError as error:
            found, reason = set(), str(error)
            break
        first = [older.pop(each) for each in body.names[: len(positional)]]
        found.add(encode_value([name, first, older]))
        reason = "several classes in this process have that command"
    if len(found) != 1:
        raise VersionError(
            f"a message for {name}() waits until the nodes of its target run this release of"
            f" trioraft, because it cannot be packed for an older one: {reason}"
        )
    return found.pop()


def _bodies(kind: type[Replicated], name: str) -> set[Body]:
    method = kind._trioraft_methods.get(name)
    own = {*method.bodies.values()} if isinstance(method, Command) else set()
    return own.union(*[_bodies(each, name) for each in kind.__subclasses__()])


def _has_packed(body: Body, arguments: dict[str, Any]) -> bool:
    try:
        return all(
            encode_value(body.pack_one(name, body.unpack_one(name, packed))) == encode_value(packed)
            for name, packed in arguments.items()
            if is_finished(packed)
        )
    except Exception:  # noqa: BLE001  # they are for another class
        return False
