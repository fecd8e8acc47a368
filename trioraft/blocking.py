"""trioraft for blocking code, such as scripts, threads, Django and notebooks.

::

    with trioraft.blocking.connect(["10.0.0.1:5001"], cluster_id="demo") as cluster:
        print(cluster.open(7, Counter).add(5))

The functions take the same arguments and raise the same errors as their asynchronous counterparts.
`connect`, `open_manager` and `open_node` return an open `Portal`, so ``with`` is optional.
`timeout` limits how long any call may take.

``BlockingCluster``, ``BlockingMap`` and their like name the proxies in annotations. Type checkers
read them from ``blocking.pyi``. At run time, they are aliases of `Portal` and the built-in types.
"""

import typing as _typing

from . import _lazy
from .replicated import Blocking

__all__ = ["Blocking", "Portal", "connect", "open_http", "open_manager", "open_node", "timeout"]

if _typing.TYPE_CHECKING:
    from .bridge import (
        Portal,
        connect_blocking as connect,
        open_http_blocking as open_http,
        open_manager_blocking as open_manager,
        open_node_blocking as open_node,
        timeout,
    )

# A client loads none of the node's code.
_lazy.export(
    globals(),
    {
        ".bridge": (
            "Portal connect=connect_blocking open_http=open_http_blocking"
            " open_manager=open_manager_blocking open_node=open_node_blocking timeout"
            " BlockingCluster=Portal BlockingManager=Portal"
        ),
        ".objects": (
            "BlockingCounter=Counter BlockingElection=Election BlockingLock=Lock BlockingMap=Map"
            " BlockingQueue=Queue BlockingSemaphore=Semaphore BlockingSet=Set"
            " BlockingShardedMap=ShardedMap BlockingLease=Lease BlockingWatch=Watch"
        ),
    },
)
