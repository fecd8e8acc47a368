"""One replica of one Raft group: the layer that connects the core to disk, network and state
machine.

Users hold a `RaftGroup`, and the node holds its `Driver`. One scheduler task steps all groups of a
node. A group has tasks of its own only while it has background work::

    the manager's nursery for groups
    └── "trioraft group 7"
        └── log reads, batches of a blocking state machine, snapshots, digests

A *step* takes all events from the inbox, feeds them to the core, carries out one `Ready`, applies
committed entries, starts background work that is due, and sets the group's next deadline.

Invariants:

- A step contains no checkpoint, so it needs no lock.
- The driver never waits for the disk, a thread or a peer. Their results schedule another step.
- Entries are applied in order, once per state machine instance, and only when they are both
  committed and durable on this node.
- Each caller gets exactly one result. If the group stops, that is an error that states what is
  known about the outcome.
- A failure stops only this group.

Modules:

- API: `_group`, `_status`, `_local_group` (for replicated objects), `_deprecated`
- what a group may use: `_host` of its node, and `_object` of a replicated object
- execution: `_driver`, `_scheduler`, `_stepper`, `_inbox`, `_nursery`
- construction: `_components`, `_context`, `_startup`
- state machine: `_applier`, `_queries`, `_parking`, `_views`, `_codec`, `_backlog`, `_walks`,
  `_entries`, `_numbering`, `snapshots`
- requests: `_requests`, `_retries`, `_leadership`, `_levels`, `_tracing`
- diagnosis: `_problems`, `_pending`, `_divergence`, `_state_check`, `_replay`

They have no import cycle, not even for types. A component that calls back into its owner declares
what it uses in a protocol.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._features import OWNERS_LEVEL as OWNERS_LEVEL
from ..sessions import (
    LoopGuard as LoopGuard,
    Session as Session,
    Token as Token,
    Waiter as Waiter,
    check_entry as check_entry,
    command_of as command_of,
    describe_error as describe_error,
    encode_open as encode_open,
    is_opening as is_opening,
    make_error as make_error,
    rebuild_error as rebuild_error,
    with_owner as with_owner,
)
from ._components import pending_of as pending_of
from ._driver import Driver as Driver
from ._group import RaftGroup as RaftGroup, driver_of as driver_of
from ._host import (
    ApplyThreads as ApplyThreads,
    ComparisonPace as ComparisonPace,
    DeliveryError as DeliveryError,
    Host as Host,
    SnapshotTraffic as SnapshotTraffic,
)
from ._leadership import LeaderChange as LeaderChange
from ._local_group import QUIET as QUIET, LocalGroup as LocalGroup
from ._numbering import Numbering as Numbering
from ._object import (
    HostedObject as HostedObject,
    Pending as Pending,
    PendingChannel as PendingChannel,
    PendingCommand as PendingCommand,
    PendingLock as PendingLock,
)
from ._parking import ROUND_SECONDS as ROUND_SECONDS, Condition as Condition, Parking as Parking
from ._pending import PendingWatch as PendingWatch
from ._problems import Trouble as Trouble, find_warnings as find_warnings
from ._queries import LocalQuestion as LocalQuestion
from ._replay import (
    ReplayCheck as ReplayCheck,
    ReplayRecorder as ReplayRecorder,
    replays_user_code as replays_user_code,
)
from ._requests import READS as READS, ReadLevel as ReadLevel, StaleRead as StaleRead
from ._scheduler import GroupScheduler as GroupScheduler
from ._startup import check_limit as check_limit
from ._state_check import SIZE_CLASSES as SIZE_CLASSES, StateCheck as StateCheck
from ._status import AppliedEntry as AppliedEntry, GroupStatus as GroupStatus, Reset as Reset
from ._walks import (
    LONG_BYTES as LONG_BYTES,
    Postponed as Postponed,
    in_thread as in_thread,
    in_thread_if_large as in_thread_if_large,
    in_thread_if_long as in_thread_if_long,
    is_large as is_large,
    is_long as is_long,
)
from .snapshots._restoring import (
    GilYielder as GilYielder,
    PrefixedView as PrefixedView,
    defines as defines,
    refuse_generator as refuse_generator,
    run_in_thread as run_in_thread,
    supports_snapshots as supports_snapshots,
)
from .snapshots._taking import judge as judge

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

    from .._types import NodeId
    from ._tracing import Tracing as Tracing


def make_tracing(tracer: Tracer, node_id: NodeId) -> Tracing:
    """Make what gives the requests of a node their spans."""
    # NB: imported here, because `opentelemetry-api` is there only if an application traces.
    from ._tracing import Tracing

    return Tracing(tracer, node_id)


# Released names of classes that have been renamed.
Breather = GilYielder
Engine = GroupScheduler
Home = LoopGuard
LedView = PrefixedView
