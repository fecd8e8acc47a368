"""The node: it runs any number of Raft groups and holds what they share.

The groups of a node share one transport, one listener, one log on disk, one clock and one view of
which peers are live. This package makes these parts, connects them, and starts and stops the
groups. `open_manager` is the way in.

**The task tree.** `open_manager` opens two nurseries, one inside the other. The outer one has the
tasks that serve all groups. The inner one has the groups, and ends first::

    providers    storage.serve         writes what the groups have queued, one sync for all of them
                 transport.serve       sends to the peers
                 RpcServer.serve       reads from the peers
                 AddressBook.tell      tells the peers where nodes are
                 run_ticker            deadlines of groups, pulses, liveness, timeouts of requests
                 HealthMonitor.run           looks at groups that may be in trouble, for reports
      groups     RaftGroup             a task only while the group has work that takes time

**The way of a message.** A connection of the listener reads a frame and calls `Router.messages`.
The router finds the group of each message (`Hosting.find`) and puts the message into the inbox of
that group. It does so for the whole frame before any group runs. Later the driver of the group has
its turn: it steps the message into the core, and hands what the core wants to the log and to
the `Dispatcher`. That collects the messages of a round for the transport, or puts them on the next
pulse to their peer.

**The way of a request.** A caller may ask a replica that does not lead. Its node then numbers the
request (`Forwards.add`) and sends it to the leader's node. There the router hands it to the group
with a `RemoteToken`, which sends the answer back.

**Invariants:**

1. A message never creates a group. It may only start one that is on this node's disk.
2. A request is sent to another node once. If its answer may be lost, its outcome is unknown.
3. A peer is heard only once its store id is on this node's disk: a node with a wiped disk must not
   speak for the node that it was.
4. No pulse and no tick loops over all groups. An idle group costs no task, no timer and no message;
   one that has not been needed since the start has no machine either.
5. When a node stops, its groups stop first, and each caller gets an answer.

**How to read the files:** `_open` (how the parts are made, started and stopped), `_manager` (what
users call, with the checks in `_admission`), `_hosting` (which groups run), `_node` (what goes out,
and what comes in). Then the parts: `_peers` (pulse and liveness), `_ticker` (time), `_forwards`
(requests), `_address_book` (where nodes are, and which disk is theirs), `_service` (what callers
that are no nodes may ask), `_certificates` (whose files may change), `_snapshot_traffic`,
`_backup`, `_config`.

Groups that the cluster places have three files: `_directory` (what should be), `_plan` (what should
move) and `_placement` (the task that does it). Last, what the node tells of itself: `_monitor`
(what it remembers for that) and `_report`.

**Not here:** the Raft protocol (`core`), the tasks of a group with its state machine and snapshots
(`group`), connections (`transport`), files (`storage`).
"""

from ._config import (
    MachineFactory as MachineFactory,
    MultiRaftConfig as MultiRaftConfig,
    PlacementConfig as PlacementConfig,
    Rights as Rights,
)
from ._manager import MultiRaftManager as MultiRaftManager, NodeStatus as NodeStatus
from ._open import open_manager as open_manager, serve_manager as serve_manager
from ._peers import PeerStatus as PeerStatus
from .admin._monitor import Happening as Happening
from .admin._report import (
    ROWS_MAX as ROWS_MAX,
    chronicle_of as chronicle_of,
    group_report as group_report,
    group_rows as group_rows,
    node_report as node_report,
    why_not_live as why_not_live,
    why_not_ready as why_not_ready,
)
from .placement._directory import DIRECTORY as DIRECTORY, PlacedGroup as PlacedGroup
from .placement._plan import PlannedMove as PlannedMove
