"""Operating a node: health checks and status reports.

- `_report`: a node's JSON status report.
- `_groups`: reports on this node's replicas and their problems.
- `_nodes`: reports on the cluster's nodes, and on how they differ.
- `_health_checks`: liveness and readiness.
- `_problems`: collects and orders all problems of a node.
- `_format`: `Problem`, and the formatting that the reports share.
- `_monitor`: the health monitor, which tracks problems and recent events for those reports.
- `_census`: finds the named groups that have no majority or too few replicas, on any node.
- `_risk`: finds the groups that serve, but that one more failure would stop.
- `_peer_problems`: shows each node's own problems in the status of all others.
- `_cluster_problems`: words the problems that concern named groups and their placement.
- `_identity_problems`: words the problems of lost disks, duplicate node ids and second clusters.
- `_clock_problems`: names the nodes whose wall clocks are off.
- `_pending`: reports timers, undelivered messages, dead letters and locks.
- `_zones`: tracks the groups that the loss of one zone or host would stop.
- `_usage`: finds the largest and the busiest groups.
- `_volatile`: detects a data directory on tmpfs.
- `_startup`: keeps a node unready until its groups have replayed their logs.
- `_survey`: asks all nodes for the state of their replicas, open or closed.
- `_stopping`: decides whether a node can stop without costing a group its majority.
- `_checker`: schedules background checks of the state machines.
- `_inquiry`: asks the other members of a stuck group whether they have stopped.
- `_resources`: samples free disk space and memory.
- `_memory`: detects that the process is near a memory limit.
"""
