"""Checks transactions, messages and timers under faults, in virtual time::

    nox -s transactions -- --seeds 1000

- `account`: the replicated class, which is a bank account and a store of lists.
- `workload`: random calls, and their history.
- `checks`: what must hold for a history. It uses nothing of the implementation.
- `nodes`, `faults`, `scenario`: the cluster, its faults, and the run of one seed.

``nox -s torture`` uses the first three on real processes.
"""
