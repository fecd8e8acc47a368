"""One Raft group as a task tree: the only floor where core, disk and network meet.

`RaftGroup` is one replica of one group. The node (`manager`) makes it from what the storage has
recovered, and starts it (`Driver.start`). This is the task tree::

    the node's nursery of groups
    └── the group's own nursery, only while there is work that takes time
        └── one task for each work: entries read from the disk, batches of a blocking machine,
            snapshots taken, sent, received and restored, digests

The *turns* of all groups run in one task of the node, the engine (`_scheduler`). A turn of a group
(`_driver`)::

    take all events of the inbox; hold back commands that the machine has no room for
    step each event into the core
    take one Ready from the core, and carry it out
    let the machine apply the next slice, and tell the core how far it is
    begin the snapshots and comparisons that are due
    answer callers that have waited for too long
    tell the node when the next turn is due at the latest

A `Ready` is carried out in this order:

1. Callers get their answers and refusals.
2. The log gets one write, without waiting for the disk.
3. Messages leave. Those that promise durability leave when all writes so far are durable.
4. The applier gets a snapshot to restore, and then the committed entries.
5. The log is cut, and reads from the disk and streams of snapshots begin.
6. Observers hear of a machine that hangs, and last of a new role, term or leader.

Invariants:

- A turn has no checkpoint, so it needs no lock.
- The driver never waits for the disk, a thread or a peer. Each result wakes it for another turn.
- An entry is applied when it is committed and durable here, in order, once in a machine's life.
- Each caller gets one answer. If the group stops, that is an error which says what is known.
- A failure stops this group and no other.

Read `_group`, `_driver`, `_scheduler`, `_inbox` and `_applier` first, in this order. Then, by
subject:

- callers: `_requests`, `_waiter`, `_leadership`, `_backlog`, `_session`, `_session_table`
- snapshots: `_taking`, `_sending`, `_receiving`, `_restoring`
- replicas that differ: `_divergence`; states that cannot be serialized: `_state_check`
- what users see: `_status`, with the stream of applied entries; `_problems`, why a group cannot
  answer
- what the parts work with: `_context`, the node and what they share

Not here: the rules of Raft (`core`), files (`storage`), connections (`transport`), which groups run
and when their deadlines pass (`manager`), and replicated objects (`objects`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..sessions import (
    OWNERS_LEVEL as OWNERS_LEVEL,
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
from ._applier import ApplyThreads as ApplyThreads
from ._context import Host as Host, SnapshotTraffic as SnapshotTraffic
from ._divergence import ComparisonPace as ComparisonPace
from ._driver import Driver as Driver
from ._group import RaftGroup as RaftGroup, driver_of as driver_of
from ._leadership import LeaderChange as LeaderChange
from ._local_group import LocalGroup as LocalGroup
from ._problems import Trouble as Trouble, find_warnings as find_warnings
from ._requests import ReadLevel as ReadLevel, StaleRead as StaleRead
from ._scheduler import GroupScheduler as GroupScheduler
from ._startup import check_limit as check_limit
from ._state_check import SIZE_CLASSES as SIZE_CLASSES, StateCheck as StateCheck
from ._status import AppliedEntry as AppliedEntry, GroupStatus as GroupStatus, Reset as Reset
from .snapshots._restoring import (
    GilYielder as GilYielder,
    PrefixedView as PrefixedView,
    defines as defines,
    refuse_generator as refuse_generator,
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
