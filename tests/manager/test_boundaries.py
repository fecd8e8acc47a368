"""The manager's private attributes are its own, and its internals stay out of the API reference."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import trioraft
from tests.support.manager.cluster import running_cluster

PACKAGE = Path(trioraft.__file__).parent
OWNERS = {"manager/_manager.py", "manager/_manager_base.py"}
INTERNAL = {"identity", "receiver", "service", "placement", "name_of", "open_placed"}


def test_no_other_module_uses_a_private_attribute_of_the_manager() -> None:
    offenders = [
        f"{name}:{node.lineno} uses {ast.unparse(node)}"
        for path in sorted(PACKAGE.rglob("*.py"))
        if (name := path.relative_to(PACKAGE).as_posix()) not in OWNERS
        and re.search(r"manager\S*\._[a-z]", source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and re.match(r"_[a-z]", node.attr)
        and re.search(r"manager\w*(\[.*\]|\(.*\))?$", ast.unparse(node.value))
    ]
    assert offenders == []


async def test_internal_members_are_inherited_and_still_available() -> None:
    assert INTERNAL.isdisjoint(vars(trioraft.MultiRaftManager))
    async with running_cluster(nodes=1) as cluster:
        assert {*dir(cluster.nodes[1].up)} >= INTERNAL
