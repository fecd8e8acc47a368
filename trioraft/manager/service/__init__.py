"""The client service: every request of a client to a node passes through it.

- `_service`: checks a client's rights, and dispatches or relays its requests.
- `_methods`: the table of methods, with the right that each requires.
- `_access`: what a client may do. `_plans` extends that to the groups of a transaction.
- `_admitter`: admits clients' commands and batches, and converts queries for a strict group.
- `_long_checks`: checks large requests in a worker thread.

Each family of methods has a module, and `_arguments` has the checks that they share:

- `_groups`: lists groups, and changes their leaders and members.
- `_named`: creates, finds, deletes and rebalances named groups.
- `_nodes`: lists, decommissions and forgets nodes.
- `_objects`: describes and upgrades replicated objects, and sets their quotas.
- `_reads`: runs queries, and follows logs.
- `_backup`: streams a group's snapshot to a client.
- `_doubts`: finds and settles transactions and channels that make no progress.
- `_letters`: lists, retries and drops dead letters.
"""

from ._service import NodeService as NodeService
