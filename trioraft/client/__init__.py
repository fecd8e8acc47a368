"""Programs that are no nodes: they use replicated objects, and call nodes, over the port that the
nodes use.

`connect` leads to the objects of a cluster (`_cluster`). It finds the leader of each group, and
repeats calls until there is an answer (`_group`).

`connect_node` opens a connection to one node (`_connection`). Many tasks may use it at once::

    async with connect_node("127.0.0.1:5001") as connection:
        print(await connection.call("status"))

What can be asked for is in the table of `manager/admin/_service.py`. The node decides what a caller
may
do. A caller takes no part in consensus.

**Invariants:**

1. No call of a connection waits for ever: if the connection ends, each call that is under way fails
   at once, and its error says that the outcome is unknown. A connection sends a call once. Only
   calls of objects are repeated, and their sessions have each command applied once.
2. A call that is cancelled ends its work on the node.
3. The tasks of a connection end with its block, and raise nothing in it.

Not here: the bytes (`wire`, `_call`), the connection that both ends have (`transport`, `_calls`),
and the calls of an object (`objects`).
"""

from ._cluster import Cluster as Cluster, connect as connect
from ._connection import Connection as Connection, connect_node as connect_node
