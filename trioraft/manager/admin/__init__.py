"""Operating a node: health checks, status reports, backups and the client service.

- `_service`: the methods that clients can call, and their access control.
- `_backup`: streams a group's snapshot to a client.
- `_report`: the JSON status reports and the health checks.
- `_monitor`: the health monitor, which tracks problems and recent events for those reports.
- `_startup`: keeps a node unready until its groups have replayed their logs.
- `_checker`: schedules background checks of the state machines.
- `_inquiry`: asks the other members of a stuck group whether they have stopped.
- `_memory`: detects that the process is near a memory limit.
"""
