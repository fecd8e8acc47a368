"""Clients: programs that use a cluster without being one of its nodes.

Clients connect to the same port as peers, but take no part in consensus. `connect` gives access to
replicated objects. `connect_node` opens a connection to a single node, for the administrative
methods that ``manager/service/_methods.py`` lists::

    async with connect_node("127.0.0.1:5001") as connection:
        print(await connection.call("status"))

Invariants:

1. When a connection closes, every call in flight fails immediately with an unknown outcome.
2. A connection never resends a call. Only calls of replicated objects are retried, and their
   sessions ensure that each command is applied once.
3. Cancelling a call also cancels its work on the node.
4. A connection's background tasks end with its ``async with`` block and never raise into it.

Modules:

- `_cluster`: `connect` and `Cluster`, the public API.
- `_proxies`: opens proxies by name or id. Nodes use it too, for groups that they do not host.
- `_tail`: iterates over a group's applied entries.
- `_locate`: looks up named groups. `_placed` has their value types.
- `_sharded`: sharded maps over named groups.
- `_letters`: lists, retries and drops dead letters.
- `_moves`: follows a decommission or a rebalance.
- `_group`: the commands and queries of one proxy.
- `_routing`: leader discovery and retries for one group.
- `_pool`: the interface of the connections that all groups share.
- `_client_pool`, `_contacts`: how a client finds the nodes, and reaches them through each other.
- `_connection`: one connection, with many concurrent calls and streams.
- `_deprecated`: former members of `Cluster`.

The message encoding is in `wire`, and the framing that both ends share is in `transport`.
"""

from .._types import PLACED_IDS as PLACED_IDS
from ._cluster import Cluster as Cluster, connect as connect
from ._connection import (
    Connection as Connection,
    connect_node as connect_node,
    connect_peer as connect_peer,
)
from ._contacts import RelayedLink as RelayedLink
from ._group import RemoteGroup as RemoteGroup
from ._letters import (
    DeadLetter as DeadLetter,
    GroupLetters as GroupLetters,
    describe_started as describe_started,
)
from ._locate import CONFIRM_TIMEOUT as CONFIRM_TIMEOUT, locate as locate
from ._moves import (
    STALL_SECONDS as STALL_SECONDS,
    Progress as Progress,
    describe_blocked as describe_blocked,
    follow_moves as follow_moves,
    read_move as read_move,
)
from ._placed import (
    PlacedGroup as PlacedGroup,
    PlannedMove as PlannedMove,
    check_name as check_name,
    is_named as is_named,
)
from ._pool import ConnectionPool as ConnectionPool, Link as Link, in_batches as in_batches
from ._proxies import Proxies as Proxies, check_target as check_target
from ._routing import Route as Route
from ._sharded import ShardedMaps as ShardedMaps, sharded_map_of as sharded_map_of
from ._untyped import identify as identify, letters_of as letters_of
