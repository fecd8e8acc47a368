"""Drives the placement planner without nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from itertools import combinations
from typing import Any

from trioraft._machine import ApplyContext
from trioraft.manager.placement._directory import DIRECTORY, ZONES_VERSION, Directory
from trioraft.manager.placement._plan import PlannedMove, Planner
from trioraft.objects import Call
from trioraft.replicated import calls_of


class Driven:
    """A group directory to which the test applies commands directly, as a replica would."""

    def __init__(self) -> None:
        self.directory, self.index = Directory(), 0

    def do(self, name: str, /, **arguments: Any) -> None:
        self.index += 1
        method = Directory._trioraft_methods[name]
        call = Call(name, 1, method.body.pack((), arguments))
        self.directory.apply(call, ApplyContext(DIRECTORY, self.index, 1, 1))

    def register(self, node_id: int, classes: Collection[str] = ("Jobs",), room: int = 100) -> None:
        self.do(
            "register",
            node_id=node_id,
            classes=[*classes],
            groups_max=room,
            newest_id=0,
            joins=False,
        )

    def create(self, name: str, live: Collection[int], replicas: int = 3) -> None:
        self.do("create", name=name, class_name="Jobs", replicas=replicas, live=[*live])
        self.settle()

    def settle(self) -> None:
        """Report all pending work as done."""
        directory = self.directory
        marks = {group_id: change["mark"] for group_id, change in directory.changing.items()}
        self.do("report", node_id=1, done={}, settled=marks)
        for node_id, todo in list(directory.todo.items()):
            self.do("report", node_id=node_id, done=dict(todo), settled={})

    def plan(
        self,
        live: Collection[int],
        *,
        leaving: Collection[int] = (),
        gone: Collection[int] = (),
        is_balancing: bool = True,
    ) -> list[PlannedMove]:
        planner = Planner(self.directory, live, leaving=leaving, gone=gone)
        return list(planner.moves(is_balancing=is_balancing))

    def carry_out(self, moves: list[PlannedMove], live: Collection[int]) -> None:
        for move in moves:
            group_id, out, into = move.group, move.out, move.into
            assert self.directory.makes_sense(group_id, out, into), move
            self.do(
                "move", group_id=group_id, out=out, into=into, is_silent=out not in {None, *live}
            )
            self.settle()

    def members(self) -> list[list[int]]:
        return [row["nodes"] for row in self.directory.groups.values()]


class Zoned(Driven):
    """A directory at the version with zones. A label is ``zone``, ``zone/host`` or ``/host``."""

    def __init__(self, labels: str | Mapping[int, str], room: int = 100) -> None:
        super().__init__()
        calls_of(self.directory).state.version = ZONES_VERSION
        self.labels = dict(enumerate(labels.split(), 1)) if isinstance(labels, str) else {**labels}
        for node_id, label in self.labels.items():
            self.register(node_id, room=room)
            self.locate(node_id, label)

    def do(self, name: str, /, **arguments: Any) -> None:
        self.index += 1
        method = getattr(Directory, name)
        call = Call(method.name, method.newest, method.body.pack((), arguments))
        self.directory.apply(call, ApplyContext(DIRECTORY, self.index, 1, 1))

    def locate(self, node_id: int, label: str) -> None:
        self.labels[node_id] = label
        zone, _, host = label.partition("/")
        self.do("locate", node_id=node_id, zone=zone or None, host=host or None)

    def counts(self, nodes: Iterable[int]) -> tuple[list[int], list[int]]:
        """The voters per zone and per host, computed from the labels alone."""
        labels = [self.labels[node_id] for node_id in nodes]
        zones, hosts = Counter(label.partition("/")[0] for label in labels), Counter(labels)
        return sorted(zones.values(), reverse=True), sorted(hosts.values(), reverse=True)

    def survives(self, nodes: Collection[int]) -> tuple[bool, bool]:
        """Whether a majority remains without any one zone, and without any one host."""
        zones, hosts = self.counts(nodes)
        return 2 * zones[0] < len(nodes), 2 * hosts[0] < len(nodes)

    def check_best(self, nodes: Collection[int], among: Collection[int]) -> None:
        options = list(combinations(among, len(nodes)))
        assert self.survives(nodes) == max(map(self.survives, options))
        if len(nodes) % 2:  # with an even size, a safe spread over hosts may cost skew
            assert self.counts(nodes) == min(map(self.counts, options))

    def fill(self, groups: int, live: Collection[int] = (), replicas: int = 3) -> Zoned:
        for _ in range(groups):
            self.create(f"jobs {self.index}", live or self.labels, replicas)
        return self

    def swaps(self, live: Collection[int] = (), **options: Any) -> list[tuple[Any, Any]]:
        return [(move.out, move.into) for move in self.plan(live or self.labels, **options)]
