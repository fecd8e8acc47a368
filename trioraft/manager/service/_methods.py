"""The table of the methods that clients can call, with the right that each requires.

To add a method, write a function in the module of its family, and add a row. The function receives
the `NodeParts` and the client's arguments, which are decoded but not validated. It must return a
serializable value, and its errors are sent to the client.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, Final

import attrs

from .._config import Right
from .._draining import drain
from .._operations import Operations
from ..admin._groups import group_report
from ..admin._report import group_rankings, node_report
from ..admin._stopping import ok_to_stop
from ..admin._survey import replica_states
from ..courier import deliver
from ..repair._health import check_database
from ..repair._keeping import MEMBER_METHODS, keep_state
from ..repair._leader import readmit_replica, release_replica
from ..repair._requests import repair_progress, request_repair
from . import _backup, _doubts, _groups, _letters, _named, _nodes, _objects, _reads


@attrs.frozen
class Method:
    """A row of `METHODS`."""

    run: Callable[..., Any]
    """A sync or async function. It receives the `NodeParts`, a chunk sender if this is a stream,
    and the client's arguments.
    """
    right: Right | None
    """The required right. None accepts any right."""
    of_group: bool = False
    """Whether the first argument is a group id. Other methods are denied to clients that are
    restricted to groups, unless `right` is None.
    """
    is_stream: bool = False
    is_lookup: bool = False
    """Whether it looks up the named group in its first argument, which the client must have access
    to.
    """
    is_for_nodes: bool = False
    """Whether only nodes may call it, and only directly."""
    takes_operations: bool = False
    """Whether it receives the node's `Operations` instead of its parts."""

    @cached_property
    def signature(self) -> inspect.Signature:
        return inspect.signature(self.run)


METHODS: Final[dict[str, Method]] = {
    "status": Method(node_report, "read"),
    "groups": Method(_groups.list_rows, "read"),
    "group-rankings": Method(group_rankings, "read"),
    "group": Method(group_report, "read", of_group=True),
    "transfer": Method(_groups.transfer, "operate", of_group=True),
    "change-members": Method(_groups.change_members, "operate", of_group=True),
    "snapshot": Method(_groups.snapshot, "operate", of_group=True),
    "mark-ready": Method(Operations.mark_ready, "operate", takes_operations=True),
    "ok-to-stop": Method(ok_to_stop, "read"),
    "replica-states": Method(replica_states, "read", is_for_nodes=True),
    "repair": Method(request_repair, "operate"),
    "repair-progress": Method(repair_progress, "read"),
    "check-database": Method(check_database, "operate", of_group=True, is_for_nodes=True),
    "release-replica": Method(release_replica, "operate", of_group=True, is_for_nodes=True),
    "readmit-replica": Method(readmit_replica, "operate", of_group=True, is_for_nodes=True),
    "keep-state": Method(keep_state, "operate", of_group=True),
    **{
        name: Method(run, "operate", of_group=True, is_for_nodes=True)
        for name, run in MEMBER_METHODS.items()
    },
    "admit": Method(lambda parts, node: parts.join_requests.admit(node), "operate"),
    "cancel-admission": Method(lambda parts, node: parts.join_requests.cancel(node), "operate"),
    "waiting-nodes": Method(lambda parts: dict(parts.join_requests.waiting()), "read"),
    "forget-node": Method(_nodes.forget_node, "operate", takes_operations=True),
    "forget-store": Method(_nodes.forget_store, "operate", takes_operations=True),
    "create-group": Method(_named.create_group, "operate", takes_operations=True),
    "find-group": Method(_named.find_group, None, is_lookup=True, takes_operations=True),
    "locate-group": Method(_named.locate_group, None, is_lookup=True, takes_operations=True),
    "list-groups": Method(_named.list_groups, "read", takes_operations=True),
    "resize-group": Method(_named.resize_group, "operate", takes_operations=True),
    "delete-group": Method(_named.delete_group, "operate", takes_operations=True),
    "delete-leftover": Method(_named.delete_leftover, "operate", takes_operations=True),
    "plan": Method(_named.plan, "read", takes_operations=True),
    "rebalance": Method(_named.rebalance, "operate", takes_operations=True),
    "rebalance-progress": Method(_named.rebalance_progress, "read", takes_operations=True),
    "decommission": Method(_nodes.decommission, "operate", takes_operations=True),
    "decommission-progress": Method(_nodes.decommission_progress, "read", takes_operations=True),
    "cancel-decommission": Method(_nodes.cancel_decommission, "operate", takes_operations=True),
    "groups-with": Method(_nodes.list_groups_with, "read"),
    "backup": Method(_backup.send_backup, "operate", of_group=True, is_stream=True),
    "backup-read": Method(_backup.read_exchange, "operate", of_group=True),
    "backup-hold": Method(_backup.hold_deliveries, "operate", of_group=True),
    "backup-pin": Method(_backup.pin_snapshot, "operate", of_group=True),
    "backup-keep": Method(_backup.keep_pins, "operate"),
    "nodes": Method(lambda parts: parts.book.addresses(), None),
    "topology": Method(_nodes.topology, None),
    "object": Method(_objects.describe_object, None, of_group=True),
    "current-object": Method(_objects.current_object, None, of_group=True),
    "code-versions": Method(_objects.code_versions, None, of_group=True),
    "upgrade": Method(_objects.upgrade, "operate", of_group=True),
    "quota": Method(_objects.quota, "read", of_group=True),
    "set-quota": Method(_objects.set_quota, "operate", of_group=True),
    "pending-groups": Method(_doubts.pending_groups, "read"),
    "channel-ends": Method(_doubts.list_channel_ends, "read"),
    "find-transaction": Method(_doubts.find_transaction, "read"),
    "transaction-state": Method(_doubts.transaction_state, "read", of_group=True),
    "accepted-position": Method(_doubts.accepted_position, "read", of_group=True),
    "channel-state": Method(_doubts.channel_state, "read", of_group=True),
    "settle": Method(_doubts.settle, "operate", of_group=True),
    "close-channel": Method(_doubts.close_channel, "operate", of_group=True),
    "dead-letters": Method(_letters.list_letters, "operate", of_group=True),
    "dead-letter-ids": Method(_letters.letter_ids, "operate", of_group=True),
    "resolve-dead-letters": Method(_letters.resolve_letters, "operate", of_group=True),
    "read": Method(_reads.read, "query", of_group=True),
    "wait": Method(_reads.wait, "query", of_group=True),
    "wait-applied": Method(_reads.wait_applied, "query", of_group=True),
    "tail": Method(_reads.tail, "query", of_group=True),
    "deliver": Method(deliver, "operate", of_group=True, is_for_nodes=True),
    "deliver-returnable": Method(
        partial(deliver, is_returnable=True), "operate", of_group=True, is_for_nodes=True
    ),
    "drain": Method(drain, "operate", of_group=True, is_for_nodes=True),
}
