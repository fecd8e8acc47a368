"""The dependencies that a replica's components have in common."""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from .._machine import StateMachine
from .._types import GroupKey
from ..core import GroupConfig, Raft
from ._host import Host

if TYPE_CHECKING:
    from ..storage import LogStorage
    from ._applier import Applier
    from ._inbox import Inbox
    from ._nursery import Nursery


@attrs.frozen
class Shared:
    """The objects that most components of a replica need. Created by `Components`."""

    key: GroupKey
    machine: StateMachine
    config: GroupConfig
    core: Raft
    applier: Applier
    log: LogStorage
    inbox: Inbox
    host: Host
    tasks: Nursery
    """Accepts background tasks at any time until the replica stops."""
