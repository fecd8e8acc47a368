"""The caller's side of an upgrade: check the code of all members, then propose the new version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

import trio

from .._errors import VersionError, name_nodes
from .._features import MIGRATIONS_LEVEL
from .._types import NodeId
from ._methods import TRIAL, UPGRADE, Call
from ._results import open_answer

if TYPE_CHECKING:
    from ._replicated import Replicated

FORCE: Final = "force"
"""The argument with which a client's upgrade tells the node to skip its version check. Replicas
ignore it.
"""


def check_code_versions(name: str, version: int, members: Mapping[NodeId, int | None]) -> None:
    """Reject an upgrade of the class `name` that would stop a member's replica.

    Raises:
        VersionError: a member is known to run older code.
    """
    older = [node for node, known in members.items() if known is not None and known < version]
    if older:
        raise VersionError(
            f"{name} cannot be upgraded to version {version}: the code on {name_nodes(older)} is"
            " older, and would stop. Deploy the new code there first. force=True upgrades all the"
            " same. Nothing is in the log"
        )


async def upgrade_to(machine: Replicated, version: int, *, force: bool) -> int:
    """Raise the version in use to `version`; see `Replicated.upgrade`."""
    calls, name = machine._trioraft, type(machine).__name__
    group = calls.check("upgrade")
    group.loop_guard.check(f"{name}.upgrade")
    if calls.state.version < version:
        # The caller's view of the version and of the membership may be stale.
        await group.retry(group.read_barrier)
    if calls.state.version >= version:
        await trio.lowlevel.checkpoint()
        return calls.state.version
    if not force:
        check_code_versions(name, version, await group.code_versions())
        if (level := machine._trioraft_upgrade_level(version)) > calls.state.level:
            await calls.caller.negotiator.require_level(group, level, f"{name}.upgrade")

    async def propose(**arguments: bool) -> int:
        answer = await calls.caller.submit(group, Call(UPGRADE, version, arguments))
        reached: int = open_answer(answer, machine.declared_errors, "upgrade", group.id)
        return reached

    arguments = {FORCE: True} if force else {}
    # A replica at feature level 0 would mistake a trial for the real upgrade.
    if machine._trioraft_migrates(version) and await calls.caller.negotiator.wait_level(
        group, MIGRATIONS_LEVEL
    ):
        await propose(**arguments, **{TRIAL: True})
    return await propose(**arguments)
