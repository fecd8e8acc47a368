"""The parsers of the commands that add, drain and remove nodes."""

from __future__ import annotations

from .._arguments import (
    PerNode,
    node_ids,
    timeout,
)
from ._parts import (
    Commands,
    add_client_command,
    add_online,
    add_operation,
)


def add_commands(commands: Commands) -> None:
    _add_admit(commands)
    _add_placement_commands(commands)
    _add_ok_to_stop(commands)
    _add_mark_ready(commands)


def _add_admit(commands: Commands) -> None:
    text = "let a new node join, or list those that wait"
    parser = add_client_command(commands, "admit", "_admit:admit", text)
    parser.add_argument("admitted", type=int, nargs="?", metavar="NODE", help="the new node's id")
    parser.add_argument("--cancel", action="store_true", help="withdraw an unused admission")


def _add_placement_commands(commands: Commands) -> None:
    plan = add_operation(
        commands,
        "plan",
        "_placement:show_moves",
        "show which replicas `rebalance` would move, and why",
        is_write=lambda _: False,
    )
    rebalance = add_operation(
        commands,
        "rebalance",
        "_placement:show_moves",
        "move replicas of named groups between nodes",
        is_long=True,
        shows_progress=True,
    )
    for moving in (plan, rebalance):
        moving.add_argument(
            "--without",
            type=node_ids,
            action=PerNode,
            default=[],
            metavar="3",
            help="move all replicas off these nodes, until the next rebalance",
        )
    rebalance.add_argument("--wait", action="store_true", help="follow the moves to their end")

    text = "move all groups off a node for good, and wait until it may be stopped"
    retire = add_operation(
        commands, "decommission", "_placement:decommission", text, is_long=True, shows_progress=True
    )
    retire.add_argument("retired", type=int, metavar="NODE", help="the id of that node")
    retire.add_argument("--cancel", action="store_true", help="let the node have groups again")
    retire.add_argument(
        "--force",
        action="store_true",
        help="accept fewer replicas or less zone safety, and leave behind what cannot move",
    )

    for forget in (
        add_operation(
            commands,
            "forget-node",
            "_placement:forget_node",
            "forget a node that is permanently gone",
        ),
        add_operation(
            commands,
            "forget-store",
            "_placement:forget_store",
            "let a node rejoin with an empty disk",
        ),
    ):
        forget.add_argument("forgotten", type=int, metavar="NODE", help="the id of that node")
        forget.add_argument(
            "--force", action="store_true", help="give up its replicas, even a group's last one"
        )


def _add_ok_to_stop(commands: Commands) -> None:
    text = "check that no group would lose its majority if a node stopped now"
    parser = add_online(commands, "ok-to-stop", "_stopping:ok_to_stop", text)
    parser.add_argument("stopped", type=int, metavar="NODE", help="the id of that node")
    parser.add_argument("--wait", action="store_true", help="repeat the check until it passes")
    parser.add_argument(
        "--timeout",
        type=timeout,
        default=600.0,
        metavar="SECONDS",
        help="how long --wait repeats the check (default: 600)",
    )


def _add_mark_ready(commands: Commands) -> None:
    add_online(
        commands,
        "mark-ready",
        "_status:mark_ready",
        "let /health/ready ignore failed and lagging replicas; lift a fence",
    )
