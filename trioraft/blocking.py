"""trioraft for plain blocking code: scripts, threads, Django, notebooks.

::

    with trioraft.blocking.connect(["10.0.0.1:5001"], cluster_id="demo") as cluster:
        print(cluster.open(7, Counter).add(5))

`connect` and `open_manager` take the arguments of the functions of the same name in `trioraft`, and
raise the same errors. They return a `Portal` at once, which may also be used without ``with``.
"""

from .bridge import (
    Portal,
    connect_blocking as connect,
    open_manager_blocking as open_manager,
)
from .replicated import Blocking

__all__ = ["Blocking", "Portal", "connect", "open_manager"]
