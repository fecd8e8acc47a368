"""Simulated clusters: whole groups of cores in virtual time, under faults, with one checker per
property.

- `_schedule`: what a seed does, drawn before the run, the simulated network, and the trace and the
  statistics of a run.
- `_simulator`: runs one cluster by its schedule, and demands that it recovers at the end.
- `_node`, `_replica`, `_applier`, `_disk`: a simulated node and its parts.
- `_faults`: what goes wrong, and changes of members while it does. `_clients`: commands and reads.
- `_checkers`, `_client_checkers`: the properties, one class each. They see only what leaves a core.
- `_injected_bugs`: bugs that are planted in the core, to prove that the checkers find them.
- `_command`: the program.

Each run depends on its seed alone, so a seed that fails shows the same failure again.
"""
