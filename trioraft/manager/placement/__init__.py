"""Places named groups on nodes.

- `_directory`: the group directory, a replicated object that holds the desired placement.
- `_layout`: zones and hosts, and the skew of a set of voters. `_labels` publishes a node's own.
- `_plan`: computes which replicas should move. `_voters` does so for the directory's own group.
- `_moves`: starts the moves of a plan.
- `_advice`: words the steps that take the named groups off a node.
- `_exposure`: finds the groups that the loss of a zone or host would stop.
- `_leaders`: evens out leaderships.
- `_local`: reads this node's replica of the directory.
- `_placement`: the manager's API for named groups. `_decommission` is that for retiring a node.
- `_reconciler`: the task on each node that reconciles its groups with the directory.
- `_directory_leader`: that task's work on the node that leads the directory.
- `_replay`, `_restore`: read a stored directory, and rebuild it for the nodes of a restore.
- `_recovery`: rewrites a stored directory to match the replicas that a forced recovery finds.
"""
