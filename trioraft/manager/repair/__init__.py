"""Rebuilds corrupt replicas from the healthy majority of their groups.

- `_book`: what is corrupt on this node, and what prevents its repair.
- `_databases`: the integrity checks that decide whether a database is corrupt.
- `_repairer`: the task that performs the repairs. It lists the steps and the rules.
- `_health`: decides from a survey whether a group can do without this node's replica.
- `_leader`: the membership changes that a group's leader makes for another node's repair.
- `_requests`: the service methods behind ``trioraft repair``.
- `_keeping`: gives all replicas the state that an operator chooses, if no majority agrees.
- `_problems`: the wording for the status.
"""
