"""A node: runs any number of Raft groups and owns the resources that they share.

All groups of a node share one transport, one listener, one write-ahead log, one clock and one view
of peer liveness. `open_manager` is the entry point.

**Task tree.** `open_manager` opens three nested nurseries, which stop from the inside out: the
groups, the *providers* that serve all groups, and the storage::

  storage        storage.serve         writes the groups' entries, with one sync for all of them
    providers    GroupScheduler.run    steps the groups that have input
                 transport.serve       sends batches to peers
                 RpcServer.serve       receives from peers and clients
                 run_ticker            deadlines, node heartbeats, liveness, request timeouts
                 ...                   address updates, the health monitor, certificate reloads
      groups     one nursery per group that has long-running work; none for an idle group

**Messages.** Received batches reach the `Router` through a memory channel. It finds each message's
group (`Hosting.find`) and delivers it. The scheduler then steps the group's driver, which feeds the
message to the Raft core and passes the output to the log and the `Dispatcher`. The dispatcher sends
one batch per peer through another channel, or piggybacks messages on the next node heartbeat. A
nearly idle node bypasses both channels (`_load`).

**Forwarded requests.** A follower numbers a caller's request (`Forwards.add`) and sends it to the
leader's node. The router there submits it with a `RemoteToken`, which sends the result back.
`Responses` resends it if the transport reports a loss.

**Invariants:**

1. A message never creates a group. It can only open one that is on this node's disk.
2. Only a read is forwarded more than once. If another request is lost, its outcome is unknown.
3. A peer's Raft messages are accepted only once its store id is durable here, so that a node with a
   wiped disk cannot act as its former self.
4. No heartbeat or tick loops over all groups. An idle group has no task, timer or messages, and an
   unopened group has no state machine either.
5. At shutdown, the groups stop first, and every pending call returns or raises.

**Files:**

- Public API: `_open` (startup and shutdown), `_manager`, `_manager_base`, `_config`, `_reporting`.
- Below it: `_parts` holds `NodeParts`, through which the subpackages reach the node; none of them
  imports the manager. `_operations` has what spans several parts, for the manager and the service.
  `_listing` searches groups by name.
- Groups: `_replicas` (adding and removing), `_hosting` (running), `_resumption` (opening after a
  restart), `_draining` (before a deletion), `_balance` (bulk leadership transfers),
  `_final_snapshots` (at a clean stop), `_lease_promise`, `_versions` (application code versions).
- Traffic: `_node` (the node as its groups see it), `_router` (incoming), `_dispatcher` (outgoing),
  `_forwards`, `_responses`, `_snapshot_traffic`, `_calling` (calls to groups on any node).
- Peers and time: `_peers` (node heartbeats and liveness), `_address_book`, `_certificates`,
  `_clock`, `_ticker`. Adding nodes: `_joiner` (the new node), `_join_requests` (the members).
- `service/`: the methods that clients call. `admin/`: status reports and health checks.
  `placement/`: named groups. `courier/`: timers, messages and transactions across groups.
"""

from .._types import DIRECTORY as DIRECTORY
from ..client import PlacedGroup as PlacedGroup, PlannedMove as PlannedMove
from ._certificates import read_certificates as read_certificates
from ._config import (
    MachineFactory as MachineFactory,
    MultiRaftConfig as MultiRaftConfig,
    PlacementConfig as PlacementConfig,
    Right as Right,
    Rights as Rights,
)
from ._joiner import check_joinable as check_joinable
from ._manager import MultiRaftManager as MultiRaftManager, NodeStatus as NodeStatus
from ._manager_base import promise_named_only as promise_named_only
from ._open import open_manager as open_manager, serve_manager as serve_manager
from ._peers import PeerStatus as PeerStatus
from ._reporting import (
    event_history_of as event_history_of,
    event_report as event_report,
    group_report as group_report,
    group_rows as group_rows,
    node_report as node_report,
    ok_to_stop as ok_to_stop,
    search_groups as search_groups,
    why_not_live as why_not_live,
    why_not_ready as why_not_ready,
    with_names_of as with_names_of,
)
from .admin._groups import ROWS_MAX as ROWS_MAX
from .admin._monitor import RecordedEvent as RecordedEvent
from .placement._directory import DIRECTORY_CLASS as DIRECTORY_CLASS
from .placement._recovery import (
    Listing as Listing,
    StoredDirectory as StoredDirectory,
    Whereabouts as Whereabouts,
)
from .placement._restore import DirectoryCopy as DirectoryCopy
