"""A deterministic simulator for the Raft core, with fault injection and one checker per property.

It runs the production core, scheduler step and node heartbeat logic on simulated disks and a
simulated network, without Trio. (`raft_cluster`, in contrast, runs complete nodes.)

- `_schedule`: everything that a seed determines in advance; the network, the trace and statistics.
- `_simulator`: runs one schedule, then checks that the cluster recovers.
- `_node`, `_replica`, `_applier`, `_disk`: a simulated node and its parts.
- `_faults`: faults and membership changes. `_clients`: commands and reads.
- `_checkers`, `_client_checkers`: the properties, one class each.
- `_injected_bugs`: deliberate bugs, which show that the checkers work.
- `_command`: the command line.

A run depends only on its seed, so a failing seed replays exactly.
"""
