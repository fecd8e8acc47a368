"""trioraft for blocking code, such as scripts, threads, Django and notebooks.

::

    with trioraft.blocking.connect(["10.0.0.1:5001"], cluster_id="demo") as cluster:
        print(cluster.open(7, Counter).add(5))

`connect` and `open_manager` take the same arguments and raise the same errors as their asynchronous
counterparts. They return an open `Portal`, so ``with`` is optional.
"""

from .bridge import (
    Portal,
    connect_blocking as connect,
    open_manager_blocking as open_manager,
)
from .replicated import Blocking

__all__ = ["Blocking", "Portal", "connect", "open_manager"]
