"""Checks transactions, messages and timers under faults, in virtual time::

    nox -s transactions -- --seeds 1000

- `account`: the replicated classes. An account is also a store of lists, and may be strict.
- `workload`: random calls, and their history.
- `checks`: what must hold for a history. It uses nothing of the implementation.
- `errands`: dead letters and a small queue, with their own calls and checks.
- `outage`: a participant that stays down.
- `nodes`, `faults`, `scenario`: the cluster, its faults, and the run of one seed.

``nox -s torture`` uses the first three on real processes.
"""
