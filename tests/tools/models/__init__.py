"""Checks histories of `Lock`, `Semaphore`, `Queue` and `Map` against sequential models::

    nox -s models -- --seeds 200

`raft_cluster` compares results with the object's own code, so it cannot find a mistake in that
code. The models here follow the manual instead.

- `world`: the cluster, its faults, and the processes that call it.
- `locks`, `queues`, `maps`: a workload and a model each.
"""
