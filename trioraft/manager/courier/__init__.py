"""The node's side of timers, messages and transactions across groups.

`replicated.exchange` is the replicated state, which says what is to be done. For each group that
has such state, the leader's node runs a *courier*, which reads it and proposes the entries that do
it. A courier keeps nothing that must survive it, and all its entries may be repeated.

- `_couriers`: starts a courier when this node leads such a group, and offers their status.
- `_courier`: one group's courier, which also advances the line and ends overdue transactions.
- `_replica`: reads the exchange, and proposes its entries.
- `_tasks`: retries a courier's tasks, and logs for them.
- `_firing`: fires timers.
- `_sending`: delivers and confirms the messages of a group's channels.
- `_older`: packs messages again for a node of an older release.
- `_routes`: finds a target's node, and tells an absent target from an unreachable one.
- `_receiving`: the method that a courier calls on that node.
- `_checking`: keeps calls that would stop a replica out of its log.
"""

from ._couriers import Couriers as Couriers
from ._receiving import deliver as deliver
from ._replica import Replica as Replica, take_batch as take_batch
from ._sending import ChannelStatus as ChannelStatus
