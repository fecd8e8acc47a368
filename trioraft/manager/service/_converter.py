"""Converts the arguments of clients' requests for strict groups."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from ..._errors import BusyError, RaftError
from ..._types import GroupKey
from ...group import RaftGroup, driver_of
from ...replicated import (
    Replicated,
    calls_of,
    convert_command,
    convert_question,
    fields_in_code,
    is_exact,
    needs_fields,
)
from ...wire import decode_value, encode_value
from ._arguments import object_of
from ._long_checks import WalkFunction

_FIELDS_SECONDS: Final = 10.0
"""The timeout for recording the fields. The client's next retry starts another attempt."""


class RequestConverter:
    """Call its methods only if the object `checks_arguments`."""

    def __init__(self) -> None:
        self._recording: set[GroupKey] = set()
        """The groups to which this node is sending its fields."""

    def command(self, group: RaftGroup, command: bytes, walk: WalkFunction) -> bytes:
        """See `convert_command`. A retry is converted again, and its session discards the copy.

        Raises:
            BusyError: the group has to record the fields of this node's code first.
        """
        if walk(is_exact, machine := object_of(group), command):
            return command
        driver = driver_of(group)
        if walk(needs_fields, machine, command):
            if group.key not in self._recording:
                self._recording.add(group.key)
                driver.start_soon(self._record_fields, group)
            raise BusyError(f"group {group.id} has not recorded the fields of its classes yet")
        return walk(convert_command, machine, command, is_current=driver.is_leader)

    def query(self, group: RaftGroup, payload: bytes, walk: WalkFunction) -> bytes:
        """See `convert_question`."""
        return walk(_convert_query, object_of(group), payload)

    async def _record_fields(self, group: RaftGroup) -> None:
        machine = object_of(group)
        calls, own = calls_of(machine), fields_in_code(type(machine))
        try:
            with trio.move_on_after(_FIELDS_SECONDS), suppress(RaftError):
                await calls.caller.negotiator.send_fields(calls.check("upgrade"), own, extend=False)
        finally:
            self._recording.discard(group.key)


def _convert_query(machine: Replicated, payload: bytes) -> bytes:
    question = decode_value(payload)
    converted = convert_question(machine, question)
    return payload if converted is question else encode_value(converted)
