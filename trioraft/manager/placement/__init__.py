"""Places named groups on nodes.

- `_directory`: the group directory, a replicated object that holds the desired placement.
- `_plan`: computes which replicas should move.
- `_placement`: the task on each node that reconciles its groups with the directory.
- `_replay`, `_restore`: read a stored directory, and rebuild it for the nodes of a restore.
"""
