"""The node's side of `admit`: size limits, rights, batches, and recording the fields."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

import trio

from ..._errors import (
    BusyError,
    ConfigError,
    EntryTooLargeError,
    RaftError,
    VersionError,
    WireError,
)
from ..._types import GroupKey
from ...group import LONG_BYTES, RaftGroup, driver_of, is_long
from ...replicated import (
    FieldsNeededError,
    Replicated,
    admit,
    calls_of,
    convert_question,
    fields_in_code,
)
from ...sessions import decode_batch, encode_batch
from ...wire import decode_value, encode_value
from .._parts import NodeParts
from ._access import Access
from ._arguments import object_of
from ._long_checks import WalkFunction

_FIELDS_SECONDS: Final = 10.0
"""The timeout for recording the fields. The client's next retry starts another attempt."""


class Admitter:
    """Turns clients' calls into what their group gets. A retry is converted again, and its session
    discards the copy.
    """

    def __init__(self, parts: NodeParts, access: Access) -> None:
        self._parts, self._access = parts, access
        self._recording: set[GroupKey] = set()
        """The groups to which this node is sending its fields."""

    def command(
        self, client: str | None, group: RaftGroup, command: bytes, walk: WalkFunction
    ) -> bytes:
        """Return a lone command as it is logged. `admit` lists the errors."""
        _check_size(group, command)
        driver, check_size = driver_of(group), partial(_check_size, group)
        announced = partial(self._parts.node.versions.announced, driver)
        if len(command) > LONG_BYTES:  # a thread must not read the node's tables
            announced = partial(dict, announced())
        operation, own = walk(
            admit, object_of(group), command, announced, check_size, driver.is_leader
        )
        if operation and client is not None:
            self._access.check(client, f"{operation}()", "operate", group.id)
        if not isinstance(own, Exception):
            return own
        if isinstance(own, FieldsNeededError):
            self._start_recording(group)
            raise BusyError(f"group {group.id} has not recorded the fields of its classes yet")
        try:
            raise own
        finally:
            del own  # avoid a reference cycle through the traceback

    def batch(self, group: RaftGroup, command: bytes) -> bytes:
        """Admit the calls of a batch, and return it without those that fail. The client repeats
        these alone, and all if this raises, so each gets its own error.
        """
        machine, driver = object_of(group), driver_of(group)
        if len(command) > driver.requests.batch_bytes():  # so no call needs a thread
            raise VersionError(f"group {group.id} takes no such batch: send its calls one by one")
        if (given := decode_batch(command)) is None:
            raise WireError("a session entry with sequence 0 must be a batch of calls")
        admitted, is_current = {}, driver.is_leader
        for sequence, call in given.items():
            try:
                _, own = admit(machine, call, is_current=is_current, is_batched=True)
            except Exception:  # noqa: BLE001, S112  # see above
                continue
            if isinstance(own, bytes) and (own is call or not is_long(own)):
                admitted[sequence] = own
            elif isinstance(own, FieldsNeededError):
                self._start_recording(group)
        if admitted == given:
            return command
        if not admitted or len(command := encode_batch(admitted)) > group.config.entry_bytes_max:
            raise ConfigError("these calls cannot share a request: send them one by one")
        return command

    def query(self, group: RaftGroup, payload: bytes, walk: WalkFunction) -> bytes:
        """See `convert_question`."""
        return walk(_convert_query, object_of(group), payload)

    def _start_recording(self, group: RaftGroup) -> None:
        if group.key not in self._recording:
            self._recording.add(group.key)
            driver_of(group).start_soon(self._record_fields, group)

    async def _record_fields(self, group: RaftGroup) -> None:
        machine = object_of(group)
        calls, own = calls_of(machine), fields_in_code(type(machine))
        try:
            with trio.move_on_after(_FIELDS_SECONDS), suppress(RaftError):
                await calls.caller.negotiator.send_fields(calls.check("upgrade"), own, extend=False)
        finally:
            self._recording.discard(group.key)


def _check_size(group: RaftGroup, command: bytes) -> None:
    if len(command) > group.config.entry_bytes_max:
        raise EntryTooLargeError(
            f"the command has {len(command)} bytes; entry_bytes_max of group {group.id} is"
            f" {group.config.entry_bytes_max}"
        )


def _convert_query(machine: Replicated, payload: bytes) -> bytes:
    question = decode_value(payload)
    converted = convert_question(machine, question)
    return payload if converted is question else encode_value(converted)
